//! Makes the servers' guards match the buckets' records. A guard refuses native writes in a bucket that has rules.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use tracing::warn;

use crate::{S3Error, error::Code, store::Store};

const BUCKETS_IN_FLIGHT: usize = 16;
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// A gateway may have stopped between its writes of a guard and of the bucket's record.
const REPAIR_EVERY: Duration = Duration::from_secs(3600);

/// Sets the guard of each bucket that has rules, and removes those of the others. It writes only what differs.
///
/// A bucket whose record is damaged, or has an unknown format, stays as it is.
async fn repair(store: &Store) -> Result<(), S3Error> {
    let buckets = store.buckets();
    let names = buckets.names().await?;
    let results = stream::iter(&names).map(|name| buckets.align_guard(name)).buffer_unordered(BUCKETS_IN_FLIGHT);
    let results: Vec<_> = results.collect().await;
    results.into_iter().filter_map(Result::err).find(|error| error.code != Code::InternalError).map_or(Ok(()), Err)
}

/// Repairs the guards periodically.
pub(crate) async fn keep_repaired(store: &Store) {
    let mut was_failing = false;
    loop {
        let result = Box::pin(repair(store)).await;
        if let Some(error) = result.as_ref().err().filter(|_| !was_failing) {
            warn!(%error, "cannot check that the servers know which buckets have rules; the gateway keeps trying");
        }
        was_failing = result.is_err();
        tokio::time::sleep(if was_failing { RETRY_AFTER } else { REPAIR_EVERY }).await;
    }
}
