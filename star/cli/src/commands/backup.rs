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
    backup_file::Writer,
    cluster_state, connection,
    error::{CliError, CliResult, Exit},
    fetch::{self, Fetcher},
    output,
    part_file::{self, PartFile},
    signals::Signals,
    value,
};

const EXAMPLES: &str = "\
Examples:
  star backup objects.bak                    all objects
  star backup photos.bak --prefix photos/    a part of them
  star backup - | gzip > objects.bak.gz      `-` is stdout
  star restore objects.bak                   writes them back
The cluster serves meanwhile. So the file has each object as it was at some moment of the run, not all of them as they were at
one moment. The file gets its name when it is whole and on disk, and only you may read it.
It holds every key that existed throughout the run. Otherwise the command fails, and an earlier file stays as it was.
A run that fails because of damaged objects lists all their keys.";

const BUFFER_BYTES: usize = 1 << 20;
/// How often a key is read again that stays listed although it has no object.
const REREADS: usize = 16;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct BackupArgs {
    /// The file to write; `-` is stdout
    file: PathBuf,
    /// Only keys that begin with this
    #[arg(long, value_name = "TEXT", default_value = "")]
    prefix: String,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(crate) fn run(global: &GlobalArgs, args: &BackupArgs) -> CliResult {
    if args.file == Path::new("-") || part_file::is_stdout(&args.file) {
        if output::stdout_is_terminal() {
            let error = CliError::usage("a backup is no text for a terminal");
            return Err(error.hint("name a file, or send it on: star backup - | gzip > FILE"));
        }
        // There is no file to remove, so signals may end the program by themselves.
        let (copied, _) = connection::runtime()?.block_on(copy(global, args, io::stdout().lock(), "stdout"))?;
        output::note(copied.text("stdout"));
        return Ok(Exit::Done);
    }
    let name = args.file.display().to_string();
    connection::runtime()?.block_on(async {
        if part_file::replaceable(&args.file).map_err(|error| unwritable(&name, &error))?.is_none() {
            // A FIFO can block for ever, so signals keep their default action.
            return to_file(global, args, &name).await;
        }
        let mut signals = Signals::new()?;
        tokio::select! {
            done = to_file(global, args, &name) => done,
            () = signals.next() => {
                output::note(format!("ended early: {name} was not written"));
                Ok(Exit::Interrupted)
            }
        }
    })
}

async fn to_file(global: &GlobalArgs, args: &BackupArgs, name: &str) -> CliResult {
    let file = PartFile::create(&args.file).map_err(|error| unwritable(name, &error))?;
    let (copied, file) = copy(global, args, file, name).await?;
    file.finish().map_err(|error| unwritable(name, &error))?;
    if global.json {
        let Copied { objects, value_bytes } = copied;
        output::json_line(&json!({"status": "OK", "file": name, "objects": objects, "value_bytes": value_bytes}))?;
    } else {
        output::line(copied.text(name))?;
    }
    Ok(Exit::Done)
}

/// How much is in a backup.
#[derive(Default)]
struct Copied {
    objects: u64,
    value_bytes: u64,
}

impl Copied {
    fn text(&self, name: &str) -> String {
        let Self { objects, value_bytes } = self;
        format!("{name} has {} objects, {} of values", output::count(*objects), output::bytes(*value_bytes))
    }
}

async fn copy<W: Write>(global: &GlobalArgs, args: &BackupArgs, out: W, name: &str) -> Result<(Copied, W), CliError> {
    let client = connection::client(global, &args.connect).await?;
    // A list waits until every star has its first view.
    client.list(&args.prefix, None, 1).await?;
    let before = cluster_state::current(&client, args.connect.timeout).await?;
    let (mut pages, mut fetcher) = (Pages::new(&client, &args.prefix, usize::MAX), Fetcher::new(&client));
    let failed = |error: io::Error| unwritable(name, &error);
    let mut writer = Writer::begin(BufWriter::with_capacity(BUFFER_BYTES, out)).map_err(failed)?;
    let (mut copied, mut damage) = (Copied::default(), None);
    let progress = value::waiting("reading", None);
    while let Some(page) = pages.next().await? {
        let page: Vec<&str> = page.iter().map(String::as_str).collect();
        let mut keys = page.as_slice();
        while let Some(first) = keys.first() {
            let found = match fetcher.leading(keys).await {
                // The backup has failed. It reads on, to name every damaged key.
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
                copied.objects += 1;
                copied.value_bytes += value.len() as u64;
            }
            progress.set_message(copied.text(name));
        }
    }
    progress.finish_and_clear();
    if let Some(error) = damage {
        return Err(error);
    }
    let after = cluster_state::current(&client, args.connect.timeout).await?;
    if let Some(loss) = cluster_state::loss_between(&before, &after) {
        let error = CliError::new(format!("the backup may lack objects, because {loss} during the run"));
        return Err(error.hint("keep your earlier backups, check `star status`, and run the backup again"));
    }
    let out = writer.finish().and_then(|buffered| buffered.into_inner().map_err(io::IntoInnerError::into_error));
    Ok((copied, out.map_err(failed)?))
}

/// In words alone: a closed pipe must not count as the end that somebody wanted.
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
    let error = CliError::new(format!("the backup would lack {key:?}: the key is listed, but reads find no object"));
    Err(error.hint("check `star status` for damage, then write or delete that key"))
}
