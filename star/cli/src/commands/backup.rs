//! `star backup`: copies the objects of a running cluster to one file.

use std::{
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
};

use clap::Args;
use serde_json::json;
use star::{Object, StarClient};

use super::ls::Pages;
use crate::{
    args::{ConnectArgs, GlobalArgs},
    atomic_file::{self, AtomicFile},
    backup_file::Writer,
    cluster_state, connection,
    error::{CliError, CliResult, Exit},
    fetch::{self, Fetcher},
    output,
    signals::Signals,
    value,
};

const EXAMPLES: &str = "\
Examples:
  star backup objects.bak                    back up all objects
  star backup photos.bak --prefix photos/    back up only the keys that start with photos/
  star backup - | gzip > objects.bak.gz      `-` is stdout
  star restore objects.bak                   restore them
The cluster keeps serving, so a backup is not a point-in-time snapshot: each object is copied at some moment of the run.
The backup contains every key that existed throughout the run. If that cannot be guaranteed, the command fails.
The file is replaced only when the backup is complete and synced to disk. Only you can read it.
If damaged objects make the backup fail, all their keys are listed.";

const BUFFER_BYTES: usize = 1 << 20;
/// The maximum number of reads of a key that is listed but not found.
const REREADS: usize = 16;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct BackupArgs {
    /// The file to write; `-` is stdout
    file: PathBuf,
    /// Only keys with this prefix
    #[arg(long, value_name = "TEXT", default_value = "")]
    prefix: String,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(crate) fn run(global: &GlobalArgs, args: &BackupArgs) -> CliResult {
    if args.file == Path::new("-") || atomic_file::is_stdout(&args.file) {
        if output::stdout_is_terminal() {
            let error = CliError::usage("cannot write a binary backup to a terminal");
            return Err(error.hint("name a file, or use a pipe: star backup - | gzip > FILE"));
        }
        // There is no file to remove, so signals keep their default action.
        let (totals, _) = connection::runtime()?.block_on(copy(global, args, io::stdout().lock(), "stdout"))?;
        output::note(totals.summary("stdout"));
        return Ok(Exit::Done);
    }
    let name = args.file.display().to_string();
    connection::runtime()?.block_on(async {
        if atomic_file::replaceable(&args.file).map_err(|error| unwritable(&name, &error))?.is_none() {
            // A FIFO can block for ever, so signals keep their default action.
            return to_file(global, args, &name).await;
        }
        let mut signals = Signals::new()?;
        tokio::select! {
            done = to_file(global, args, &name) => done,
            () = signals.next() => {
                output::note(format!("interrupted: {name} was not written"));
                Ok(Exit::Interrupted)
            }
        }
    })
}

async fn to_file(global: &GlobalArgs, args: &BackupArgs, name: &str) -> CliResult {
    let file = AtomicFile::create(&args.file).map_err(|error| unwritable(name, &error))?;
    let (totals, file) = copy(global, args, file, name).await?;
    file.finish().map_err(|error| unwritable(name, &error))?;
    if global.json {
        let Totals { objects, value_bytes } = totals;
        output::json_line(&json!({"status": "OK", "file": name, "objects": objects, "value_bytes": value_bytes}))?;
    } else {
        output::line(totals.summary(name))?;
    }
    Ok(Exit::Done)
}

/// The number of objects and value bytes in a backup.
#[derive(Default)]
struct Totals {
    objects: u64,
    value_bytes: u64,
}

impl Totals {
    fn summary(&self, name: &str) -> String {
        let Self { objects, value_bytes } = self;
        format!("{name} has {}, {} of values", output::objects(*objects), output::bytes(*value_bytes))
    }
}

async fn copy<W: Write>(global: &GlobalArgs, args: &BackupArgs, out: W, name: &str) -> Result<(Totals, W), CliError> {
    let client = connection::client(global, &args.connect).await?;
    // A list waits until every star has its first view.
    client.list(&args.prefix, None, 1).await?;
    let before = cluster_state::current(&client, args.connect.timeout).await?;
    let (mut pages, mut fetcher) = (Pages::new(&client, &args.prefix, usize::MAX), Fetcher::new(&client));
    let failed = |error: io::Error| unwritable(name, &error);
    let mut writer = Writer::new(BufWriter::with_capacity(BUFFER_BYTES, out)).map_err(failed)?;
    let (mut totals, mut damage) = (Totals::default(), None);
    let progress = value::waiting("reading", None);
    while let Some(page) = pages.next().await? {
        let page: Vec<&str> = page.iter().map(String::as_str).collect();
        let mut keys = page.as_slice();
        while let Some(first) = keys.first() {
            let found = match fetcher.get_leading(keys).await {
                // The backup has failed. Keep reading, to list every damaged key.
                Err(error) if fetch::is_damaged(&error) => {
                    progress.suspend(|| output::note(format!("damaged: {}", output::key_field(first))));
                    damage.get_or_insert_with(|| fetch::unreadable(first, error));
                    keys = &keys[1..];
                    continue;
                }
                found => found.map_err(|error| fetch::unreadable(first, error))?,
            };
            let (read, rest) = keys.split_at(found.len().min(keys.len()));
            keys = rest;
            for (key, object) in read.iter().zip(found) {
                let object = if object.is_some() { object } else { confirm_deleted(&client, key).await? };
                let Some(Object { value, version, encoding }) = object else { continue };
                writer.add(key, version, encoding, &value).map_err(failed)?;
                totals.objects += 1;
                totals.value_bytes += value.len() as u64;
            }
            progress.set_message(totals.summary(name));
        }
    }
    progress.finish_and_clear();
    if let Some(error) = damage {
        return Err(error);
    }
    let after = cluster_state::current(&client, args.connect.timeout).await?;
    if let Some(loss) = cluster_state::loss_between(&before, &after) {
        let error = CliError::new(format!("the backup may be incomplete: {loss} during the run"));
        return Err(error.hint("run the backup again, and keep your earlier backups"));
    }
    let out = writer.finish().and_then(|buffered| buffered.into_inner().map_err(io::IntoInnerError::into_error));
    Ok((totals, out.map_err(failed)?))
}

/// Builds a write error without an `io::Error` as its source, because a broken pipe would then exit with code 0.
fn unwritable(name: &str, error: &io::Error) -> CliError {
    CliError::new(format!("cannot write {name}: {error}"))
}

/// Checks that a listed key without an object was deleted. Returns its object if it was written again meanwhile.
async fn confirm_deleted(client: &StarClient, key: &str) -> Result<Option<Object>, CliError> {
    for _ in 0..REREADS {
        if client.list(key, None, 1).await?.keys.first().is_none_or(|first| first != key) {
            return Ok(None);
        }
        if let Some(object) = client.get(key).await.map_err(|error| fetch::unreadable(key, error))? {
            return Ok(Some(object));
        }
    }
    let error = CliError::new(format!("cannot back up {key:?}: the key is listed, but reads do not find it"));
    Err(error.hint("write or delete that key"))
}
