//! The faults, one after another: each breaks something for a while, heals it, and waits until the cluster is whole.

use std::{rc::Rc, time::Duration};

use clap::ValueEnum;
use rustix::process::Signal;
use star_bench::Security;
use star_cli::{error::CliError, faults};
use star_core::{cluster::ServerInfo, message::Fault};
use star_history::random::Random;
use tokio::task::{spawn_blocking, spawn_local};

use super::{
    busy::{Changes, Saturation},
    clients::{FIRST_WAITING_READER, any_hot_key},
    cluster::Cluster,
    gaps::Phase,
    shared::Shared,
};

/// Reads that are sent to a server that stands still, to see what it answers when it goes on.
const WAITING_READS: usize = 32;
/// Between two looks at who is in which view.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// How long a server may take to answer a fault.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// How long a whole cluster may take until every star takes writes and every server answers reads.
const PROGRESS_WITHIN: Duration = Duration::from_secs(20);

/// What is broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Kind {
    /// Kill (-9) and restart one server, or occasionally two
    Kill,
    /// Pause a server (SIGSTOP) until its lease has expired, then resume it
    Stop,
    /// Cut the link between two servers at one end or both, then restore it. With several write threads: all links between two processes
    Link,
    /// Restart the servers one at a time, with SIGTERM
    Rolling,
    /// Interrupt the control plane: kill and restart Redis, or kill or pause the leader of the embedded control plane
    Control,
    /// Kill all servers at once, then restart them
    All,
    /// Kill and restart all servers, and do so again within 0.2 s after the first one has registered
    Again,
    /// Kill all servers one by one, then restart them in random order
    Staggered,
    /// Pause some servers while all others are killed and restarted
    Paused,
    /// Restart each server with SIGTERM several times, without waiting for it to rejoin
    Restart,
    /// Fill the disk of one replica of the embedded control plane for a few seconds. Not a default: it mounts a
    /// small file system
    Disk,
    /// Simulate a power failure of all servers: only synced data survives. Not a default: it mounts a file system
    /// for the journals, which needs root
    Power,
    /// Overload a server for --busy-seconds, with continuous requests and a spinning thread on every core. Not a
    /// default. No server should be removed from a view
    Busy,
    /// Kill a voter of the control plane, delete all its files, and start it again. Not a default
    Wipe,
    /// Drain or kill a voter, remove it, and add a server with a new name and address. Not a default
    Replace,
    /// Shrink the cluster to three servers (from three: to one), then grow it again with new servers. Not a default
    Resize,
}

impl Kind {
    /// Returns whether the fault deletes a server's files, and so changes the members of the control plane.
    pub(super) fn changes_members(self) -> bool {
        matches!(self, Self::Wipe | Self::Replace | Self::Resize)
    }
}

/// Has faults.
pub(super) struct Chaos<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) shared: &'a Rc<Shared>,
    pub(super) random: Random,
    pub(super) busy_for: Duration,
}

