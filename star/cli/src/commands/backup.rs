//! `star backup`: copies the objects of a running cluster to one file.

mod copier;
mod listing;
mod sink;

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
};

use clap::Args;
use serde_json::json;
use star_core::{
    ErrorCode,
    object::{OBJECTS_LEVEL, SYSTEM_PREFIX},
};

use self::{copier::Copier, listing::Listing, sink::Sink};
use crate::{
    args::{ConnectArgs, GlobalArgs},
    atomic_file::{self, AtomicFile},
    cluster_state, connection,
    error::{CliError, CliResult, Exit},
    output,
    signals::Signals,
};

const EXAMPLES: &str = "\
Examples:
  star backup objects.bak                    back up all objects
  star backup photos.bak --prefix photos/    back up only the keys that start with photos/
  star backup - | gzip > objects.bak.gz      `-` is stdout
  star restore objects.bak                   restore them
The cluster keeps serving, so a backup is not a point-in-time snapshot: each object is copied at some moment of the run.
Objects keep their content type, metadata, modification time and expiry time.
The backup contains every key that existed throughout the run. If that cannot be guaranteed, the command fails.
The file is replaced only when the backup is complete and synced to disk. Only you can read it.
If damaged objects make the backup fail, all their keys are listed.";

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
        let (totals, _) = connection::runtime()?.block_on(copy(global, args, io::stdout(), "stdout"))?;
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

async fn copy<W>(global: &GlobalArgs, args: &BackupArgs, out: W, name: &str) -> Result<(Totals, W), CliError>
where
    W: Write + Send + 'static,
{
    let client = connection::transfer_client(global, &args.connect).await?;
    // A list waits until every star has its first view.
    client.list(&args.prefix, None, 1).await?;
    let before = cluster_state::current(&client, args.connect.timeout).await?;
    let mut listing = Listing::new(&client, &args.prefix);
    let mut copier = Copier::new(&client, Sink::new(out, name)?);
    while let Some(page) = listing.next().await? {
        copier.copy_page(&page).await?;
    }
    if !listing.lacks_descriptions() {
        let mut records = Listing::new(&client, &format!("{SYSTEM_PREFIX}{}", args.prefix));
        // A backup has what its key may read.
        let or_end =
            |error: star::ClientError| if error.has_code(ErrorCode::Forbidden) { Ok(None) } else { Err(error) };
        while let Some(page) = records.next().await.or_else(or_end)? {
            copier.copy_page(&page).await?;
        }
    }
    let (totals, sink) = copier.finish()?;
    let after = cluster_state::current(&client, args.connect.timeout).await?;
    // Objects may have had attributes since then.
    let upgrade = (listing.lacks_descriptions() && after.level() >= OBJECTS_LEVEL)
        .then(|| "the last server was upgraded".to_owned());
    if let Some(loss) = cluster_state::loss_between(&before, &after).or(upgrade) {
        let error = CliError::new(format!("the backup may be incomplete: {loss} during the run"));
        return Err(error.hint("run the backup again, and keep your earlier backups"));
    }
    Ok((totals, sink.finish().await?))
}

/// Builds a write error without an `io::Error` as its source, because a broken pipe would then exit with code 0.
fn unwritable(name: &str, error: &io::Error) -> CliError {
    CliError::new(format!("cannot write {name}: {error}"))
}
