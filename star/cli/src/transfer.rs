//! Streams single objects between the cluster and files or pipes, with bounded memory.
//!
//! Files and pipes are read and written on other threads. The runtime's thread must stay free to send chunks, and to renew the holds
//! that keep them.

mod download;
mod upload;

use std::{io, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use star::{Cache, CasOutcome, ClientError, Condition, Staged, StarClient, WriteOptions};
use star_s3::{S3Error, direct};

pub(crate) use self::{
    download::Download,
    upload::{AttributeArgs, Input, Upload, parse_ttl},
};
use crate::{
    args::{ConnectArgs, GlobalArgs},
    connection,
    error::{CliError, CliResult, Exit},
    output,
};

/// Transfers of more bytes than this show progress and handle signals.
pub(crate) const LONG_BYTES: u64 = 4 << 20;

/// How long the end of a command waits for a thread. A read of a pipe may never return.
const THREADS_END_WITHIN: Duration = Duration::from_millis(500);

/// Runs a command that transfers objects.
pub(crate) fn run(command: impl Future<Output = CliResult>) -> CliResult {
    let runtime = connection::runtime()?;
    let result = runtime.block_on(command);
    runtime.shutdown_timeout(THREADS_END_WITHIN);
    result
}

/// Like [`run`], but connects first. With `uses_cache`, the client reads through the default cache.
pub(crate) fn run_connected(
    global: &GlobalArgs,
    args: &ConnectArgs,
    uses_cache: bool,
    command: impl AsyncFnOnce(StarClient) -> CliResult,
) -> CliResult {
    let cache = uses_cache.then(default_cache).transpose()?;
    let result = run(async { command(connection::caching_client(global, args, cache.clone()).await?).await });
    // Client commands have no log.
    if let Some(warning) = cache.as_ref().and_then(Cache::take_warning) {
        output::note(format!("warning: {warning}"));
    }
    result
}

/// Returns the cache that the environment selects.
pub(crate) fn default_cache() -> Result<Cache, CliError> {
    Cache::from_environment().map_err(|error| CliError::from(error).exit(Exit::Usage))
}

/// Runs blocking I/O on another thread.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

// Changes objects natively, or through the gateway's library if the servers refuse that because the bucket has rules.

const DELETES_IN_FLIGHT: usize = 256;

/// Makes `staged` the object of `key` if `condition` holds.
async fn commit(
    client: &StarClient,
    key: &str,
    staged: Staged,
    options: WriteOptions,
    condition: Condition,
) -> Result<CasOutcome, CliError> {
    let staged = Arc::new(staged);
    let outcome = match staged.commit(key, options.clone(), condition).await {
        Err(refusal) if refusal.is_bucket_rule() && options.update.is_none() => {
            direct::put(client, key, Arc::clone(&staged), options, condition)
                .await
                .map_err(|error| explain(&error, refusal))
        }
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
    let mut guarded = Vec::new();
    for (key, result) in keys.iter().zip(client.delete_each(keys).await?) {
        match result {
            Err(refusal) if refusal.is_bucket_rule() => guarded.push(key),
            result => count += u64::from(result?),
        }
    }
    for batch in guarded.chunks(DELETES_IN_FLIGHT) {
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
