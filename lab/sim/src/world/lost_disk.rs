//! Destroys the disk of a shard's only holder at a random moment, and gives that server up as an operator would.
//!
//! The other servers must then have every acknowledged write. They may lack writes that were only read, so the run ends there.

use star_control::{plan::removed, view::Standing};
use star_core::{ids::ServerId, key::Key};

use super::{
    Settings, World,
    disk::Disk,
    faults::FaultKind,
    settings::{MS, SECOND},
};
use crate::subject::Subject;

/// In how many of a million turns the disk is lost: those of a server whose copy a catch-up is changing, and all others.
const CHANCES: (u64, u64) = (400_000, 200);

/// How long the servers may take to return, and then to resume.
const WAIT_MAX: u64 = 30 * SECOND;

impl Settings {
    /// Makes one disk fail for good, in a world with journals. No other fault loses data.
    #[must_use]
    pub fn with_lost_disk(mut self) -> Self {
        for kind in [FaultKind::LastCopyLost, FaultKind::PlaneOlder, FaultKind::PlaneEmpty] {
            self.faults.weights[kind as usize] = 0;
        }
        // After a crash of all servers under load, their logs differ, and the longest is the only holder's.
        self.faults.weights[FaultKind::FullCrash as usize] *= 5;
        Self {
            loses_disk: self.sync.is_some() && self.disasters == 0 && !self.files_differ && self.objects.is_none(),
            replicas: self.replicas.map(|replicas| replicas.max(3)),
            keeps_stores: true,
            syncs_soon: false,
            backups: false,
            damage: false,
            ..self
        }
    }
}

impl<S: Subject> World<S> {
    /// May destroy the disk of a shard's only holder, after a turn of server `id`.
    pub(super) fn maybe_lose_disk(&mut self, id: ServerId) {
        let state = self.plane.state();
        if !self.settings.loses_disk || self.healing || self.lost_disk.is_some() || state.min_copies < 2 {
            return;
        }
        let Some(view) = state.stars.iter().find(|view| view.holders().count() == 1) else { return };
        let node = self.servers[usize::from(id.0)].node.as_ref().and_then(S::as_star);
        let is_mixed = node.is_some_and(|node| node.replicas()[usize::from(view.star.0)].is_mixed());
        let chance = if is_mixed { CHANCES.0 } else { CHANCES.1 };
        let Some(holder) = view.holders().next().filter(|_| self.fault_random.chance(chance)) else { return };
        self.trace.event(self.now, &[32, holder.0.into()], &[], || format!("FAULT the disk of {holder} is destroyed"));
        self.lost_disk = Some(holder);
        self.end(holder, false, true);
        self.server(holder).disk = Disk::default();
    }

    /// Returns whether the history may have changed, so that only the checks of single servers apply.
    pub(super) fn is_lost_disk_given_up(&self) -> bool {
        self.lost_disk.and_then(|id| self.plane.state().server(id)).is_some_and(|one| one.standing == Standing::Removed)
    }

    /// Starts all other servers, removes the lost one, and checks the objects with which the shards continue.
    pub(super) fn give_up_lost_disk(&mut self, lost: ServerId) -> Result<(), String> {
        self.abandon_requests();
        self.heal();
        self.run_until("the other servers run", |world| {
            let runs = |id: ServerId| {
                let server = &world.servers[usize::from(id.0)];
                server.node.is_some() && server.stop.is_none() && server.holds_lease(world.now)
            };
            let mut others = (0..world.settings.servers).map(ServerId).filter(|id| *id != lost);
            others.all(runs) && !world.plane.is_leased(lost, world.now)
        })?;
        let next = removed(self.plane.state(), lost, true).map_err(|error| error.to_string())?;
        self.plane.change(next.ok_or("the lost server was removed before")?);
        self.views_changed(lost);
        // After a full stop, the document may demand the lost log. The status then tells the operator to start with `--lose-objects`.
        self.give_up_objects();
        // A shard that never had a write may have no copy.
        self.run_until("the shards resume", |world| {
            world.book.pages().all(|(key, page)| !page.is_acknowledged() || world.settled_leader(key).is_some())
        })?;
        for (key, page) in self.book.pages() {
            let mut stored = None;
            if let Some(leader) = self.settled_leader(key) {
                leader.objects(&mut |other, version, _| stored = stored.or((other == key).then_some(version)));
            }
            page.check_acknowledged(stored).map_err(|what| format!("one lost disk: key {key}: {what}"))?;
        }
        self.is_over = true;
        Ok(())
    }

    /// Returns the leader of a key's shard, once that has applied all writes of earlier views.
    fn settled_leader(&self, key: &Key) -> Option<&S> {
        let view = &self.plane.state().stars[usize::from(key.star(self.settings.stars).0)];
        self.servers[usize::from(view.leader.0)].node.as_ref().filter(|node| {
            let glance = node.glance(view.star);
            glance.epoch == view.epoch && glance.serving && glance.installed && glance.committed >= glance.base
        })
    }

    fn run_until(&mut self, goal: &str, is_reached: impl Fn(&Self) -> bool) -> Result<(), String> {
        let end = self.now + WAIT_MAX;
        while !is_reached(self) {
            if self.now > end {
                return Err(format!("one lost disk: the wait until {goal} does not end"));
            }
            let look = self.now + 10 * MS;
            while self.now < look && self.next()? {}
        }
        Ok(())
    }
}
