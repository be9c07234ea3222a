//! The agent's part in the views: its server's own steps, its word about who cannot be reached, and the planner's proposals.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use star_core::{
    damage::CopyReport,
    ids::{Epoch, Incarnation, ServerId, StarId},
    time::Time,
    view::Impairment,
};

use super::{
    Agent, AgentError, Answer, Bug, Call, ControlEvent, NEVER, Purpose, ServerReport, blocked_stars::BlockedStars,
    expired_peers::ExpiredPeers, handover::handover_delay, knowledge::Part, leases, outcome, renewals::Renewals,
};
use crate::{
    lease::LeaseConfig,
    plan::{
        advanced, can_do_without, clear_last_holders, given_up, next_demotion, record_offers, replace_damaged,
        reported, reported_copies, restarted_joins, withdraw_claims, withdraw_published_logs,
    },
    plane::{CasOutcome, Lease, Revision},
    reach::ReachKeeper,
    view::{ClusterState, ServerRecord, Standing},
};

/// A poll moves by up to this fraction of a lease, to coincide with a renewal.
const POLL_SHIFT_DIVISOR: u32 = 50;

/// How far the agent is with the views.
#[derive(Debug)]
pub(super) struct Tending {
    reach: ReachKeeper,
    renewals: Renewals,
    blocked: BlockedStars,
    expired: ExpiredPeers,
    calm: Option<Calm>,
    /// Until when no poll is needed, as of the last step.
    calm_until: Time,
    /// The stars whose join is to start again, in their epochs.
    stalled_joins: Vec<(StarId, Epoch)>,
    /// What the server has last reported of its copies.
    pub(super) copies: CopyReport,
    /// Until when others are given time to come back.
    pub(super) grace_until: Time,
    /// Since when a running server with a journal on disk has been seen stopping.
    stop_seen_at: Option<Time>,
    /// From when on a lease is of a server that lives: before, it may be of one that had just ended when this one came.
    pub(super) knows_others_at: Time,
    /// The lives of the servers, and since when this one knows of each that began meanwhile.
    lives: BTreeMap<ServerId, (Incarnation, Option<Time>)>,
    /// When it looks at them again.
    pub(super) at: Time,
}

/// What was asked.
#[derive(Debug)]
pub(super) enum Asked {
    /// Who lives, and when that was asked.
    Leases(Time),
    Set(Arc<ClusterState>),
}

impl Tending {
    pub(super) fn new(lease: LeaseConfig) -> Self {
        Self {
            reach: ReachKeeper::new(lease),
            renewals: Renewals::default(),
            blocked: BlockedStars::default(),
            expired: ExpiredPeers::default(),
            calm: None,
            calm_until: Time::ZERO,
            stalled_joins: Vec::new(),
            copies: CopyReport::default(),
            grace_until: Time::ZERO,
            stop_seen_at: None,
            knows_others_at: NEVER,
            lives: BTreeMap::new(),
            at: NEVER,
        }
    }

    /// The servers that have just come back with their journals: they live, though their first lease may still be on its way, and have
    /// their places.
    fn newcomers(&mut self, now: Time, state: &ClusterState, patience: Duration) -> BTreeSet<ServerId> {
        let is_first_look = self.lives.is_empty();
        let mut newcomers = BTreeSet::new();
        for ServerRecord { id, incarnation, journals, returning, .. } in &state.servers {
            let life = self.lives.entry(*id).or_default();
            if life.0 != *incarnation {
                *life = (*incarnation, (!is_first_look).then_some(now));
            }
            // Published logs are of a later start, so the registered incarnation has ended.
            if *journals && returning.is_none() && life.1.is_some_and(|since| now.since(since) < patience) {
                newcomers.insert(*id);
            }
        }
        newcomers
    }

    /// Returns whether a server has just begun to stop, and still delays its handover. The planner would ask it to leave.
    fn awaits_full_stop(
        &mut self,
        now: Time,
        state: &ClusterState,
        alive: &BTreeSet<ServerId>,
        delay: Duration,
    ) -> bool {
        let stops = |one: &ServerRecord| one.durable && one.standing == Standing::Stopping && alive.contains(&one.id);
        self.stop_seen_at = state.servers.iter().any(stops).then(|| self.stop_seen_at.unwrap_or(now));
        self.stop_seen_at.is_some_and(|since| now.since(since) < delay)
    }

