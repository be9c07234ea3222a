//! `star restore`: writes the objects of a backup, or of stopped servers' journals, to a running cluster.

mod descriptions;
mod journal;
mod object;
mod restorer;

use std::{
    fs::{self, File},
    io::{self, BufReader, IsTerminal, Read, Seek},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use clap::Args;
use indicatif::ProgressBar;
use serde_json::{Value, json};
use star::StarClient;
use star_core::{Version, object::OBJECTS_LEVEL};

use self::{
    object::{Mode, Source},
    restorer::Restorer,
};
use super::store::{merge::Journals, stored_object::StoredObject};
use crate::{
    args::{ConnectArgs, GlobalArgs},
    backup_file::{ObjectHeader, Reader, ValuePosition},
    cluster_state, connection,
    error::{CliError, CliResult, Exit},
    output, settings,
    signals::Signals,
    value,
};

const EXAMPLES: &str = "\
Examples:
  star restore objects.bak
  gunzip < objects.bak.gz | star restore -
  star restore objects.bak --overwrite       also replace objects that differ from the backup
  star restore objects.bak --damaged         only objects whose reads fail with DAMAGED; deleted keys stay deleted
  star restore old/journal/prod/a            the journal of a stopped server, with those of its write threads
  star restore saved/a saved/b               several journals of one cluster, merged
The whole file is verified before anything is written. Input from a pipe is first copied to a temporary file in $TMPDIR.
Restored objects get versions higher than any in the backup. Objects that are not in the backup are kept.
Attributes, modification times and expiry times are restored. Objects that have expired are not.
A damaged object is replaced if the backup has the same version of it.
After an interruption, run the command again to restore the rest.
Journals are not changed. All their readable objects are restored, and what is missing or may be stale is listed.
Exit code 1: some keys were skipped, or the journals show that writes may be missing.";

const BUFFER_BYTES: usize = 1 << 20;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RestoreArgs {
    /// The file that `star backup` wrote, or a journal directory; `-` is stdin
    file: PathBuf,
    /// Further journal directories of the same cluster
    #[arg(value_name = "DIR")]
    journals: Vec<PathBuf>,
    /// Replace objects that differ from those in the backup
    #[arg(long)]
    overwrite: bool,
    /// Restore only damaged objects. With --overwrite, also from an older version
    #[arg(long)]
    damaged: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(crate) fn run(global: &GlobalArgs, args: &RestoreArgs) -> CliResult {
    if args.file != Path::new("-") && args.file.is_dir() || !args.journals.is_empty() {
        return from_journals(global, args);
    }
    let (mut file, name) = open(&args.file)?;
    let highest = verify(&file, &name)?;
    file.rewind().map_err(|error| unreadable(&name, &error))?;
    let progress = value::progress(file.metadata().map_or(0, |found| found.len()), "restoring");
    let totals = restore(global, args, highest, progress, async |restorer| add_backup(restorer, &file, &name).await)?;
    totals.map_or(Ok(Exit::Interrupted), |totals| totals.report(global, json!({})))
}

async fn add_backup(restorer: &mut Restorer<'_>, file: &File, name: &str) -> Result<(), CliError> {
    let progress = restorer.progress.clone();
    let mut reader = Reader::new(progress.wrap_read(BufReader::with_capacity(BUFFER_BYTES, file)), name)?;
    while let Some(header) = reader.next()? {
        if restorer.mode.is_one_write(&header.info) {
            restorer.make_space(header.info.size).await?;
            if let Some(value) = reader.read_value(&header)? {
                restorer.add(header, value)?;
            }
        } else if let Some(position) = reader.skip_value(&header)? {
            let end = progress.position();
            restorer.stream(header, &ValueInFile { file, name, position, progress: &progress }).await?;
            progress.set_position(end);
        }
    }
    Ok(())
}

/// A value of a backup file that is read block by block.
struct ValueInFile<'a> {
    file: &'a File,
    name: &'a str,
    position: ValuePosition,
    progress: &'a ProgressBar,
}

impl Source for ValueInFile<'_> {
    fn read_at(&self, offset: u64) -> Result<Bytes, CliError> {
        self.progress.set_position(self.position.of(offset));
        self.position.read_at(self.file, offset).map_err(|error| unreadable(self.name, &error))
    }
}

