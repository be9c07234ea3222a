//! Streams single objects between the cluster and files or pipes, with bounded memory.
//!
//! Files and pipes are read and written on other threads. The runtime's thread must stay free to send chunks, and to renew the holds
//! that keep them.

mod bucket_rules;
mod download;
mod input;
mod upload;

use std::{io, time::Duration};

use star::{Cache, StarClient};

pub(crate) use self::{
    bucket_rules::{delete, delete_many},
    download::Download,
    input::Input,
    upload::{AttributeArgs, Upload},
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