    /// Returns the servers of `alive` that may be reported as unreachable: those that have outlived their link, and those that are reported
    /// already. Otherwise a running server could give up its stars to a dead one.
    fn reportable(
        &self,
        state: &ClusterState,
        alive: &BTreeSet<ServerId>,
        report: &ServerReport,
        margin: Duration,
    ) -> BTreeSet<ServerId> {
        let has_outlived_link = |id: &ServerId| match (report.cut.get(id), state.server(*id)) {
            (Some(since), Some(server)) => self.renewals.has_renewed_after(&server.name, *since + margin),
            _ => true,
        };
        alive.iter().copied().filter(|id| self.reach.said().contains(id) || has_outlived_link(id)).collect()
    }

    /// Makes the next poll run the planner, because one of its inputs has changed.
    pub(super) fn plan_again(&mut self) {
        self.calm = None;
    }

    /// Returns when the views need the next step, unless an input or the server's report changes something.
    pub(super) fn next_look(&self) -> Time {
        self.at.max(self.calm_until)
    }

    pub(super) fn review_calm(&mut self, now: Time, revision: Revision, report: &ServerReport) {
        let calm = self.calm.as_ref().filter(|_| self.is_calm(now, revision, report));
        self.calm_until = calm.map_or(Time::ZERO, |calm| calm.until);
    }

    /// Whether the last look showed that all is well, and nothing has changed here since.
    fn is_calm(&self, now: Time, revision: Revision, report: &ServerReport) -> bool {
        self.calm.as_ref().is_some_and(|calm| {
            now < calm.until
                && revision == calm.revision
                && report.ready == calm.ready
                && report.cut.is_empty()
                && self.stalled_joins.is_empty()
                && self.copies.damaged_copies.is_empty()
                && report.disk_trouble.is_none()
                && report.offers.as_ref().is_none_or(Vec::is_empty)
                && self.reach.said().is_empty()
        })
    }
}

impl Agent {
    /// Sets the stars whose join has stalled and is to start again, in their epochs.
    pub fn set_stalled_joins(&mut self, stalled: &[(StarId, Epoch)]) {
        stalled.clone_into(&mut self.tending.stalled_joins);
    }

    /// Sets what the server reports of its copies.
    pub fn set_copies(&mut self, copies: &CopyReport) {
        if std::mem::replace(&mut self.me.has_damage, copies.has_damage) != copies.has_damage {
            self.tending.plan_again();
        }
        self.tending.copies.clone_from(copies);
    }

    /// Looks at the views again and again: soon, or as long as all is well when the first lease could be over. So servers
    /// with nothing to do do not ask the plane ten times as often.
    pub(super) fn tend_views(&mut self, now: Time, report: &ServerReport) {
        if !self.knowledge.holds_lease(now) {
            self.peer_reports.record_outage(now);
        }
        if now < self.tending.at {
            return;
        }
        if !self.tending.is_calm(now, self.knowledge.revision(), report) {
            self.tending.calm = None;
            // Who may not count on its own view of the world does not change that of others.
            if self.knowledge.holds_lease(now) {
                self.tending.at = NEVER;
                return self.ask(Purpose::Tend(Asked::Leases(now)), Call::Leases, Some(self.config.lease.useful()));
            }
        }
        self.tend_later(now);
    }

    /// Returns the time of a renewal that is close to `due`, or else `due`. The poll then needs no wake-up of its own.
    fn align_poll(&self, now: Time, due: Time) -> Time {
        let shift_max = self.config.lease.ttl / POLL_SHIFT_DIVISOR;
        Some(self.renewals.after(now.max(due - shift_max))).filter(|at| *at <= due + shift_max).unwrap_or(due)
    }

    pub(super) fn tend_later(&mut self, now: Time) {
        let look = self.config.lease.look_every();
        let left = self.tending.calm.as_ref().map(|calm| calm.until.since(now));
        self.tending.at = now + left.map_or(look, |left| left.min(look));
    }