impl Source for StoredObject<'_> {
    fn read_at(&self, offset: u64) -> Result<Bytes, CliError> {
        let piece =
            self.piece_at(offset).ok_or_else(|| CliError::new("its value is no longer readable in the journals"));
        Ok(piece?.into_owned().into())
    }
}

fn from_journals(global: &GlobalArgs, args: &RestoreArgs) -> CliResult {
    let directories = journal::directories(std::iter::once(&args.file).chain(&args.journals))?;
    let journals = Journals::open(&directories)?;
    let objects = journals.merge();
    let mut report = journal::Report::new(&directories, &journals, &objects.merged);
    // The operator can still interrupt a restore of stale objects.
    report.print_findings();
    let highest = objects.merged.objects.values().map(|found| found.version).max().unwrap_or_default();
    let totals = restore(global, args, highest, value::waiting("restoring", None), async |restorer| {
        for (key, object) in objects.iter() {
            let Some(object) = object.filter(StoredObject::is_complete) else {
                restorer.progress.suspend(|| report.add_unreadable(key));
                continue;
            };
            let header = ObjectHeader { key: key.as_str().to_owned(), info: object.info.clone() };
            if !restorer.mode.is_one_write(&header.info) {
                restorer.stream(header, &object).await?;
                continue;
            }
            restorer.make_space(header.info.size).await?;
            match object.read_all() {
                Some(value) => restorer.add(header, value.into())?,
                None => restorer.progress.suspend(|| report.add_unreadable(key)),
            }
        }
        Ok(())
    })?;
    let Some(totals) = totals else { return Ok(Exit::Interrupted) };
    let exit = totals.report(global, report.json())?;
    report.print_advice();
    Ok(if report.is_complete() { exit } else { Exit::Error })
}

/// Writes the objects that `add_all` supplies, whose versions are at most `highest`. Returns `None` after an interruption.
fn restore(
    global: &GlobalArgs,
    args: &RestoreArgs,
    highest: Version,
    progress: ProgressBar,
    add_all: impl AsyncFnOnce(&mut Restorer<'_>) -> Result<(), CliError>,
) -> Result<Option<Totals>, CliError> {
    connection::runtime()?.block_on(async {
        let mut signals = Signals::new()?;
        let client = connection::transfer_client(global, &args.connect).await?;
        let mut restorer = Restorer::new(global, &client, mode(global, args, &client, highest).await?, progress);
        let write_all = async {
            add_all(&mut restorer).await?;
            restorer.finish().await
        };
        tokio::select! {
            done = write_all => done?,
            () = signals.next() => {
                restorer.progress.finish_and_clear();
                output::note(format!("interrupted: {}. Run the command again to continue", restorer.totals.summary()));
                return Ok(None);
            }
        }
        if args.damaged && !global.json {
            output::note("damaged objects that are not in the backup stay damaged: `star backup` lists them");
        }
        Ok(Some(restorer.totals))
    })
}

/// Opens the backup as a seekable file, because it is read twice.
fn open(path: &Path) -> Result<(File, String), CliError> {
    if path == Path::new("-") {
        if io::stdin().is_terminal() {
            return Err(CliError::usage("cannot read a backup from a terminal")
                .hint("name a file, or use a pipe: … | star restore -"));
        }
        return Ok((spool(io::stdin().lock(), "stdin")?, "stdin".to_owned()));
    }
    let name = path.display().to_string();
    let file = File::open(path).map_err(|error| unreadable(&name, &error))?;
    let found = file.metadata().map_err(|error| unreadable(&name, &error))?;
    Ok((if found.is_file() { file } else { spool(file, &name)? }, name))
}

/// Copies a stream to an unlinked temporary file.
fn spool(mut input: impl Read, name: &str) -> Result<File, CliError> {
    let path = std::env::temp_dir().join(format!("star-restore-{}", std::process::id()));
    let failed = |error: io::Error| {
        CliError::new(format!("cannot copy {name} to {}: {error}", path.display()))
            .hint("set TMPDIR to a directory with enough free space")
    };
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path);
    let mut file = file.map_err(failed)?;
    fs::remove_file(&path).map_err(failed)?;
    io::copy(&mut input, &mut file).map_err(failed)?;
    file.rewind().map_err(failed)?;
    Ok(file)
}

