//! Injects disk faults when a simulated server starts: unreadable files, truncated logs, and disks that are not mounted. It also plays the
//! operator who undoes them, and checks that no data is discarded without the operator's consent.
//!
//! The damage is reversible: at the end of a run the simulated operator restores the files. So no write may be lost, whatever is damaged
//! meanwhile, and no star may be reset. Only a truncated log stays truncated; another holder then has the complete one.

use star_control::{ClusterState, View};
use star_core::ids::{Incarnation, Seq, ServerId, StarId};

use super::{
    World,
    disk::{Disk, Hole},
    settings::ControlBug,
};
use crate::subject::Subject;

/// The faults of one server's disk that [`Disk`] does not track.
#[derive(Debug, Default)]
pub(crate) struct DiskFaults {
    /// The real disk while the server runs on an empty directory, and the incarnations recorded in its journal.
    unmounted: Option<(Disk, Vec<Incarnation>)>,
    /// Whether the log was truncated without a trace, and the server has not registered since.
    is_truncated: bool,
    /// Whether the running server has started with damage.
    has_seen_damage: bool,
}

impl<S: Subject> World<S> {
    /// Randomly damages the disk of a server that is about to start, or mounts it again.
    pub(super) fn damage_disk(&mut self, id: ServerId) {
        // A server needs its journal to detect that the control plane has lost its state.
        if !self.settings.damage || self.plane.has_lost_memory() {
            return;
        }
        if self.server(id).faults.unmounted.is_some() {
            // While its lease runs, a plan may still give it a star.
            if self.fault_random.chance(600_000) && self.can_mount(id) && !self.plane.is_leased(id, self.now) {
                self.mount(id);
            }
            return;
        }
        // A server whose log tail may be missing relies on another server's intact copy.
        let is_fragile = self.servers.iter().any(|server| server.faults.is_truncated || server.disk.lacks_end());
        let choice = if self.settings.only_cuts { 50 } else { self.fault_random.below(100) };
        let can_truncate = self.can_truncate(id);
        let Self { servers, fault_random: random, settings, .. } = self;
        let server = &mut servers[usize::from(id.0)];
        let what = match choice {
            _ if self.healing || is_fragile || server.disk.is_empty() => None,
            _ if settings.holes && random.chance(850_000) => {
                let hole = Hole {
                    first: random.below(1 << 16) as usize,
                    objects: random.between(1, 3) as usize,
                    covers_state: random.chance(200_000),
                    has_marks: random.chance(800_000),
                };
                server.disk.punch_snapshots(settings.stars, hole).then_some("its snapshots have holes")
            }
            0..35 => server.disk.hide_batches(random).then_some("batches are unreadable"),
            35..43 => {
                let star = StarId(random.below(settings.stars.into()) as u16);
                server.disk.hide_snapshot(star).then_some("a snapshot is unreadable")
            }
            43..50 => {
                server.faults.unmounted = Some((std::mem::take(&mut server.disk), std::mem::take(&mut server.lineage)));
                Some("its disk is not mounted")
            }
            50..75 if can_truncate => {
                server.faults.is_truncated = server.disk.truncate_tail(random);
                server.faults.is_truncated.then_some("its log is truncated")
            }
            75..85 => {
                server.disk.reveal();
                None
            }
            _ => None,
        };
        server.faults.has_seen_damage = server.disk.hides_any();
        if let Some(what) = what {
            server.document = None;
            self.damaged += 1;
            self.record_damage(id);
            self.trace.event(self.now, &[16, id.0.into(), choice], &[], || format!("FAULT {id}: {what}"));
        }
    }

    /// Returns whether no disk has an injected fault of this module.
    pub(super) fn are_disks_intact(&self) -> bool {
        self.servers.iter().all(|server| {
            let DiskFaults { unmounted, is_truncated, has_seen_damage } = &server.faults;
            unmounted.is_none() && !is_truncated && !has_seen_damage && !server.disk.hides_any()
        })
    }

