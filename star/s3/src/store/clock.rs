//! The cluster's time of day, which the gateway uses for whatever it stores, unlocks or deletes.

use std::{cell::Cell, time::Duration};

use star_client::StarClient;
use star_core::{Clock, Time, planted::is_planted, time::ClusterTime};

use crate::error::Result;

/// How long a server's response is used before the next request.
const VALID_FOR: Duration = Duration::from_secs(1);

/// A local clock that is this close to the cluster's is more exact than a server's response.
const TOLERANCE_MS: u64 = 2000;

#[derive(Clone, Copy, Debug)]
struct Sample {
    time: ClusterTime,
    asked_at: Time,
    received_at: Time,
}

/// The last time that a server has returned, continued with the monotonic clock.
#[derive(Debug, Default)]
pub(super) struct ClusterClock(Cell<Option<Sample>>);

fn elapsed_ms(since: Time) -> u64 {
    Clock.now().since(since).as_millis() as u64
}

impl ClusterClock {
    pub(super) async fn read(&self, client: &StarClient) -> Result<ClusterTime> {
        let cached = self.0.get().filter(|sample| Clock.now().since(sample.received_at) < VALID_FOR);
        let Sample { time, asked_at, received_at } = match cached {
            Some(sample) => sample,
            None => Box::pin(self.refresh(client)).await?,
        };
        let own_ms = Clock.unix_ms();
        if is_planted("gateway-trusts-own-clock") {
            return Ok(ClusterTime { now_ms: own_ms, reached_ms: own_ms });
        }
        let cluster_ms = time.now_ms + elapsed_ms(received_at);
        let plausible = cluster_ms.saturating_sub(TOLERANCE_MS)..=time.now_ms + elapsed_ms(asked_at) + TOLERANCE_MS;
        let now_ms = if plausible.contains(&own_ms) { own_ms } else { cluster_ms };
        Ok(ClusterTime { now_ms, reached_ms: self.reached_ms() })
    }

    /// Returns a time that the cluster has reached, without a request. It is 0 before the first [`Self::read`].
    pub(super) fn reached_ms(&self) -> u64 {
        self.0.get().map_or(0, |sample| sample.time.reached_ms + elapsed_ms(sample.received_at))
    }

    async fn refresh(&self, client: &StarClient) -> Result<Sample> {
        let asked_at = Clock.now();
        let sample = Sample { time: client.time().await?, asked_at, received_at: Clock.now() };
        self.0.set(Some(sample));
        Ok(sample)
    }
}