fn unreadable(name: &str, error: &io::Error) -> CliError {
    CliError::new(format!("cannot read {name}: {error}"))
}

/// Chooses how objects are written. The generation of their versions also exceeds those that the old cluster assigned after the backup.
async fn mode(
    global: &GlobalArgs,
    args: &RestoreArgs,
    client: &StarClient,
    highest: Version,
) -> Result<Mode, CliError> {
    let generation = highest.after_loss().generation();
    if generation > Version::GENERATION_MAX {
        let error = CliError::new(format!("the backup has version {highest}, which is too high to continue from"));
        return Err(error.hint("restore another backup: Star never assigns such versions"));
    }
    let level = cluster_state::current(client, args.connect.timeout).await?.level();
    if level < 1 {
        output::note(
            "warning: some servers run an older release, so restored objects may get lower versions than they had. A stale \
             compare-and-set can then succeed. Upgrade all servers, and run the restore again",
        );
    }
    let value_bytes_max = match client.value_bytes_max() {
        Some(limit) => limit as u64,
        None => settings::load(global)?.limits.frame_bytes_max(),
    };
    Ok(Mode {
        overwrites: args.overwrite,
        only_damaged: args.damaged,
        generation: (level >= 1).then_some(generation),
        only_plain: level < OBJECTS_LEVEL,
        value_bytes_max,
    })
}

/// Verifies the file, and returns its highest version.
fn verify(file: &File, name: &str) -> Result<Version, CliError> {
    let mut highest = Version(0);
    let progress = value::progress(file.metadata().map_or(0, |found| found.len()), "checking");
    let mut reader = Reader::new(progress.wrap_read(BufReader::with_capacity(BUFFER_BYTES, file)), name)?;
    while let Some(header) = reader.next()? {
        highest = highest.max(header.info.version);
        reader.skip_value(&header)?;
    }
    progress.finish_and_clear();
    Ok(highest)
}

/// The number of objects with each outcome.
#[derive(Debug, Default)]
struct Totals {
    restored: u64,
    unchanged: u64,
    /// Keys that hold different objects, and were skipped.
    conflicts: u64,
    /// Objects whose expiry time has passed.
    expired: u64,
    /// Objects that older servers cannot store.
    unsupported: u64,
    /// Objects whose modification time older servers cannot store.
    without_time: u64,
}

impl Totals {
    fn summary(&self) -> String {
        let restored = output::objects(self.restored);
        let unchanged = output::count(self.unchanged);
        let expired =
            if self.expired > 0 { format!(", {} expired", output::count(self.expired)) } else { String::new() };
        format!("{restored} restored, {unchanged} unchanged{expired}")
    }

    /// Prints the totals. The fields of `details` extend or replace those of the JSON line.
    fn report(&self, global: &GlobalArgs, details: Value) -> CliResult {
        let Self { restored, unchanged, conflicts, expired, unsupported, without_time } = *self;
        let (status, exit) = match (conflicts, unsupported) {
            (0, 0) => ("OK", Exit::Done),
            (_, 0) => ("CONFLICT", Exit::Error),
            _ => ("INCOMPLETE", Exit::Error),
        };
        if global.json {
            let mut line = json!({
                "status": status,
                "restored": restored,
                "unchanged": unchanged,
                "others": conflicts,
                "expired": expired,
                "unsupported": unsupported,
            });
            if let (Value::Object(line), Value::Object(details)) = (&mut line, details) {
                line.extend(details);
            }
            output::json_line(&line)?;
        } else {
            output::line(self.summary())?;
        }
        if conflicts > 0 {
            output::note(if conflicts == 1 {
                "1 key was skipped because it holds a different object; use --overwrite to replace it".to_owned()
            } else {
                let conflicts = output::count(conflicts);
                format!(
                    "{conflicts} keys were skipped because they hold different objects; use --overwrite to replace them"
                )
            });
        }
        if without_time > 0 {
            let objects = output::objects(without_time);
            output::note(format!("warning: servers before 0.1.2 store no modification times. This affects {objects}"));
        }
        if unsupported > 0 {
            let objects = output::objects(unsupported);
            output::note(format!(
                "skipped {objects} that older servers cannot store. Upgrade them, and run the restore again"
            ));
        }
        Ok(exit)
    }
}