    /// Returns whether a server's log may be truncated: another holder that stays in the view has the complete log of every star.
    fn can_truncate(&self, id: ServerId) -> bool {
        let is_exact = !self.settings.syncs_soon && self.settings.keeps_stores;
        let is_settled = self.plane.state().stars.iter().all(|view| view.leaving.is_empty());
        let is_spare = || self.is_held_by_others(id, |other| other.stop.is_none());
        is_exact && is_settled && self.are_disks_intact() && !self.plane.is_leased(id, self.now) && is_spare()
    }

    /// Returns whether every star that this server holds has a copy on another server for which `counts` is true.
    fn is_held_by_others(&self, id: ServerId, counts: impl Fn(&super::Server<S>) -> bool) -> bool {
        let state = self.plane.state();
        let others = || self.servers.iter().enumerate().filter(|(at, other)| *at != usize::from(id.0) && counts(other));
        let mut held = state.stars.iter().filter(|view| view.holders().any(|holder| holder == id));
        held.all(|view| others().any(|(at, other)| other.is_copy(at, state, view)))
    }

    /// Returns whether the disk may be mounted: the directory under the mount point has nothing that is needed.
    fn can_mount(&self, id: ServerId) -> bool {
        let is_in_view = |view: &View| view.is_member(id) || view.learners.contains(&id);
        let is_settled = |view: &View| !is_in_view(view) || view.is_settled();
        // A registering server may have seen this one running, and then gives up its role as a holder.
        let is_registering = |other: &super::Server<S>| other.node.is_some() && other.steward.state().is_none();
        let stays = |other: &super::Server<S>| other.stop.is_none() && !is_registering(other);
        // A log that it has published may turn out to be the longest, and the star then waits for it.
        let state = self.plane.state();
        let published = state.server(id).and_then(|record| record.returning.as_ref());
        let is_published = |view: &View| {
            view.is_member(id) && published.is_some_and(|published| published.logs.contains_key(&view.star))
        };
        state.stars.iter().all(|view| is_settled(view) && !is_published(view)) && self.is_held_by_others(id, stays)
    }

    fn mount(&mut self, id: ServerId) {
        let server = self.server(id);
        if let Some((disk, lineage)) = server.faults.unmounted.take() {
            server.disk = disk;
            server.lineage = lineage;
            server.document = None;
            server.faults.has_seen_damage = server.disk.hides_any();
            self.trace.event(self.now, &[17, id.0.into()], &[], || format!("END OF FAULT {id}: its disk is mounted"));
            self.record_damage(id);
        }
    }

    /// Acts as the operator while a star has no members: restores files, mounts disks, and restarts those servers.
    pub(super) fn restore_disks(&mut self) {
        if !self.settings.damage || !self.plane.state().stars.iter().any(View::is_lost) {
            return;
        }
        for id in (0..self.settings.servers).map(ServerId) {
            let mounts = self.server(id).faults.unmounted.is_some() && self.can_mount(id);
            if self.server(id).node.is_some() && (mounts || self.server(id).faults.has_seen_damage) {
                self.end(id, true, true);
                self.mount(id);
                self.server(id).disk.reveal();
                self.restart(id);
            }
        }
    }

    /// Ends and restarts stopping servers that wait for another intact disk, which may never come. Running servers must hold all their
    /// stars.
    pub(super) fn end_blocked_stops(&mut self) {
        for id in (0..self.settings.servers).map(ServerId) {
            let stays = |other: &super::Server<S>| other.node.is_some() && other.stop.is_none();
            if self.server(id).stop.is_some() && self.have_all_but(id, stays) {
                self.end(id, true, true);
                self.restart(id);
            }
        }
    }

