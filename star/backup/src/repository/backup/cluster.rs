//! Calls a cluster from the thread of a backup, and waits while it stalls.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use star_client::{ClientError, ErrorCode, Failure, StarClient};
use star_core::{Clock, ClusterState, Time};
use tokio::runtime::Handle;

use super::{BackupEvent, BackupOptions, session::Session};
use crate::{
    cluster_state,
    repository::{RepositoryError, Result},
};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// A clock that is this close to the cluster's time is more exact than a server's response.
const SKEW_MS_MAX: u64 = 2000;

pub(super) struct Cluster {
    pub(super) client: StarClient,
    runtime: Handle,
    stall_max: Duration,
}

/// The time of the first of some consecutive failures.
#[derive(Default)]
pub(super) struct Stall(Option<Time>);

impl Cluster {
    pub(super) fn new(client: &StarClient, runtime: &Handle, stall_max: Duration) -> Self {
        Self { client: client.clone(), runtime: runtime.clone(), stall_max }
    }

    pub(super) fn call<T>(&self, call: impl Future<Output = T>) -> T {
        self.runtime.block_on(call)
    }

    /// Fails if waiting cannot make the keys listable, before the repository changes.
    pub(super) fn check_access(&self, prefix: &str) -> Result<()> {
        match self.call(self.client.list(prefix, None, 1)) {
            Err(error) if !error.retry() => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Waits before another attempt. Returns the error if it is not transient, or has lasted too long.
    pub(super) fn wait(&self, error: ClientError, stall: &mut Stall, session: &mut Session<'_>) -> Result<()> {
        self.pause(error, stall, &mut |event| session.report(event))?;
        session.tick()
    }

    fn pause(&self, error: ClientError, stall: &mut Stall, on_event: &mut dyn FnMut(BackupEvent<'_>)) -> Result<()> {
        let is_first = stall.0.is_none();
        if !error.retry() || Clock.now().since(*stall.0.get_or_insert(Clock.now())) >= self.stall_max {
            return Err(error.into());
        }
        if is_first {
            on_event(BackupEvent::Waiting(&error));
        }
        self.call(tokio::time::sleep(RETRY_INTERVAL));
        Ok(())
    }

    /// Repeats a call while it fails transiently.
    pub(super) fn retry<T>(
        &self,
        session: &mut Session<'_>,
        mut call: impl AsyncFnMut() -> Result<T, ClientError>,
    ) -> Result<T> {
        let mut stall = Stall::default();
        loop {
            match self.call(call()) {
                Ok(result) => return Ok(result),
                Err(error) => self.wait(error, &mut stall, session)?,
            }
        }
    }

    pub(super) fn state(&self, session: &mut Session<'_>) -> Result<ClusterState> {
        self.retry(session, async || self.read_state().await)
    }

    /// Returns the cluster's state and the time of a new run. That is this machine's, unless the cluster's time refutes it.
    pub(super) fn first_state(
        &self,
        options: &BackupOptions,
        on_event: &mut dyn FnMut(BackupEvent<'_>),
    ) -> Result<(ClusterState, u64)> {
        let read = async || {
            let state = self.read_state().await?;
            let time = self.client.time().await?;
            let own_ms = Clock.unix_ms();
            let bounded_ms = own_ms.max(time.reached_ms).min(time.now_ms);
            Ok((state, if own_ms.abs_diff(bounded_ms) <= SKEW_MS_MAX { own_ms } else { bounded_ms }))
        };
        let mut stall = Stall::default();
        while !options.stop.load(Relaxed) {
            match self.call(read()) {
                Ok(found) => return Ok(found),
                Err(error) => self.pause(error, &mut stall, on_event)?,
            }
        }
        Err(RepositoryError::Interrupted)
    }

    async fn read_state(&self) -> Result<ClusterState, ClientError> {
        let state = cluster_state::current(&self.client, Duration::from_secs(2)).await;
        state.map_err(|error| ClientError::Refused(Failure::new(ErrorCode::NotServing, error.to_string())))
    }
}
