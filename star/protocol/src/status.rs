//! What a server says of itself, for people and scripts.

use std::time::Duration;

pub use star_core::status::{Counters, PlaneStatus};
use star_core::{
    ids::ServerId,
    protocol::StalledJoin,
    status::{ServerStatus, StarStatus, WarningKind},
    storage::StorageStatus,
    store::Store,
};

use super::{catch_up::stall, commit_progress::oldest_write_age, node::StarNode};

impl<S: Store> StarNode<S> {
    /// What was done since the server started.
    pub fn counters(&self) -> Counters {
        self.shared.counters
    }

    /// Whose values go around the links to this server, because those are slow.
    pub fn slow_links(&self) -> Vec<ServerId> {
        self.shared.slow.to(self.config.me).collect()
    }

    /// Returns the stalled joins, each with its time without progress.
    pub(crate) fn timed_stalled_joins(&self) -> Vec<(StalledJoin, Duration)> {
        self.replicas.iter().filter_map(|replica| replica.stalled_join(&self.facts(replica))).collect()
    }

    /// Returns the status of the control plane, with the warnings of the protocol and the store.
    fn plane_status(&self) -> Option<PlaneStatus> {
        let mut plane = self.plane.clone()?;
        let PlaneStatus { warnings, .. } = &mut plane;
        warnings.extend(stall::describe(&self.timed_stalled_joins()).map(|text| WarningKind::JoinStalled.with(text)));
        let storage = self.store.storage();
        warnings.extend(storage.iter().flat_map(StorageStatus::warnings).map(|text| WarningKind::Other.with(text)));
        let of_clocks = self.shared.wall_clock.skew_warning(self.shared.now).or_else(|| self.stalled_expiry_warning());
        warnings.extend(of_clocks.map(|text| WarningKind::ClockSkew.with(text)));
        Some(plane)
    }

    /// This server's status.
    pub(crate) fn status(&self) -> ServerStatus {
        let star = |replica: &super::replica::Replica| StarStatus {
            id: replica.star,
            epoch: replica.view.epoch,
            installed: replica.installed,
            serving: replica.serves(self.config.me),
            committed: replica.order.committed(),
            ready: replica.order.ready(),
            buffered: replica.buffer.len(),
            dirty: replica.dirty.len(),
            sessions: replica.sessions.len(),
            next_born: replica.sessions.next_born(replica.order.committed()).filter(|_| replica.serves(self.config.me)),
            leader: replica.view.leader,
            objects_scanned: replica.copy.learner.objects_scanned(),
            writes_behind: replica.copy.learner.writes_behind(),
            oldest_write_ms: oldest_write_age(replica, self.config.me, self.shared.now).as_millis() as u64,
            scrub: replica.view.is_leader().then(|| replica.scrub.status(self.shared.now, false)),
        };
        let (mut counters, readers) = (self.shared.counters, self.store.readers_usage());
        counters.reads_clean += readers.map_or(0, |readers| readers.reads);
        ServerStatus {
            version: star_core::VERSION.to_owned(),
            name: self.config.name.clone(),
            id: self.config.me,
            incarnation: self.config.incarnation,
            listens_at: self.config.listens_at,
            is_temporary: self.config.is_temporary,
            lease_ms: self.shared.lease_until.since(self.shared.now).as_millis() as u64,
            store: self.store.usage(),
            journal: self.store.journal_usage(),
            readers,
            buffer_bytes: self.shared.own.bytes + self.shared.write_queue.bytes(),
            value_bytes_max: self.config.value_bytes_max as u64,
            counters,
            stars: self.replicas.iter().map(star).collect(),
            slow_links_from: self.slow_links(),
            plane: self.plane_status(),
            cluster: self.shared.cluster.as_deref().cloned(),
            is_overloaded: self.shared.overload.is_overloaded(),
            storage: Box::new(StorageStatus { moved: self.moved_stars(), ..self.store.storage().unwrap_or_default() }),
            // The server loop adds the rest.
            ..ServerStatus::default()
        }
    }

    /// Whether nothing is unfinished at this server.
    pub fn is_idle(&self) -> bool {
        self.shared.awaiting_clocks.is_empty()
            && self.replicas.iter().all(super::replica::Replica::is_idle)
            && self.shared.lists.is_empty()
            && self.shared.gathers.is_empty()
    }
}
