//! `star chaos --status`: injects long faults, and compares `star status --check` with what an independent client sees.

mod client;
mod faults;
mod report;
mod stopped_thread;
mod verdict;

use std::{cell::RefMut, rc::Rc, time::Duration};

use star_cli::{error::CliError, output};
use star_core::{Clock, config::Config};
use star_history::random::Random;

use self::{
    client::Client,
    faults::Target,
    verdict::{Episode, RECOVER_WITHIN, REPORT_WITHIN},
};
pub(super) use self::{faults::Fault, report::StatusReport};
use super::{ChaosArgs, cluster::Cluster, s3::Gateways};
use crate::network::Paths;

pub(super) const DEFAULT_FAULTS: &str = "kill,slow,hang,gateway,memory,disk,disks";

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The cluster of a run, with its gateways and its client.
struct Run<'a> {
    cluster: &'a mut Cluster,
    config: &'a Config,
    gateways: Gateways,
    client: Rc<Client>,
    /// The least time of a fault from which writes must recover.
    fault_min: Duration,
}

/// Injects each fault once, in random order. The first finding ends the run.
pub(super) async fn run(
    args: &ChaosArgs,
    seed: u64,
    config: &Config,
    cluster: &mut Cluster,
) -> Result<StatusReport, CliError> {
    let status = cluster.processes.ready(|_| {}).await?;
    let gateways = Gateways::start(&cluster.processes, client::REQUEST_TIMEOUT)?;
    let client = Rc::new(Client::connect(&status, config, gateways.http.clone()).await?);
    let _tasks = client.start(cluster.processes.command(&["status", "--check"])?);
    let mut run = Run { cluster, config, gateways, client, fault_min: Duration::from_secs(args.seconds) };
    let error = run.inject_all(args.status.clone(), Random::new(seed)).await.err();
    let observations = run.client.observations.borrow();
    Ok(StatusReport::new(args, seed, &observations, error, run.cluster.processes.log_directory()))
}

impl Run<'_> {
    async fn inject_all(&mut self, mut faults: Vec<Fault>, mut random: Random) -> Result<(), CliError> {
        // The other servers must be a majority, and hold the minimum of copies.
        let can_spare_one = self.cluster.servers.len() > usize::from(self.config.replication.min_copies).max(2);
        self.wait_until_calm().await?;
        while !faults.is_empty() && self.client.verdict().findings.is_empty() {
            let fault = faults.swap_remove(random.below(faults.len() as u64) as usize);
            let target = self.draw_target(fault, &mut random).await;
            if output::stderr_is_terminal() {
                output::note(format!("{fault} ({}); {} more after it", target.text, faults.len()));
            }
            self.client.observations.borrow_mut().episodes.push(Episode {
                fault,
                target: target.text.clone(),
                must_recover: can_spare_one && fault.needs_failover(),
                packets: None,
                begin: Clock.now(),
                repaired: None,
                end: None,
            });
            self.inject(fault, &target).await?;
            self.episode().repaired = Some(Clock.now());
            self.wait_until_calm().await?;
            if fault.is_network() && !faults.is_empty() && self.client.verdict().findings.is_empty() {
                self.episode().end = Some(Clock.now());
                self.restart(&target).await?;
            }
        }
        Ok(())
    }

    /// Returns the episode of the latest fault.
    fn episode(&self) -> RefMut<'_, Episode> {
        RefMut::map(self.client.observations.borrow_mut(), |seen| seen.episodes.last_mut().expect("a fault has begun"))
    }

    /// Restarts the servers that a fault has hit, so that their peers forget their demotions. Each further one would last twice as long.
    async fn restart(&mut self, target: &Target) -> Result<(), CliError> {
        let servers =
            if let Paths::Between(one, other) = target.paths { vec![one, other] } else { vec![target.server] };
        for server in servers {
            self.cluster.processes.kill(server);
            self.cluster.processes.start_again(server)?;
            self.wait_until_calm().await?;
        }
        Ok(())
    }

    /// Waits until neither the status nor the client has seen trouble for a while, or until there is a finding.
    async fn wait_until_calm(&mut self) -> Result<(), CliError> {
        let begin = Clock.now();
        // By then one of the two rules has applied, unless the trouble comes and goes.
        let limit = RECOVER_WITHIN + 2 * REPORT_WITHIN;
        while self.client.verdict().findings.is_empty() {
            self.cluster.check_running()?;
            self.gateways.check_running()?;
            if self.config.server.writers > 1 {
                self.client.update_addrs(&self.cluster.processes.status().await, self.config).await?;
            }
            let now = Clock.now();
            let Some(why) = self.client.observations.borrow().why_not_calm(begin, now) else { break };
            if now.since(begin) > limit {
                return Err(CliError::new(format!(
                    "{} s without a fault did not end the trouble: {why}",
                    limit.as_secs()
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

async fn wait_until_judged(client: &Client, fault_min: Duration) {
    let is_judged = || client.observations.borrow().is_judged(fault_min, Clock.now());
    while !is_judged() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
