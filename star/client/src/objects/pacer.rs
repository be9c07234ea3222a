//! Limits how many pieces of slow readers a client requests at a time.
//!
//! Thousands of readers can want their next pieces in the same moment. They wait here, so that other requests do not queue behind them
//! at the server.

use std::{pin::pin, time::Duration};

use tokio::{sync::Semaphore, time::timeout};

const IN_FLIGHT_MAX: usize = 16;

/// A request counts for at most this long, so that a distant or failed server does not delay the others.
const COUNTED_MAX: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(crate) struct Pacer(Semaphore);

impl Default for Pacer {
    fn default() -> Self {
        Self(Semaphore::new(IN_FLIGHT_MAX))
    }
}

impl Pacer {
    /// Runs `request` when it is its turn.
    pub(super) async fn run<T>(&self, request: impl Future<Output = T>) -> T {
        let permit = self.0.acquire().await;
        let mut request = pin!(request);
        if let Ok(result) = timeout(COUNTED_MAX, &mut request).await {
            return result;
        }
        drop(permit);
        request.await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::{task::JoinSet, time::Instant};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_take_turns_but_do_not_wait_for_a_slow_server() {
        for (round_trip, interval) in [(COUNTED_MAX / 4, COUNTED_MAX / 4), (COUNTED_MAX * 100, COUNTED_MAX)] {
            let pacer = Arc::new(Pacer::default());
            let mut requests = JoinSet::new();
            for _ in 0..=IN_FLIGHT_MAX {
                let pacer = Arc::clone(&pacer);
                let request = async move {
                    let timer = tokio::time::sleep(round_trip);
                    let deadline = timer.deadline();
                    timer.await;
                    deadline
                };
                requests.spawn(async move { pacer.run(request).await });
            }
            let ends: Vec<Instant> = requests.join_all().await;
            assert_eq!(ends[IN_FLIGHT_MAX - 1], ends[0]);
            assert_eq!(ends[IN_FLIGHT_MAX] - ends[0], interval);
        }
    }
}
