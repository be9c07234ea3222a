//! Changes objects natively, or through the gateway's library if the servers refuse that because the bucket has rules.

use std::sync::Arc;

use futures_util::{StreamExt, stream};
use star::{CasOutcome, ClientError, Condition, Staged, StarClient, WriteOptions};
use star_s3::{S3Error, direct};

use crate::error::CliError;

const DELETES_IN_FLIGHT: usize = 256;

/// Makes `staged` the object of `key` if `condition` holds.
pub(super) async fn commit(
    client: &StarClient,
    key: &str,
    staged: Staged,
    options: WriteOptions,
    condition: Condition,
) -> Result<CasOutcome, CliError> {
    let staged = Arc::new(staged);
    let outcome = match staged.commit(key, options.clone(), condition).await {
        Err(refusal) if refusal.is_bucket_rule() => direct::put(client, key, Arc::clone(&staged), options, condition)
            .await
            .map_err(|error| explain(&error, refusal)),
        // Releasing the chunks would wait as long again for servers that are gone.
        Err(error) if error.retry() => return Err(error.into()),
        outcome => outcome.map_err(CliError::from),
    };
    if let Some(staged) = Arc::into_inner(staged) {
        staged.release().await;
    }
    outcome
}

/// Deletes the object of `key` if `condition` holds. Returns `None` if it has none.
pub(crate) async fn delete(
    client: &StarClient,
    key: &str,
    condition: Condition,
) -> Result<Option<CasOutcome>, CliError> {
    match client.delete(key, condition).await {
        Err(refusal) if refusal.is_bucket_rule() => {
            direct::delete(client, key, condition).await.map_err(|error| explain(&error, refusal))
        }
        outcome => Ok(outcome?),
    }
}

/// Deletes the objects of `keys`, each by itself, and returns how many there were.
pub(crate) async fn delete_many(client: &StarClient, keys: &[String]) -> Result<u64, CliError> {
    let mut count = 0;
    for batch in keys.chunks(DELETES_IN_FLIGHT) {
        let deletes = stream::iter(batch).map(|key| delete(client, key, Condition::Always));
        // No delete is abandoned halfway after an error.
        for outcome in deletes.buffer_unordered(DELETES_IN_FLIGHT).collect::<Vec<_>>().await {
            count += u64::from(outcome?.is_some());
        }
    }
    Ok(count)
}

/// A key without admin rights gets the servers' first refusal, which says what to use instead.
fn explain(error: &S3Error, refusal: ClientError) -> CliError {
    if error.is_forbidden_by_servers() { refusal.into() } else { CliError::new(error.message()) }
}