impl Chaos<'_> {
    /// Has one fault from its beginning until the cluster is whole again.
    pub(super) async fn have(&mut self, kind: Kind) -> Result<(), CliError> {
        self.shared.record.borrow_mut().gaps.begin(self.shared.now());
        match kind {
            Kind::Kill => self.kill().await,
            Kind::Stop => self.stop().await,
            Kind::Link => self.link().await,
            Kind::Rolling => self.rolling().await,
            Kind::Control => self.control().await,
            Kind::All => self.all().await,
            Kind::Again => self.again().await,
            Kind::Staggered => self.staggered().await,
            Kind::Paused => self.paused().await,
            Kind::Restart => self.restart().await,
            Kind::Disk => self.disk().await,
            Kind::Power => self.power().await,
            Kind::Busy => self.busy().await,
            Kind::Wipe => self.wipe().await,
            Kind::Replace => self.replace().await,
            Kind::Resize => self.resize().await,
        }
    }

    /// Lets some time pass in which nothing is broken. After a power failure it is short, so that a run has many of them.
    pub(super) async fn rest(&mut self, after: Option<Kind>) {
        self.shared.record.borrow_mut().gaps.begin(self.shared.now());
        let (low_ms, high_ms) = if after == Some(Kind::Power) { (50, 400) } else { (500, 1500) };
        self.pause(low_ms, high_ms).await;
        self.cluster.snapshots.scan();
        self.end(Phase::Quiet, &[]);
    }

    async fn kill(&mut self) -> Result<(), CliError> {
        let mut victims = vec![self.any_victim().await];
        if self.cluster.may_lose_two() && self.random.below(4) == 0 {
            let others: Vec<usize> = self.servers().filter(|one| !victims.contains(one)).collect();
            victims.push(*self.random.pick(&others));
        }
        let phase = if victims.len() > 1 { Phase::KilledTwo } else { Phase::Killed };
        self.kill_these(phase, &victims).await
    }

    async fn kill_these(&mut self, phase: Phase, victims: &[usize]) -> Result<(), CliError> {
        for victim in victims {
            self.cluster.processes.kill(*victim);
        }
        self.pause(1200, 2200).await;
        self.end(phase, victims);
        for victim in victims {
            self.cluster.processes.start_again(*victim)?;
        }
        self.wait_until_whole(Phase::Returning, victims).await
    }

    async fn stop(&mut self) -> Result<(), CliError> {
        let victim = self.any_victim().await;
        let lease = self.cluster.lease;
        self.cluster.processes.signal(victim, Signal::STOP);
        tokio::time::sleep(lease.mul_f64(1.8) + self.up_to(lease)).await;
        // These wait in its sockets: whatever it answers to them must be of now, not of when it was stopped.
        for number in 0..WAITING_READS {
            let (shared, key) = (Rc::clone(self.shared), any_hot_key(self.shared));
            let client = FIRST_WAITING_READER + number as u32;
            spawn_local(async move { shared.read(client, victim, &key).await });
        }
        tokio::time::sleep(self.up_to(lease)).await;
        self.end(Phase::Stopped, &[victim]);
        self.cluster.processes.signal(victim, Signal::CONT);
        self.wait_until_whole(Phase::Resumed, &[victim]).await
    }

    async fn link(&mut self) -> Result<(), CliError> {
        let servers = self.cluster.servers.len();
        let one = self.random.below(servers as u64) as usize;
        let other = (one + self.random.between(1, servers as u64 - 1) as usize) % servers;
        let both_sides = self.random.below(2) == 0;
        let (one, other) = (self.cluster.servers_of(one).await, self.cluster.servers_of(other).await);
        set_links(self.shared, &one, &other, true).await?;
        if both_sides {
            set_links(self.shared, &other, &one, true).await?;
        }
        self.pause(300, 2500).await;
        self.end(if both_sides { Phase::LinkCutBothSides } else { Phase::LinkCutOneSide }, &[]);
        set_links(self.shared, &one, &other, false).await?;
        if both_sides {
            set_links(self.shared, &other, &one, false).await?;
        }
        self.wait_until_whole(Phase::LinkMended, &[]).await
    }

    async fn rolling(&mut self) -> Result<(), CliError> {
        for victim in self.servers() {
            if let Err(error) = self.cluster.processes.stop_one(victim).await {
                self.shared.surprise(format!("SIGTERM: {}", error.message()));
            }
            self.cluster.processes.start_again(victim)?;
            self.wait_until_whole(Phase::Rolling, &[victim]).await?;
            self.shared.record.borrow_mut().gaps.begin(self.shared.now());
        }
        Ok(())
    }

    async fn control(&mut self) -> Result<(), CliError> {
        let leader = self.cluster.plane_leader().await;
        if let Some(leader) = leader.filter(|_| self.random.below(3) > 0) {
            return self.kill_these(Phase::KilledPlane, &[leader]).await;
        }
        // Shorter than a lease, so that nobody should notice, or much longer.
        let away = if self.random.below(2) == 0 { self.cluster.lease / 4 } else { self.cluster.lease * 2 };
        match leader {
            Some(leader) => self.cluster.processes.signal(leader, Signal::STOP),
            None => self.cluster.kill_redis(),
        }
        tokio::time::sleep(away).await;
        let victims: Vec<usize> = leader.into_iter().collect();
        self.end(Phase::ControlAway, &victims);
        match leader {
            Some(leader) => self.cluster.processes.signal(leader, Signal::CONT),
            None => self.cluster.start_redis().await?,
        }
        self.wait_until_whole(Phase::ControlBack, &victims).await
    }

    async fn busy(&mut self) -> Result<(), CliError> {
        let victim = self.any_victim().await;
        let mut changes = Changes::since(&self.cluster.processes.status().await);
        let saturation = Saturation::begin(
            &self.cluster.servers_of(victim).await,
            self.busy_for,
            Security::Star(self.shared.config.client_credentials()),
        )?;
        let ends = self.shared.now() + self.busy_for;
        while self.shared.now() < ends {
            tokio::time::sleep(LOOK_EVERY).await;
            changes.look(&self.cluster.processes.status().await);
        }
        // The clients go on while its threads end.
        let requests = spawn_blocking(|| saturation.end()).await?;
        changes.look(&self.cluster.processes.status().await);
        self.shared.record.borrow_mut().busy.add(requests, &changes);
        self.wait_until_whole(Phase::Busy, &[]).await
    }

    pub(super) fn servers(&self) -> std::ops::Range<usize> {
        0..self.cluster.servers.len()
    }

    /// Any server; half of the time one that leads more stars than the others.
    async fn any_victim(&mut self) -> usize {
        let victims: Vec<usize> = self.servers().collect();
        if self.random.below(2) == 0
            && let Some(most) = self.cluster.leads_most().await
        {
            return most;
        }
        *self.random.pick(&victims)
    }

    pub(super) async fn wait_until_whole(&mut self, phase: Phase, away: &[usize]) -> Result<(), CliError> {
        let begin = self.shared.now();
        self.cluster.whole(self.shared).await?;
        let mut whole = self.shared.now();
        self.shared.record.borrow_mut().gaps.whole(phase, whole.since(begin));
        // The record must not be held while the clients go on.
        let silent = || self.shared.record.borrow().gaps.silent(begin);
        let mut has_waited_again = false;
        while let Some(what) = silent() {
            if self.shared.now().since(whole) > PROGRESS_WITHIN {
                if !has_waited_again && self.cluster.has_demoted_server().await {
                    self.cluster.whole(self.shared).await?;
                    whole = self.shared.now();
                    has_waited_again = true;
                    continue;
                }
                let seconds = PROGRESS_WITHIN.as_secs();
                return Err(CliError::new(format!(
                    "{what} succeeded for {seconds} s, although the cluster reports that it has recovered"
                )));
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.end(phase, away);
        Ok(())
    }

    pub(super) fn end(&self, phase: Phase, away: &[usize]) {
        self.shared.record.borrow_mut().gaps.end(phase, away, self.shared.now());
    }

    fn up_to(&mut self, span: Duration) -> Duration {
        span.mul_f64(self.random.below(1000) as f64 / 1000.0)
    }

    pub(super) async fn pause(&mut self, low_ms: u64, high_ms: u64) {
        let duration = Duration::from_millis(self.random.between(low_ms, high_ms));
        tokio::time::sleep(duration * self.cluster.time_scale()).await;
    }
}

/// Cuts or mends all links between the servers of two processes, at one side.
async fn set_links(shared: &Shared, at: &[ServerInfo], to: &[ServerInfo], is_cut: bool) -> Result<(), CliError> {
    for (at, to) in at.iter().flat_map(|at| to.iter().map(move |to| (at, to))) {
        let server = to.name.as_str().into();
        let fault = if is_cut { Fault::FailLink { server } } else { Fault::FixLink { server } };
        faults::ask(&at.addr, &fault, ANSWER_WITHIN, &shared.config.admin_credentials()).await?;
    }
    Ok(())
}
