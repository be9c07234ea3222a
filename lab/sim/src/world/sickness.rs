//! Makes one server slow or flapping for the option `--sick`, and checks that it is demoted and that writes recover.

use std::collections::BTreeSet;

use star_control::ClusterState;
use star_core::{ids::ServerId, protocol::Token};

use super::{
    Event, World,
    faults::Undo,
    settings::{MS, SECOND, Settings},
    trace::view_line,
};
use crate::{random::Random, subject::Subject};

const BEGINS_AT: u64 = SECOND;
/// From then on no write may wait for the sick server.
const RECOVERED_AT: u64 = BEGINS_AT + 30 * SECOND;
/// A request that is open at two checks in a row waits for it. The worlds of `--sick` need far less for a write.
const CHECK_EVERY: u64 = 100 * MS;
/// The longest backoff after relapses.
const BACKOFF_MAX: u64 = 300 * SECOND;

/// What stalls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stall {
    Process,
    Disk,
    Network,
}

/// The settings of the option `--sick`.
#[derive(Clone, Copy, Debug)]
pub struct Sickness {
    server: ServerId,
    stall: Stall,
    lasts: u64,
    period: u64,
    /// Whether nothing else breaks. Only then is it certain who is demoted, and when.
    is_only_fault: bool,
}

/// What the option `--sick` plans.
#[derive(Debug)]
pub(crate) enum SicknessEvent {
    Stall,
    /// Has the requests that were open at the healthy servers at the previous check.
    Check(BTreeSet<Token>),
}

impl Settings {
    /// Makes a server stall again and again, in a run that is long enough for a demotion. Other faults remain if it `keeps_faults`.
    #[must_use]
    pub fn with_sick_server(mut self, random: &mut Random, keeps_faults: bool) -> Self {
        let lease = self.lease.ttl.as_nanos() as u64;
        let stalls = [Stall::Process, Stall::Network, if self.sync.is_some() { Stall::Disk } else { Stall::Process }];
        let mut stall = *random.pick(&stalls);
        // A longer sync would count as a failing disk.
        let mut lasts = random.between(200 * MS, (600 * MS).min(lease * 4 / 5));
        let mut period = lasts + random.between(100, 400) * MS;
        if random.chance(300_000) {
            stall = Stall::Process;
            lasts = 2 * lease;
            period = lasts + random.between(5, 7) * SECOND;
        }
        if self.replicas.is_none() && random.chance(200_000) {
            self.stars = 1;
            self.replicas = Some(random.between(2, 3) as usize);
            // No server answers a list alone then.
            self.workload.weights[4] = 0;
        }
        let server = ServerId(random.below(self.data_servers() as u64) as u16);
        self.sickness = Some(Sickness { server, stall, lasts, period, is_only_fault: !keeps_faults });
        self.steps = u64::MAX / 4;
        self.time_max = RECOVERED_AT + 15 * SECOND;
        self.workload.clients = self.workload.clients.min(3);
        self.workload.think_max = 300 * MS;
        self.delay.1 = self.delay.1.min(MS);
        self.sync = self.sync.map(|(least, most)| (least.min(MS), most.min(5 * MS)));
        self.restart_all = false;
        // Frequent faults would restart the sick server before anybody could judge it.
        self.faults.every = (2 * SECOND, 8 * SECOND);
        self.faults.at_once_max = 8;
        if !keeps_faults {
            self.faults.weights.fill(0);
            self.loss = 0;
        }
        self
    }

    /// Returns how much longer than usual a server may stay out after all faults have ended.
    pub(super) fn readmission_max(&self) -> u64 {
        if self.sickness.is_some_and(|sickness| !sickness.is_only_fault) { BACKOFF_MAX } else { 0 }
    }
}

impl<S: Subject> World<S> {
    pub(super) fn begin_sickness(&mut self) {
        if let Some(sickness) = self.settings.sickness {
            self.queue.plan(BEGINS_AT, Event::Sickness(SicknessEvent::Stall));
            if sickness.is_only_fault && self.wanted_members() >= 3 {
                self.queue.plan(RECOVERED_AT, Event::Sickness(SicknessEvent::Check(BTreeSet::new())));
            }
        }
    }

    fn wanted_members(&self) -> usize {
        self.settings.replicas.unwrap_or(usize::MAX).min(self.settings.data_servers())
    }

    pub(super) fn on_sickness_event(&mut self, event: SicknessEvent) -> Result<(), String> {
        let Some(sickness) = self.settings.sickness.filter(|_| !self.healing) else { return Ok(()) };
        match event {
            SicknessEvent::Stall => self.stall(sickness),
            SicknessEvent::Check(open_before) => self.check_recovered(sickness.server, &open_before)?,
        }
        Ok(())
    }

    fn stall(&mut self, Sickness { server, stall, lasts, period, .. }: Sickness) {
        self.trace
            .event(self.now, &[30, server.0.into()], &[], || format!("FAULT {stall:?} of server {server} stalls"));
        match stall {
            Stall::Process => {
                self.server(server).pauses += 1;
                self.plan_undo(Undo::Resume(server), lasts);
            }
            Stall::Disk => {
                self.server(server).disk_latency.slowed_by = lasts;
                self.plan_undo(Undo::FastDisk(server), lasts);
            }
            Stall::Network => {
                for peer in (0..self.settings.servers).map(ServerId).filter(|peer| *peer != server) {
                    self.network.slow_by(server, peer, lasts);
                    self.plan_undo(Undo::Hasten(server, peer), lasts / 2);
                }
            }
        }
        self.queue.plan(self.now + period, Event::Sickness(SicknessEvent::Stall));
    }

    fn check_recovered(&mut self, sick: ServerId, open_before: &BTreeSet<Token>) -> Result<(), String> {
        let healthy = (0..).map(ServerId).zip(&self.servers).filter(|(id, _)| *id != sick);
        let open: BTreeSet<Token> = healthy.flat_map(|(_, server)| server.open.iter().copied()).collect();
        if let Some(token) = open.intersection(open_before).next() {
            return Err(format!("writes recover from a sick server: {token:?} still waits for server {sick}"));
        }
        if let Some(view) = self.plane.state().stars.iter().find(|view| view.is_member(sick)) {
            return Err(format!("writes recover from a sick server: {sick} is still in {}", view_line(view)));
        }
        self.queue.plan(self.now + CHECK_EVERY, Event::Sickness(SicknessEvent::Check(open)));
        Ok(())
    }

    /// Checks the demotions that server `by` has just installed.
    pub(super) fn check_demotions(&mut self, by: ServerId, before: &ClusterState) -> Result<(), String> {
        let Some(sickness) = self.settings.sickness else { return Ok(()) };
        let after = self.plane.state();
        let demoted: Vec<ServerId> = after.servers.iter().filter(|one| one.is_demoted()).map(|one| one.id).collect();
        let Some(new) = demoted.iter().copied().find(|id| !before.is_demoted(*id)) else { return Ok(()) };
        let wanted = self.wanted_members();
        let remaining = (self.settings.data_servers() - demoted.len()).min(wanted - 1);
        // Stopping servers lower the number of members that a star should have.
        let is_complete = after.data_servers().all(|server| server.standing.is_active());
        if remaining < 2 || is_complete && 2 * remaining <= wanted {
            return Err(format!("a demotion keeps a majority, and two replicas: server {by} demoted {demoted:?}"));
        }
        if sickness.is_only_fault && new != sickness.server {
            return Err(format!("only a sick server is demoted: server {by} demoted {new}"));
        }
        self.demotions += 1;
        Ok(())
    }
}
