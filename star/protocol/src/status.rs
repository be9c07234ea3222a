//! Describes a server's replicas, for its status and for the control plane.

pub use star_types::status::{Counters, PlaneStatus};
use star_types::{damage::CopyReport, ids::ServerId, status::StarStatus, store::Store, time::Time};

use super::{cold_keys::index_damaged_since, commit_progress::oldest_write_age, replica::Replica};

pub(crate) fn shard_status(replica: &Replica, me: ServerId, now: Time) -> StarStatus {
    StarStatus {
        id: replica.star,
        epoch: replica.view.epoch,
        installed: replica.installed,
        serving: replica.serves(me),
        committed: replica.order.committed(),
        ready: replica.order.ready(),
        buffered: replica.buffer.len(),
        dirty: replica.dirty.len(),
        sessions: replica.sessions.len(),
        next_born: replica.sessions.next_born(replica.order.committed()).filter(|_| replica.serves(me)),
        leader: replica.view.leader,
        objects_scanned: replica.learner.objects_scanned(),
        writes_behind: replica.learner.writes_behind(),
        oldest_write_ms: oldest_write_age(replica, me, now).as_millis() as u64,
        scrub: replica.view.is_leader().then(|| replica.scrub.status(now, false)),
    }
}

pub(crate) fn copy_report(replicas: &[Replica], store: &impl Store, me: ServerId) -> CopyReport {
    let is_damaged =
        |replica: &&Replica| replica.scrub.is_outvoted || index_damaged_since(store, replica.star).is_some();
    let memberships = replicas.iter().filter(is_damaged).filter(|replica| replica.view.is_member(me));
    let journal = store.journal_usage();
    CopyReport {
        damaged_copies: memberships.map(|replica| (replica.star, replica.view.epoch)).collect(),
        differing: replicas.iter().filter(|it| it.scrub.has_differences()).map(|it| it.star).collect(),
        has_damage: journal.is_some_and(|journal| journal.damaged_values + journal.damaged_files > 0),
        log_ends: journal.iter().flat_map(|_| replicas).map(Replica::log_end).collect(),
    }
}
