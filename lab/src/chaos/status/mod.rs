//! `star chaos --status`: injects long faults, and compares `star status --check` with what an independent client sees.

mod client;
mod faults;
mod report;
mod stopped_thread;
mod verdict;

use std::{rc::Rc, time::Duration};

use star_cli::{error::CliError, output};
use star_core::{Clock, config::Config};
use star_history::random::Random;

use self::{
    client::Client,
    verdict::{Episode, RECOVER_WITHIN, REPORT_WITHIN},
};
pub(super) use self::{faults::Fault, report::StatusReport};
use super::{ChaosArgs, cluster::Cluster, s3::Gateways};

pub(super) const ALL_FAULTS: &str = "kill,slow,hang,gateway,memory,disk,disks";

/// A fault ends when this many statuses were taken that had to report its trouble.
const DUE_CHECKS: usize = 5;
/// A fault ends after this time, even if it has caused no lasting trouble.
const FAULT_MAX: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The cluster of a run, with its gateways and its client.
struct Run<'a> {
    cluster: &'a mut Cluster,
    config: &'a Config,
    gateways: Gateways,
    client: Rc<Client>,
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
    let mut run = Run { cluster, config, gateways, client };
    let error = run.inject_all(args.status.clone(), Random::new(seed)).await.err();
    let observations = run.client.observations.borrow();
    Ok(StatusReport::new(args, seed, &observations, error, run.cluster.processes.log_directory()))
}

impl Run<'_> {
    async fn inject_all(&mut self, mut faults: Vec<Fault>, mut random: Random) -> Result<(), CliError> {
        self.wait_until_calm().await?;
        while !faults.is_empty() && self.client.verdict().findings.is_empty() {
            let fault = faults.swap_remove(random.below(faults.len() as u64) as usize);
            let victim = random.below(self.cluster.servers.len() as u64) as usize;
            let target = fault.target(victim, &self.cluster.servers[victim].name);
            if output::stderr_is_terminal() {
                output::note(format!("{fault} ({target}); {} more after it", faults.len()));
            }
            let episode = Episode { fault, target, begin: Clock.now(), repaired: None };
            self.client.observations.borrow_mut().episodes.push(episode);
            self.inject(fault, victim).await?;
            if let Some(episode) = self.client.observations.borrow_mut().episodes.last_mut() {
                episode.repaired = Some(Clock.now());
            }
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

/// Waits until the current fault has lasted long enough to judge the status.
async fn wait_until_judged(client: &Client) {
    let deadline = Clock.now() + FAULT_MAX;
    let is_judged = || {
        let verdict = client.verdict();
        !verdict.findings.is_empty() || verdict.faults.last().is_some_and(|fault| fault.due_checks >= DUE_CHECKS)
    };
    while !is_judged() && Clock.now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