    pub(super) fn take_for_views(
        &mut self,
        now: Time,
        report: &ServerReport,
        asked: Asked,
        answer: Result<Answer, AgentError>,
    ) -> Result<(), AgentError> {
        let outcome = match asked {
            Asked::Leases(at) => leases(answer).map(|leases| self.propose(now, report, at, &leases)),
            Asked::Set(after) => match outcome(answer) {
                Ok(CasOutcome::Done(revision)) => {
                    tracing::info!(%revision, "new views installed");
                    self.was_installed(revision, after)
                }
                // Others were faster, or a lease has not run out yet; the next look tells.
                Ok(CasOutcome::Conflict | CasOutcome::Leased(_)) => Ok(()),
                Err(error) => Err(error),
            },
        };
        self.knowledge.judge(Part::Planning, outcome)?;
        if self.tending.at == NEVER && !self.calls.values().any(|call| matches!(call, Purpose::Tend(_))) {
            self.tend_later(now);
        }
        Ok(())
    }

    /// Looks whether the views are as they should be, and installs what is missing.
    fn propose(&mut self, now: Time, report: &ServerReport, asked: Time, leases: &[Lease]) {
        let Some((revision, state)) = self.known_for_write(leases) else { return };
        let (me, state, alive) = (self.me.id, Arc::clone(state), self.alive_with_siblings(now, state, leases));
        self.tending.expired.update(me, &state, &alive);
        let has_journal = self.journal.is_some() || (self.me.journals && state.relies_on_journals());
        let may_withdraw = has_journal && now >= self.tending.knows_others_at;
        let newcomers = self.tending.newcomers(now, &state, self.config.lease.ttl);
        let (wanted, mut placement) = self.planner_inputs(now, (revision, &state), &alive);
        if self.measurements.is_enabled() {
            // The planner counts these as alive. Without a measurement, every star would fit on them.
            placement.spaces.unmeasured.extend(newcomers.difference(&alive));
        }
        let with_min_copies = self.review_min_copies(revision, &state);
        let steps: &[_] = if self.delays_handover(now) { &[] } else { &report.ready };
        let awaits_full_stop = self.tending.awaits_full_stop(now, &state, &alive, handover_delay(self.config.lease));
        self.tending.renewals.update(asked, leases);
        // A renewal may still be on its way when its server dies.
        let reportable = self.tending.reportable(&state, &alive, report, self.config.lease.look_every());
        let Tending { reach, blocked, grace_until, knows_others_at, stalled_joins, copies, .. } = &mut self.tending;
        if blocked.update(now, self.config.lease.ttl, &state, &alive) {
            self.knowledge.tell(ControlEvent::Awaited(blocked.message.clone()));
        }
        if self.store.lose_objects && blocked.has_recovered(now, self.config.lease.ttl, &state, &alive) {
            tracing::info!("all stars are served, so --lose-objects no longer applies");
            self.store.lose_objects = false;
        }
        // Trouble with the disk has the same delays as a broken link, and goes under this server's own id.
        let cut =
            report.cut.iter().map(|(id, since)| (*id, *since)).chain(report.disk_trouble.map(|since| (me, since)));
        let broken = reach.say(now, &cut.collect(), &reportable);
        let mut impairments: Vec<_> = broken.iter().copied().filter(|id| *id != me).map(Impairment::Link).collect();
        impairments.extend((broken.contains(&me) && can_do_without(&state, me, &alive)).then_some(Impairment::Disk));
        impairments.extend(self.peer_reports.update(now, self.config.lease.ttl, me, &state, &alive));
        // After a full stop the others come back, too. Nobody is taken out before.
        let is_patient = awaits_full_stop || (now < *grace_until && !are_all_there(&state, &alive));
        let next = withdraw_published_logs(&state, me)
            .or_else(|| reported_copies(&state, &self.me, !copies.log_ends.is_empty()))
            .or_else(|| clear_last_holders(&state, &alive))
            .or_else(|| record_offers(&state, me, report.offers.as_deref()?))
            .or(with_min_copies)
            .or_else(|| advanced(&state, me, steps, &alive))
            .or_else(|| reported(&state, me, &impairments))
            .or_else(|| {
                let knows_replicas = !placement.adds_no_members;
                next_demotion(&state, wanted.replicas, &alive, self.peer_reports.bug).filter(|_| knows_replicas)
            })
            .or_else(|| restarted_joins(&state, me, stalled_joins, &alive))
            .or_else(|| {
                // Until then, a lease may belong to a server that has crashed together with this one.
                let knows_others = now >= *knows_others_at && !is_patient;
                replace_damaged(&state, me, &copies.damaged_copies, wanted.replicas, &alive).filter(|_| knows_others)
            })
            .or_else(|| may_withdraw.then(|| withdraw_claims(&state, me, &alive)).flatten())
            .or_else(|| {
                let gives_up = self.store.lose_objects && blocked.has_timed_out(now, &self.config.lease);
                gives_up.then(|| given_up(&state, wanted.replicas, &alive)).flatten()
            })
            .or_else(|| {
                let spared = newcomers.iter().filter(|_| !self.planted.has_bug(Bug::NewcomerTakenOut));
                let lives = alive.iter().chain(spared).copied().collect();
                self.plan(&state, &wanted, &lives, &placement).filter(|_| !is_patient)
            });
        let has_inputs = !(placement.keeps_surplus || placement.adds_no_members || placement.lacks_capacities);
        let waits = is_patient || !placement.spaces.unmeasured.is_empty();
        let is_final = next.is_none() && !waits && (has_inputs || now >= self.tending.knows_others_at);
        self.update_spare(&state, wanted.replicas, &alive, is_final);
        match next {
            Some(next) => {
                let next = self.planted.state_to_install(&state, next);
                self.install(Purpose::Tend(Asked::Set(Arc::clone(&next))), revision, &state, &next);
            }
            None => {
                let until = Calm::until(&state, &alive, leases, asked).map(|until| self.align_poll(now, until));
                self.tending.calm = until.map(|until| Calm { revision, ready: report.ready.clone(), until });
            }
        }
    }
}

