//! A hold keeps the chunks of some runs while no object references them. It expires unless its owner renews it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use star_core::{Key, object::RunId, session::random_number};
use tokio::{runtime::Handle, task::AbortHandle, time::sleep};

use crate::{ClientError, StarClient};

/// A third of the time for which the servers keep a hold.
const RENEW_EVERY: Duration = Duration::from_secs(15);

/// The pause after a renewal that failed.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Returns a name that nothing else has.
pub(super) fn random_id() -> RunId {
    RunId::from(u128::from(random_number()) << 64 | u128::from(random_number()))
}

/// A hold that a background task renews. Dropping it releases the hold in the background.
#[derive(Debug)]
pub(super) struct Hold {
    state: Arc<State>,
    renewals: AbortHandle,
    runtime: Handle,
}

#[derive(Debug)]
struct State {
    client: StarClient,
    key: Key,
    id: RunId,
    runs: Vec<RunId>,
    may_exist: AtomicBool,
}

impl State {
    async fn write(&self, runs: Vec<RunId>) -> Result<(), ClientError> {
        self.may_exist.store(!runs.is_empty(), Ordering::Relaxed);
        self.client.write_hold(self.key.clone(), self.id, runs).await
    }

    async fn release(&self) {
        if self.may_exist.load(Ordering::Relaxed) {
            // Otherwise the hold expires.
            let _ = self.write(Vec::new()).await;
        }
    }
}

impl Hold {
    /// Takes a hold now.
    pub(super) async fn take(client: StarClient, key: Key, runs: Vec<RunId>) -> Result<Self, ClientError> {
        let hold = Self::take_after(client, key, runs, RENEW_EVERY);
        hold.renew().await?;
        Ok(hold)
    }

    /// Writes the hold without waiting for the background task.
    pub(super) async fn renew(&self) -> Result<(), ClientError> {
        self.state.write(self.state.runs.clone()).await
    }

    /// Takes a hold in the background, if this value still exists after `delay`.
    pub(super) fn take_after(client: StarClient, key: Key, runs: Vec<RunId>, mut delay: Duration) -> Self {
        let state = Arc::new(State { client, key, id: random_id(), runs, may_exist: AtomicBool::new(false) });
        let renewing = Arc::clone(&state);
        let runtime = Handle::current();
        let renewals = runtime.spawn(async move {
            loop {
                sleep(delay).await;
                delay = if renewing.write(renewing.runs.clone()).await.is_ok() { RENEW_EVERY } else { RETRY_AFTER };
            }
        });
        Self { state, renewals: renewals.abort_handle(), runtime }
    }

    /// Ends the hold, and waits for that.
    pub(super) async fn release(self) {
        self.renewals.abort();
        self.state.release().await;
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.renewals.abort();
        if self.state.may_exist.load(Ordering::Relaxed) {
            let state = Arc::clone(&self.state);
            self.runtime.spawn(async move { state.release().await });
        }
    }
}
