//! Destroys one disk at a random moment, and removes its server as an operator would.
//!
//! A shard must then have every acknowledged write, unless another fault has also damaged the other copies of that write. It may lack
//! writes that were only read, so the run ends there.

use star_control::{plan::removed, view::Standing};
use star_core::{
    ids::{ServerId, StarId},
    key::Key,
};

use super::{
    Settings, World,
    disk::Disk,
    faults::FaultKind,
    settings::{MS, SECOND},
};
use crate::subject::Subject;

/// In how many of a million turns of a server whose copy a catch-up is changing, the only holder's disk is lost.
const CHANCE_IN_CATCH_UP: u64 = 400_000;

/// In how many of a million other turns the only holder's disk is lost.
const CHANCE_IN_SHORT_VIEW: u64 = 400;

/// In how many of a million turns a server's disk is lost while no shard has a single holder.
const CHANCE_OTHERWISE: u64 = 100;

/// How long the servers may take to return, and then to resume.
const WAIT_MAX: u64 = 30 * SECOND;

impl Settings {
    /// Makes one disk fail permanently, in a world with journals.
    #[must_use]
    pub fn with_lost_disk(mut self) -> Self {
        // After a crash of all servers under load, their logs differ, and the longest is the only holder's.
        self.faults.weights[FaultKind::FullCrash as usize] *= 5;
        Self { loses_disk: self.sync.is_some(), replicas: self.replicas.map(|replicas| replicas.max(3)), ..self }
    }
}

impl<S: Subject> World<S> {
    /// May destroy a disk after a turn of server `id`.
    pub(super) fn maybe_lose_disk(&mut self, id: ServerId) {
        if !self.settings.loses_disk || self.healing || self.lost_disk.is_some() {
            return;
        }
        let state = self.plane.state();
        // The removal needs a control plane that has its state. The time before a disaster is that of a run without one.
        let is_recovering = state.stars.iter().any(|view| state.recovering(view.star).is_some());
        if self.plane.has_lost_memory() || is_recovering || self.disasters.count < self.settings.disasters {
            return;
        }
        let node = self.servers[usize::from(id.0)].node.as_ref().and_then(S::as_star);
        let is_mixed = |star: StarId| node.is_some_and(|node| node.replicas()[usize::from(star.0)].is_mixed());
        let (lost, chance) = match state.stars.iter().find(|view| view.holders().count() == 1) {
            Some(view) if is_mixed(view.star) => (view.leader, CHANCE_IN_CATCH_UP),
            Some(view) => (view.leader, CHANCE_IN_SHORT_VIEW),
            None => (id, CHANCE_OTHERWISE),
        };
        let is_registered = state.data_servers().any(|server| server.id == lost);
        if !is_registered || self.copies.is_empty() || !self.fault_random.chance(chance) {
            return;
        }
        self.trace.event(self.now, &[32, lost.0.into()], &[], || format!("FAULT the disk of {lost} is destroyed"));
        self.lost_disk = Some(lost);
        // No further disk is lost, and the world no longer protects a shard's last copy from its servers' plans.
        self.settings.keeps_stores = true;
        self.settings.loses_copies = true;
        self.settings.backups = false;
        if self.server(lost).node.is_some() {
            self.end(lost, false, true);
        }
        self.server(lost).disk = Disk::default();
        self.record_damage(lost);
    }

    /// Returns whether the lost disk may have changed the history, so that only the checks of single servers apply.
    pub(super) fn has_history_ended(&self) -> bool {
        self.lost_disk.is_some_and(|lost| {
            let is_removed = self.plane.state().server(lost).is_some_and(|one| one.standing == Standing::Removed);
            is_removed || self.copies.has_damage_besides(lost) || self.protected_shards().count() < self.shards()
        })
    }

    /// Removes the lost server, starts all others, and checks the objects with which the shards continue.
    pub(super) fn give_up_lost_disk(&mut self, lost: ServerId) -> Result<(), String> {
        self.abandon_requests();
        self.healing = true;
        self.heal_objects();
        // A shard waits for a second copy that is down, but not for one more if that is damaged.
        let has_more_damage = self.copies.has_damage_besides(lost);
        if has_more_damage || self.fault_random.chance(500_000) {
            self.start_others(lost)?;
        }
        self.run_until("the lost server's lease is free", |world| !world.plane.is_leased(lost, world.now))?;
        let next = removed(self.plane.state(), lost, true).map_err(|error| error.to_string())?;
        self.plane.change(next.ok_or("the lost server was removed before")?);
        self.views_changed(lost);
        self.start_others(lost)?;
        // Only the loss of further data needs a start with `--lose-objects`.
        self.accepts_further_loss = has_more_damage;
        self.give_up_objects();
        self.run_until("the shards resume", |world| {
            world.protected_shards().all(|star| world.settled_leader(star).is_some())
        })?;
        for star in self.protected_shards() {
            self.check_acknowledged(star).map_err(|what| format!("one lost disk: {what}"))?;
        }
        self.is_over = true;
        Ok(())
    }

    fn shards(&self) -> usize {
        self.settings.stars.into()
    }

    /// Returns the shards of which an undamaged disk must have every acknowledged write.
    pub(super) fn protected_shards(&self) -> impl Iterator<Item = StarId> {
        (0..self.settings.stars).map(StarId).filter(|star| self.copies.has_any(*star))
    }

    fn start_others(&mut self, lost: ServerId) -> Result<(), String> {
        self.heal();
        self.run_until("the other servers run", |world| {
            let runs = |id: ServerId| {
                let server = &world.servers[usize::from(id.0)];
                server.node.is_some() && server.stop.is_none() && server.holds_lease(world.now)
            };
            (0..world.settings.servers).map(ServerId).filter(|id| *id != lost).all(runs)
        })
    }

    fn check_acknowledged(&self, star: StarId) -> Result<(), String> {
        let leader = self.settled_leader(star).ok_or("a shard has no leader")?;
        let version_of = |key: &Key| {
            let mut stored = None;
            leader.objects(&mut |other, version, _| stored = stored.or((other == key).then_some(version)));
            stored
        };
        for (key, page) in self.book.pages().filter(|(key, _)| key.star(self.settings.stars) == star) {
            page.check_acknowledged(version_of(key)).map_err(|what| format!("key {key}: {what}"))?;
        }
        let objects = self.objects.as_ref().zip(leader.as_star());
        objects.map_or(Ok(()), |(objects, node)| objects.check_acknowledged(node, star, self.copies.began(star)))
    }

    /// Returns the leader of a shard, once that has applied all writes.
    fn settled_leader(&self, star: StarId) -> Option<&S> {
        let view = &self.plane.state().stars[usize::from(star.0)];
        self.servers[usize::from(view.leader.0)].node.as_ref().filter(|node| {
            let replica = node.glance(star);
            let has_applied_all = replica.committed >= replica.base.max(replica.ready);
            replica.epoch == view.epoch && replica.serving && replica.installed && has_applied_all
        })
    }

    fn run_until(&mut self, goal: &str, is_reached: impl Fn(&Self) -> bool) -> Result<(), String> {
        let end = self.now + WAIT_MAX;
        while !is_reached(self) {
            if self.now > end {
                return Err(format!("one lost disk: the wait until {goal} does not end"));
            }
            let next_check = self.now + 10 * MS;
            while self.now < next_check && self.next()? {}
        }
        Ok(())
    }
}
