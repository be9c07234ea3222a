//! `star restore`: writes the objects of a backup, or of stopped servers' journals, to a running cluster.

mod journal;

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
use star::{CasOutcome, ClientError, StarClient};
use star_core::{Version, message::Condition, store::Encoding};
use tokio::task::JoinSet;

use super::store::merge::Journals;
use crate::{
    args::{ConnectArgs, GlobalArgs},
    backup_file::{ObjectHeader, Reader},
    cluster_state, connection,
    error::{CliError, CliResult, Exit},
    fetch::{self, Fetcher, is_damaged},
    output,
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
A damaged object is replaced if the backup has the same version of it.
After an interruption, run the command again to restore the rest.
Journals are not changed. All their readable objects are restored, and what is missing or may be stale is listed.
Exit code 1: some keys hold different objects and were skipped, or the journals show that writes may be missing.";

/// The maximum number of batches in flight.
const IN_FLIGHT_BATCHES: usize = 8;
/// The maximum number of value bytes in flight. A single larger object may exceed it.
const IN_FLIGHT_BYTES: u64 = 16 << 20;
/// The maximum number of objects in a batch.
const BATCH_OBJECTS: usize = 64;
const BATCH_BYTES: u64 = 1 << 20;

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
    let totals = restore(global, args, highest, progress, async |restorer| restorer.add_backup(&file, &name).await)?;
    totals.map_or(Ok(Exit::Interrupted), |totals| totals.report(global, json!({})))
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
        for (key, found) in &objects.merged.objects {
            let Some(value) = objects.value(key, *found) else {
                restorer.progress.suspend(|| report.add_unreadable(key));
                continue;
            };
            let (key, value) = (key.as_str().to_owned(), Bytes::from(value.into_owned()));
            restorer.make_space(value.len() as u64).await?;
            restorer.add(BackupObject {
                key,
                version: found.version,
                encoding: found.encoding.plain().unwrap_or_default(),
                value,
            });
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
        let client = connection::client(global, &args.connect).await?;
        let generation = generation(&client, args, highest).await?;
        let mut restorer = Restorer {
            global,
            client: client.clone(),
            mode: Mode { overwrites: args.overwrite, only_damaged: args.damaged, generation },
            fetcher: Fetcher::new(&client),
            totals: Totals::default(),
            progress,
            batch: Vec::new(),
            batch_bytes: 0,
            in_flight: JoinSet::new(),
            in_flight_bytes: 0,
        };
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

/// Chooses the generation of the restored versions. It also exceeds versions that the old cluster assigned after the backup.
async fn generation(client: &StarClient, args: &RestoreArgs, highest: Version) -> Result<Option<u32>, CliError> {
    let generation = highest.after_loss().generation();
    if generation > Version::GENERATION_MAX {
        let error = CliError::new(format!("the backup has version {highest}, which is too high to continue from"));
        return Err(error.hint("restore another backup: Star never assigns such versions"));
    }
    if cluster_state::current(client, args.connect.timeout).await?.level() >= 1 {
        return Ok(Some(generation));
    }
    output::note(
        "warning: some servers run an older release, so restored objects may get lower versions than they had. A stale \
         compare-and-set can then succeed. Upgrade all servers, and run the restore again",
    );
    Ok(None)
}

/// Verifies the file, and returns its highest version.
fn verify(file: &File, name: &str) -> Result<Version, CliError> {
    let mut highest = Version(0);
    let progress = value::progress(file.metadata().map_or(0, |found| found.len()), "checking");
    let mut reader = Reader::new(progress.wrap_read(BufReader::with_capacity(BATCH_BYTES as usize, file)), name)?;
    while let Some(header) = reader.next()? {
        highest = highest.max(header.version);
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
}

impl Totals {
    fn summary(&self) -> String {
        let (restored, unchanged) = (output::objects(self.restored), output::count(self.unchanged));
        format!("{restored} restored, {unchanged} unchanged")
    }

    /// Prints the totals. The fields of `details` extend or replace those of the JSON line.
    fn report(&self, global: &GlobalArgs, details: Value) -> CliResult {
        let Self { restored, unchanged, conflicts } = *self;
        let (status, exit) = if conflicts == 0 { ("OK", Exit::Done) } else { ("CONFLICT", Exit::Error) };
        if global.json {
            let mut line = json!({"status": status, "restored": restored, "unchanged": unchanged, "others": conflicts});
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
        Ok(exit)
    }
}

/// An object of the backup.
struct BackupObject {
    key: String,
    version: Version,
    encoding: Encoding,
    value: Bytes,
}

/// How objects are written.
#[derive(Clone, Copy)]
struct Mode {
    overwrites: bool,
    only_damaged: bool,
    /// The generation of the new versions; `None` if some server cannot restore versions.
    generation: Option<u32>,
}

/// What a key holds in the cluster, compared with the backup.
#[derive(Clone, Copy)]
enum Found {
    Nothing,
    /// A damaged object whose version is not known yet.
    Unreadable,
    Equal(Version),
    Different(Version),
    /// An object whose value is unreadable at every server.
    Damaged(Version),
}

impl Found {
    fn of(object: Option<&star::Object>, wanted: &BackupObject) -> Self {
        match object {
            None => Self::Nothing,
            Some(found) if found.encoding == wanted.encoding && found.value == wanted.value => {
                Self::Equal(found.version)
            }
            Some(found) => Self::Different(found.version),
        }
    }
}

enum Outcome {
    Restored,
    Unchanged,
    /// The key holds a different object, of this version.
    Different(String, Version),
    /// The key holds a damaged object of this version, which is not the backup's.
    Damaged(String, Version),
}

/// The value bytes of a batch, and the outcome of each of its objects.
type BatchResult = (u64, Vec<Outcome>);

struct Restorer<'g> {
    global: &'g GlobalArgs,
    client: StarClient,
    fetcher: Fetcher,
    mode: Mode,
    totals: Totals,
    progress: ProgressBar,
    /// The objects of the next batch, and their value bytes.
    batch: Vec<BackupObject>,
    batch_bytes: u64,
    in_flight: JoinSet<Result<BatchResult, CliError>>,
    in_flight_bytes: u64,
}

impl Restorer<'_> {
    async fn add_backup(&mut self, file: &File, name: &str) -> Result<(), CliError> {
        let input = BufReader::with_capacity(BATCH_BYTES as usize, file);
        let mut reader = Reader::new(self.progress.wrap_read(input), name)?;
        while let Some(header) = reader.next()? {
            self.make_space(header.value_bytes.into()).await?;
            let value = reader.read_value(&header)?;
            let ObjectHeader { key, version, encoding, .. } = header;
            self.add(BackupObject { key, version, encoding, value });
        }
        Ok(())
    }

    /// Waits until a value of this size fits the limits of the next batch and of the writes in flight.
    async fn make_space(&mut self, value_bytes: u64) -> Result<(), CliError> {
        if self.batch.len() == BATCH_OBJECTS || self.batch_bytes + value_bytes > BATCH_BYTES {
            self.start_batch().await?;
        }
        while self.in_flight.len() >= IN_FLIGHT_BATCHES
            || !self.in_flight.is_empty() && self.in_flight_bytes + value_bytes > IN_FLIGHT_BYTES
        {
            self.finish_batch().await?;
        }
        Ok(())
    }

    fn add(&mut self, object: BackupObject) {
        self.batch_bytes += object.value.len() as u64;
        self.batch.push(object);
    }

    /// Writes the last batch, and waits for all writes.
    async fn finish(&mut self) -> Result<(), CliError> {
        self.start_batch().await?;
        while !self.in_flight.is_empty() {
            self.finish_batch().await?;
        }
        self.progress.finish_and_clear();
        Ok(())
    }

    /// Compares a batch with the cluster, and starts its writes. Only one answer with the cluster's values is in memory at a time.
    async fn start_batch(&mut self) -> Result<(), CliError> {
        let (batch, bytes) = (std::mem::take(&mut self.batch), std::mem::take(&mut self.batch_bytes));
        let keys: Vec<&str> = batch.iter().map(|wanted| wanted.key.as_str()).collect();
        let mut found = Vec::with_capacity(keys.len());
        while found.len() < keys.len() {
            let at = found.len();
            match self.fetcher.get_leading(&keys[at..]).await {
                Ok(objects) => {
                    found.extend(objects.iter().zip(&batch[at..]).map(|(one, wanted)| Found::of(one.as_ref(), wanted)));
                }
                Err(error) if is_damaged(&error) => found.push(Found::Unreadable),
                Err(error) => return Err(fetch::unreadable(keys[at], error)),
            }
        }
        let (client, mode) = (self.client.clone(), self.mode);
        self.in_flight_bytes += bytes;
        self.in_flight.spawn(async move { Ok((bytes, put_all(client, batch, found, mode).await?)) });
        Ok(())
    }

    async fn finish_batch(&mut self) -> Result<(), CliError> {
        let Some(done) = self.in_flight.join_next().await else { return Ok(()) };
        let (bytes, outcomes) = done.expect("write tasks neither panic nor are aborted")?;
        self.in_flight_bytes -= bytes;
        for outcome in outcomes {
            match outcome {
                Outcome::Restored => self.totals.restored += 1,
                Outcome::Unchanged => self.totals.unchanged += 1,
                Outcome::Different(key, version) => self.report_conflict(&key, version, "holds a different object")?,
                Outcome::Damaged(key, version) => {
                    self.report_conflict(&key, version, "holds a damaged object that differs from the backup")?;
                }
            }
        }
        Ok(())
    }

    fn report_conflict(&mut self, key: &str, version: Version, reason: &str) -> io::Result<()> {
        self.totals.conflicts += 1;
        self.progress.suspend(|| {
            if self.global.json {
                return output::json_line(&json!({"status": "CONFLICT", "key": key, "version": version}));
            }
            output::note(format!("skipped: {key:?} {reason}, version {version}"));
            Ok(())
        })
    }
}

async fn put_all(
    client: StarClient,
    batch: Vec<BackupObject>,
    found: Vec<Found>,
    mode: Mode,
) -> Result<Vec<Outcome>, CliError> {
    let mut writes = JoinSet::new();
    let is_selected = |(_, found): &(BackupObject, Found)| !mode.only_damaged || matches!(found, Found::Unreadable);
    for (wanted, found) in batch.into_iter().zip(found).filter(is_selected) {
        let client = client.clone();
        writes.spawn(async move {
            let written = put(&client, &wanted, found, mode).await;
            written.map_err(|error| CliError::from(error).context(format!("cannot restore {:?}", wanted.key)))
        });
    }
    let mut outcomes = Vec::with_capacity(writes.len());
    while let Some(done) = writes.join_next().await {
        outcomes.push(done.expect("write tasks neither panic nor are aborted")?);
    }
    Ok(outcomes)
}

/// Writes an object by compare-and-set, unless its key holds it already, or holds another one that must stay.
async fn put(client: &StarClient, wanted: &BackupObject, mut found: Found, mode: Mode) -> Result<Outcome, ClientError> {
    let BackupObject { key, version, encoding, value } = wanted;
    loop {
        let expected = match found {
            // Another client has written or deleted the key meanwhile.
            Found::Nothing | Found::Equal(_) | Found::Different(_) if mode.only_damaged => {
                return Ok(Outcome::Unchanged);
            }
            Found::Equal(has) if has >= *version || mode.generation.is_none() => return Ok(Outcome::Unchanged),
            Found::Different(has) if !mode.overwrites => return Ok(Outcome::Different(key.clone(), has)),
            Found::Damaged(has) if has != *version && !mode.overwrites => {
                return Ok(Outcome::Damaged(key.clone(), has));
            }
            Found::Equal(has) | Found::Different(has) | Found::Damaged(has) => has,
            Found::Nothing => Version(0),
            // No object has this version, so the conflict returns the real one.
            Found::Unreadable => Version(u64::MAX),
        };
        let condition = match mode.generation {
            Some(generation) => Condition::Restore { expected, generation },
            None => Condition::IfVersion(expected),
        };
        found = match client.write(key, value.clone(), *encoding, condition).await? {
            CasOutcome::Written(_) => return Ok(Outcome::Restored),
            CasOutcome::Conflict(Version(0)) => Found::Nothing,
            CasOutcome::Conflict(has) if mode.overwrites && !mode.only_damaged => Found::Different(has),
            CasOutcome::Conflict(has) => match client.get(key).await {
                Err(error) if is_damaged(&error) => Found::Damaged(has),
                object => Found::of(object?.as_ref(), wanted),
            },
        };
    }
}
