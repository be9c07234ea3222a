//! A hold keeps the chunks of some runs while no object references them. It expires unless its owner renews it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use star_core::{Key, RequestId, message::ObjectRequest, object::RunId, session::random_number};
use tokio::{runtime::Handle, task::AbortHandle, time::sleep};

use crate::{ClientError, StarClient, router::Router};

/// A third of the time for which the servers keep a hold.
const RENEW_EVERY: Duration = Duration::from_secs(15);

/// The pause after a renewal that failed.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Returns a name that nothing else has.
pub(crate) fn random_id() -> RunId {
    RunId::from(u128::from(random_number()) << 64 | u128::from(random_number()))
}

/// Writes a hold, or ends it if it has no runs.
pub(crate) async fn write_hold(
    router: &Arc<Router>,
    key: Key,
    hold: RunId,
    runs: Vec<RunId>,
) -> Result<(), ClientError> {
    let request = ObjectRequest::Hold { key, hold, runs, uses_reserve: false, request_id: RequestId::Unnamed };
    router.call(request.into()).await.map(drop)
}

/// Calls `renew` after `delay`, and then regularly. It never returns.
async fn renew_repeatedly<F>(delay: Duration, renew: impl Fn() -> F)
where
    F: Future<Output = Result<(), ClientError>>,
{
    sleep(delay).await;
    loop {
        // The hold's lifetime starts when a server receives the write, so the wait for the response counts towards the interval.
        let interval = sleep(RENEW_EVERY);
        if renew().await.is_ok() {
            interval.await;
        } else {
            sleep(RETRY_AFTER).await;
        }
    }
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
        write_hold(self.client.router(), self.key.clone(), self.id, runs).await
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
    pub(super) fn take_after(client: StarClient, key: Key, runs: Vec<RunId>, delay: Duration) -> Self {
        let state = Arc::new(State { client, key, id: random_id(), runs, may_exist: AtomicBool::new(false) });
        let renewing = Arc::clone(&state);
        let runtime = Handle::current();
        let renewals = runtime.spawn(async move {
            renew_repeatedly(delay, || renewing.write(renewing.runs.clone())).await;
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

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::time::{Instant, timeout};

    use super::*;

    /// Returns the seconds at which renewals start, if each takes `latency_s`.
    async fn renewal_starts(latency_s: u64, succeeds: bool) -> Vec<u64> {
        let began = Instant::now();
        let starts = RefCell::new(Vec::new());
        let renew = || {
            starts.borrow_mut().push(began.elapsed().as_secs());
            async move {
                sleep(Duration::from_secs(latency_s)).await;
                if succeeds { Ok(()) } else { Err(ClientError::unexpected("a failure")) }
            }
        };
        timeout(Duration::from_secs(50), renew_repeatedly(Duration::from_secs(2), renew)).await.unwrap_err();
        starts.into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_renewal_does_not_postpone_the_next() {
        assert_eq!(renewal_starts(0, true).await, [2, 17, 32, 47]);
        assert_eq!(renewal_starts(10, true).await, [2, 17, 32, 47]);
        assert_eq!(renewal_starts(20, true).await, [2, 22, 42]);
        assert_eq!(renewal_starts(10, false).await, [2, 13, 24, 35, 46]);
    }
}
