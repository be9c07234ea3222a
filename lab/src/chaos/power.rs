//! The fault `power` of `star chaos`: simulates a power failure of all servers and the control plane. Only data that was synced to disk
//! survives.

use std::time::Duration;

use star_cli::error::CliError;
use star_core::Time;

use super::{
    clients::{self, FIRST_AUDITOR},
    cluster::Cluster,
    faults::Chaos,
    gaps::Phase,
};

/// One in this many power failures is followed by another during recovery.
const AGAIN_ONE_IN: u64 = 4;
/// With `sync = "soon"` a sync starts at most this long after a write was acknowledged.
const SYNC_WITHIN: Duration = Duration::from_millis(100);

impl Chaos<'_> {
    /// Cuts the power, sometimes again during recovery, then checks that every server has every object.
    pub(super) async fn power(&mut self) -> Result<(), CliError> {
        let all: Vec<usize> = self.servers().collect();
        let at_risk = SYNC_WITHIN + self.cluster.longest_sync().await;
        loop {
            let durable_until = Time(self.shared.now().0.saturating_sub(at_risk.as_nanos() as u64));
            self.shared.record.borrow_mut().durable_until.push(durable_until);
            self.cluster.cut_power()?;
            self.shared.forget_mapped_stores();
            // Let the clients receive the responses that were sent before the failure.
            self.pause(20, 40).await;
            self.end(Phase::PowerFailed, &all);
            self.shared.record.borrow_mut().power_failures.push(self.shared.now());
            self.cluster.restore_power().await?;
            self.start(&all)?;
            if self.random.below(AGAIN_ONE_IN) > 0 {
                break;
            }
            self.pause(0, 600).await;
        }
        self.wait_until_whole(Phase::PowerBack, &all).await?;
        let count = self.shared.record.borrow().power_failures.len();
        let found = clients::read_everything(self.shared, FIRST_AUDITOR).await;
        found.map_err(|error| error.context(format!("after power failure {count}")))
    }
}

impl Cluster {
    /// Returns the longest recent sync among the servers.
    async fn longest_sync(&self) -> Duration {
        let servers = self.processes.status().await.servers;
        let syncs = servers.iter().filter_map(|server| Some(server.own.as_ref()?.journal?.sync_us));
        Duration::from_micros(syncs.max().unwrap_or(0))
    }

    /// Shuts down the file system, then kills all processes.
    fn cut_power(&mut self) -> Result<(), CliError> {
        // The file system stops first, so any write that a server still acknowledges must already be on disk.
        self.power_disk()?.cut_power()?;
        self.kill_redis();
        self.processes.crash_all()
    }

    async fn restore_power(&mut self) -> Result<(), CliError> {
        self.power_disk()?.restore_power()?;
        self.start_redis().await
    }
}