    /// Returns whether a control-plane write must wait, because a server with a truncated log would register without another holder's
    /// log. Real servers do that after a timeout, and the guarantees name that limit.
    pub(super) fn would_skip_comparison(&mut self, by: ServerId, before: &ClusterState, after: &ClusterState) -> bool {
        let at = usize::from(by.0);
        // The truncation may happen between a plan and its write. That plan must not leave the truncated log as the only one.
        let is_unpublished = |id: ServerId| before.server(id).is_some_and(|server| server.returning.is_none());
        let is_truncated =
            |id: ServerId| id != by && self.servers[usize::from(id.0)].faults.is_truncated && is_unpublished(id);
        let has_only_truncated = |view: &View| view.holders().next().is_some() && view.holders().all(is_truncated);
        if before
            .stars
            .iter()
            .zip(&after.stars)
            .any(|(view, next)| has_only_truncated(next) && !has_only_truncated(view))
        {
            return true;
        }
        // Any server may be the one that compares the logs.
        let has_truncated_holder =
            |view: &View| view.holders().any(|id| self.servers[usize::from(id.0)].faults.is_truncated);
        let misses =
            |state: &ClusterState, id, star| state.server(id).is_some_and(|one| one.missed.contains_key(&star));
        let is_skipped =
            |view: &View| view.holders().any(|id| misses(after, id, view.star) && !misses(before, id, view.star));
        if before.stars.iter().any(|view| has_truncated_holder(view) && is_skipped(view)) {
            return true;
        }
        let registers = before.server(by).map(|one| one.incarnation) != after.server(by).map(|one| one.incarnation);
        let is_compared = self.settings.control_bug == Some(ControlBug::LogsNotCompared)
            && before.server(by).and_then(|one| one.returning.as_ref()).is_some_and(|published| published.is_compared);
        if !self.servers[at].faults.is_truncated || !registers || is_compared {
            return false;
        }
        let has_published = |id: ServerId| before.server(id).is_some_and(|server| server.returning.is_some());
        // It is the only holder once a comparison has found its log to be the longest.
        let is_compared =
            |view: &View| view.holders().any(|id| id != by && has_published(id)) || view.holders().eq([by]);
        let mut views = before.stars.iter().zip(&after.stars);
        views.any(|(view, next)| next.holders().any(|id| id == by) && !is_compared(view))
    }

    /// Returns whether a control-plane write would remove a star's last holder with a complete log, in favor of one that lost power with
    /// `sync = "soon"`. That may lose the last writes, as the guarantees say. So it must not happen in a run that allows no loss.
    pub(super) fn leaves_only_unsynced(&self, before: &ClusterState, after: &ClusterState) -> bool {
        // A holder that has registered since its power failure has copied what it lacked.
        let is_complete = |id: ServerId| {
            let server = &self.servers[usize::from(id.0)];
            let is_registered = before.server(id).is_some_and(|record| record.incarnation == server.incarnation);
            !server.disk.lacks_end() || (server.node.is_some() && is_registered)
        };
        let has_end = |view: &View| view.holders().any(is_complete);
        let loses_end = |(view, next): (&View, &View)| has_end(view) && !has_end(next) && !next.members.is_empty();
        self.settings.keeps_stores && before.stars.iter().zip(&after.stars).any(loses_end)
    }

    /// Checks that a completed control-plane write has not discarded data without the operator's consent.
    pub(super) fn check_consent(
        &mut self,
        by: ServerId,
        before: &ClusterState,
        has_consent: bool,
    ) -> Result<(), String> {
        let state = self.plane.state();
        let server = &mut self.servers[usize::from(by.0)];
        server.faults.is_truncated &= state.server(by).is_none_or(|record| record.incarnation != server.incarnation);
        if self.settings.sync.is_none() || has_consent || self.plane.has_lost_memory() {
            return Ok(());
        }
        for (view, old) in state.stars.iter().zip(&before.stars) {
            if before.recovering(view.star).is_some() {
                continue; // `check_recovery` has the rules for this star.
            }
            let is_reset = view.founded > old.founded && self.checks.committed(old.star, old.founded) > Seq(0);
            let is_older = view.resumed > old.resumed && view.may_lack_writes;
            // With `sync = "soon"` the first writes of a star may be lost like any others.
            if (is_reset || is_older) && !(self.settings.syncs_soon && (is_older || self.has_failed_machines)) {
                let what = if is_reset { "was reset" } else { "has resumed from an older state" };
                return Err(format!("no loss without consent: shard {} {what}", view.star));
            }
        }
        Ok(())
    }
}