fn are_all_there(state: &ClusterState, alive: &BTreeSet<ServerId>) -> bool {
    state.data_servers().all(|server| alive.contains(&server.id) && server.standing != Standing::Stopping)
}

/// All servers are there and nothing is to be done.
#[derive(Debug)]
struct Calm {
    /// As of this revision of the cluster's state.
    revision: Revision,
    /// And of this word of the server.
    ready: Vec<(StarId, Epoch)>,
    /// No lease is over before that, so nobody can be found to have died.
    until: Time,
}

impl Calm {
    /// Until when a look at the leases that was asked for at `asked` says all there is to see: not at all where somebody is
    /// away, who may come back without a change of the state, or is about to end.
    fn until(state: &ClusterState, alive: &BTreeSet<ServerId>, leases: &[Lease], asked: Time) -> Option<Time> {
        // Counted from before the plane looked: rather too early than too late.
        let first = leases.iter().map(|lease| lease.remaining).min()?;
        are_all_there(state, alive).then_some(asked + first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_comes_back_with_a_journal_lives_before_its_first_lease() {
        let ttl = Duration::from_millis(300);
        let at = |ms| Time::ZERO + Duration::from_millis(ms);
        let record = |id, incarnation, journals| ServerRecord {
            id: ServerId(id),
            incarnation: Incarnation(incarnation),
            journals,
            ..ServerRecord::default()
        };
        let state = |lives: [u64; 3]| {
            let servers = vec![record(0, lives[0], true), record(1, lives[1], true), record(2, lives[2], false)];
            ClusterState { servers, ..ClusterState::new("test-1", 1) }
        };
        let mut tending = Tending::new(LeaseConfig::default());
        let none = BTreeSet::new();
        assert_eq!(tending.newcomers(at(0), &state([1, 1, 1]), ttl), none, "nobody knows when those began");
        assert_eq!(tending.newcomers(at(100), &state([1, 2, 2]), ttl), BTreeSet::from([ServerId(1)]));
        assert_eq!(tending.newcomers(at(399), &state([1, 2, 2]), ttl), BTreeSet::from([ServerId(1)]));
        let mut restarted = state([1, 2, 2]);
        restarted.servers[1].returning = Some(star_core::view::Returning::default());
        assert_eq!(tending.newcomers(at(399), &restarted, ttl), none, "it has started once more");
        assert_eq!(tending.newcomers(at(400), &state([1, 2, 2]), ttl), none, "by then it has a lease, or has ended");
    }
}
