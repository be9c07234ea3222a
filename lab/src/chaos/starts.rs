//! The faults of starting and stopping: all servers at once, again before they have come up, and some while others sleep.

use std::time::Duration;

use rustix::process::Signal;
use star_cli::error::CliError;

use super::{disk::FullDisk, faults::Chaos, gaps::Phase};

/// How soon after the first server has registered all are killed again.
const AGAIN_WITHIN_MS: u64 = 200;
/// How long the first server may take to register.
const REGISTERS_WITHIN: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// How often a server that is on its way in is stopped again.
const RESTARTS_MAX: u64 = 3;

impl Chaos<'_> {
    /// All servers at once.
    pub(super) async fn all(&mut self) -> Result<(), CliError> {
        let all: Vec<usize> = self.servers().collect();
        self.kill_at_once(&all);
        self.pause(0, 1500).await;
        self.end(Phase::KilledAll, &all);
        self.start(&all)?;
        self.wait_until_whole(Phase::Returning, &all).await
    }

    /// All servers at once, and once more as soon as the first one has registered.
    pub(super) async fn again(&mut self) -> Result<(), CliError> {
        let all: Vec<usize> = self.servers().collect();
        self.kill_at_once(&all);
        self.start(&all)?;
        let begin = self.shared.now();
        while !self.cluster.has_a_lease().await {
            if self.shared.now().since(begin) > REGISTERS_WITHIN {
                let seconds = REGISTERS_WITHIN.as_secs();
                return Err(CliError::new(format!("no server registered within {seconds} s after all were restarted")));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        self.pause(0, AGAIN_WITHIN_MS).await;
        self.kill_at_once(&all);
        self.end(Phase::KilledAgain, &all);
        self.start(&all)?;
        self.wait_until_whole(Phase::Returning, &all).await
    }

    /// One server after another until none is left, and back in another order.
    pub(super) async fn staggered(&mut self) -> Result<(), CliError> {
        let order = self.any_order();
        for victim in &order {
            self.cluster.processes.kill(*victim);
            self.pause(0, 800).await;
        }
        self.end(Phase::Staggered, &order);
        for victim in self.any_order() {
            self.cluster.processes.start_again(victim)?;
            self.pause(0, 800).await;
        }
        self.wait_until_whole(Phase::Returning, &order).await
    }

    /// Some servers sleep while all others are killed and started.
    pub(super) async fn paused(&mut self) -> Result<(), CliError> {
        let order = self.any_order();
        let (asleep, killed) = order.split_at(self.random.between(1, order.len() as u64 / 2) as usize);
        for server in asleep {
            self.cluster.processes.signal(*server, Signal::STOP);
        }
        self.pause(0, 1000).await;
        self.kill_at_once(killed);
        self.pause(0, 1000).await;
        self.start(killed)?;
        self.pause(0, 2000).await;
        self.end(Phase::Paused, &order);
        for server in asleep {
            self.cluster.processes.signal(*server, Signal::CONT);
        }
        self.wait_until_whole(Phase::Returning, &order).await
    }

    /// Each server in turn is stopped in order and started at once, and that again before it has joined.
    pub(super) async fn restart(&mut self) -> Result<(), CliError> {
        for victim in self.servers() {
            for _ in 0..=self.random.between(1, RESTARTS_MAX) {
                // So early that the server does not listen to signals yet, the system ends it.
                if let Err(error) = self.cluster.processes.stop_one(victim).await
                    && !error.message().contains("(SIGTERM)")
                {
                    self.shared.surprise(format!("SIGTERM: {}", error.message()));
                }
                self.cluster.processes.start_again(victim)?;
                self.pause(0, 300).await;
            }
            self.wait_until_whole(Phase::Restarted, &[victim]).await?;
            self.shared.record.borrow_mut().gaps.begin(self.shared.now());
        }
        Ok(())
    }

    /// One server's part of the control plane has no room on its disk for some seconds.
    pub(super) async fn disk(&mut self) -> Result<(), CliError> {
        let Some(disk) = &self.cluster.disk else { return Ok(()) };
        disk.fill()?;
        self.pause(2000, 5000).await;
        self.end(Phase::DiskFull, &[]);
        self.cluster.disk.as_ref().map_or(Ok(()), FullDisk::make_room)?;
        self.wait_until_whole(Phase::DiskBack, &[]).await
    }

    /// No server sees another one die before it does itself.
    fn kill_at_once(&mut self, victims: &[usize]) {
        for victim in victims {
            self.cluster.processes.signal(*victim, Signal::KILL);
        }
        for victim in victims {
            self.cluster.processes.kill(*victim);
        }
    }

    pub(super) fn start(&mut self, servers: &[usize]) -> Result<(), CliError> {
        servers.iter().try_for_each(|server| self.cluster.processes.start_again(*server))
    }

    pub(super) fn any_order(&mut self) -> Vec<usize> {
        let mut servers: Vec<usize> = self.servers().collect();
        for last in (1..servers.len()).rev() {
            servers.swap(last, self.random.below(last as u64 + 1) as usize);
        }
        servers
    }
}
