//! `star restore`: writes the objects of a backup to a running cluster.

use std::{
    fs::{self, File},
    io::{self, BufReader, IsTerminal, Read, Seek},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use clap::Args;
use indicatif::ProgressBar;
use serde_json::json;
use star::{CasOutcome, ClientError, StarClient};
use star_core::{Version, message::Condition, store::Encoding};
use tokio::task::JoinSet;

use crate::{
    args::{ConnectArgs, GlobalArgs},
    backup_file::{Head, Reader},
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
  star restore objects.bak --overwrite       also objects that others have changed since
  star restore objects.bak --damaged         only objects that answer DAMAGED; deleted keys stay deleted
The whole file is checked before anything is written; what comes from a pipe is kept in the directory for temporary files ($TMPDIR)
until then. Objects get versions above all in the backup. Objects that are not in the backup stay. After an interruption, run the command again: it
continues with what is missing. A damaged object is replaced if the backup has its version.
Exit code 1: some keys hold other objects, and were left as they are.";

/// So many batches are under way at a time.
const BATCHES: usize = 8;
/// They have at most so many bytes of values together, but for an object that is larger by itself.
const UNDER_WAY_BYTES: u64 = 16 << 20;
/// So many objects are looked up together, if they are short.
const BATCH_OBJECTS: usize = 64;
const BATCH_BYTES: u64 = 1 << 20;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RestoreArgs {
    /// The file that `star backup` wrote; `-` is stdin
    file: PathBuf,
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
    let (mut file, name) = open(&args.file)?;
    let highest = check(&file, &name)?;
    file.rewind().map_err(|error| unreadable(&name, &error))?;
    connection::runtime()?.block_on(async {
        let mut signals = Signals::new()?;
        let client = connection::client(global, &args.connect).await?;
        let generation = generation(&client, args, highest).await?;
        let mut restoring = Restoring {
            global,
            client: client.clone(),
            mode: Mode { overwrites: args.overwrite, only_damaged: args.damaged, generation },
            fetcher: Fetcher::new(&client),
            count: Count::default(),
            progress: value::progress(file.metadata().map_or(0, |found| found.len()), "restoring"),
            under_way: JoinSet::new(),
            under_way_bytes: 0,
        };
        tokio::select! {
            done = restoring.all(&file, &name) => done?,
            () = signals.next() => {
                restoring.progress.finish_and_clear();
                output::note(format!("ended early: {}. Run it again to go on", restoring.count.text()));
                return Ok(Exit::Interrupted);
            }
        }
        if args.damaged && !global.json {
            output::note("damaged objects that are not in the backup stay damaged: `star backup` lists them");
        }
        restoring.count.report(global)
    })
}

/// The backup as a file that can be read twice.
fn open(path: &Path) -> Result<(File, String), CliError> {
    if path == Path::new("-") {
        if io::stdin().is_terminal() {
            return Err(
                CliError::usage("a backup cannot be typed").hint("name a file, or send one: … | star restore -")
            );
        }
        return Ok((keep(io::stdin().lock(), "stdin")?, "stdin".to_owned()));
    }
    let name = path.display().to_string();
    let file = File::open(path).map_err(|error| unreadable(&name, &error))?;
    let found = file.metadata().map_err(|error| unreadable(&name, &error))?;
    if found.is_dir() {
        return Err(CliError::usage(format!("{name} is a directory, and a backup is a file")));
    }
    Ok((if found.is_file() { file } else { keep(file, &name)? }, name))
}

/// Copies what can be read only once to a file that goes away with this program.
fn keep(mut input: impl Read, name: &str) -> Result<File, CliError> {
    let path = std::env::temp_dir().join(format!("star-restore-{}", std::process::id()));
    let failed = |error: io::Error| {
        CliError::new(format!("cannot copy {name} to {}: {error}", path.display()))
            .hint("set TMPDIR to a directory with room for the backup, or name a file")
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

/// Chooses the generation of the restored versions. It also exceeds versions that the old cluster gave after the backup.
async fn generation(client: &StarClient, args: &RestoreArgs, highest: Version) -> Result<Option<u32>, CliError> {
    let generation = highest.after_loss().generation();
    if generation > Version::GENERATION_MAX {
        let error = CliError::new(format!("the backup has version {highest}, which is too high to continue from"));
        return Err(error.hint("restore another backup: Star gives no such versions"));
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
fn check(file: &File, name: &str) -> Result<Version, CliError> {
    let mut highest = Version(0);
    let progress = value::progress(file.metadata().map_or(0, |found| found.len()), "checking");
    let mut reader = Reader::begin(progress.wrap_read(BufReader::with_capacity(BATCH_BYTES as usize, file)), name)?;
    while let Some(head) = reader.next()? {
        highest = highest.max(head.version);
        reader.pass(&head)?;
    }
    progress.finish_and_clear();
    Ok(highest)
}

/// What came of the objects so far.
#[derive(Debug, Default)]
struct Count {
    restored: u64,
    unchanged: u64,
    /// Keys that hold other objects.
    others: u64,
}

impl Count {
    fn text(&self) -> String {
        let (restored, unchanged) = (output::count(self.restored), output::count(self.unchanged));
        format!("{restored} objects restored, {unchanged} were there already")
    }

    fn report(&self, global: &GlobalArgs) -> CliResult {
        let Self { restored, unchanged, others } = *self;
        let (status, exit) = if others == 0 { ("OK", Exit::Done) } else { ("CONFLICT", Exit::Error) };
        if global.json {
            let line = json!({"status": status, "restored": restored, "unchanged": unchanged, "others": others});
            output::json_line(&line)?;
        } else {
            output::line(self.text())?;
        }
        if others > 0 {
            let others = output::count(others);
            output::note(format!(
                "{others} keys hold other objects, which were left: --overwrite replaces them by the backup's"
            ));
        }
        Ok(exit)
    }
}

/// An object of the backup.
struct Wanted {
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
    Other(Version),
    /// An object whose value is unreadable at every server.
    Damaged(Version),
}

impl Found {
    fn of(object: Option<&star::Object>, wanted: &Wanted) -> Self {
        match object {
            None => Self::Nothing,
            Some(found) if found.encoding == wanted.encoding && found.value == wanted.value => {
                Self::Equal(found.version)
            }
            Some(found) => Self::Other(found.version),
        }
    }
}

enum Outcome {
    Restored,
    Unchanged,
    /// The key holds another object, of this version.
    Other(String, Version),
    /// The key holds a damaged object of this version, which is not the backup's.
    Damaged(String, Version),
}

/// What came of some objects, and the bytes of their values.
type Batch = (u64, Vec<Outcome>);

struct Restoring<'g> {
    global: &'g GlobalArgs,
    client: StarClient,
    fetcher: Fetcher,
    mode: Mode,
    count: Count,
    progress: ProgressBar,
    under_way: JoinSet<Result<Batch, CliError>>,
    under_way_bytes: u64,
}

impl Restoring<'_> {
    async fn all(&mut self, file: &File, name: &str) -> Result<(), CliError> {
        let input = BufReader::with_capacity(BATCH_BYTES as usize, file);
        let mut reader = Reader::begin(self.progress.wrap_read(input), name)?;
        let (mut batch, mut batch_bytes) = (Vec::new(), 0);
        while let Some(head) = reader.next()? {
            let value_bytes = u64::from(head.value_bytes);
            if batch.len() == BATCH_OBJECTS || batch_bytes + value_bytes > BATCH_BYTES {
                self.begin(std::mem::take(&mut batch), std::mem::take(&mut batch_bytes)).await?;
            }
            while self.under_way.len() >= BATCHES
                || !self.under_way.is_empty() && self.under_way_bytes + value_bytes > UNDER_WAY_BYTES
            {
                self.finish_one().await?;
            }
            let value = reader.value(&head)?;
            let Head { key, version, encoding, .. } = head;
            batch.push(Wanted { key, version, encoding, value });
            batch_bytes += value_bytes;
        }
        self.begin(batch, batch_bytes).await?;
        while !self.under_way.is_empty() {
            self.finish_one().await?;
        }
        self.progress.finish_and_clear();
        Ok(())
    }

    /// Compares a batch with the cluster, and starts its writes. Only one answer with the cluster's values is in memory at a time.
    async fn begin(&mut self, batch: Vec<Wanted>, bytes: u64) -> Result<(), CliError> {
        let keys: Vec<&str> = batch.iter().map(|wanted| wanted.key.as_str()).collect();
        let mut found = Vec::with_capacity(keys.len());
        while found.len() < keys.len() {
            let at = found.len();
            match self.fetcher.leading(&keys[at..]).await {
                Ok(objects) => {
                    found.extend(objects.iter().zip(&batch[at..]).map(|(one, wanted)| Found::of(one.as_ref(), wanted)));
                }
                Err(error) if is_damaged(&error) => found.push(Found::Unreadable),
                Err(error) => return Err(fetch::unreadable(keys[at], error)),
            }
        }
        let (client, mode) = (self.client.clone(), self.mode);
        self.under_way_bytes += bytes;
        self.under_way.spawn(async move { Ok((bytes, put_all(client, batch, found, mode).await?)) });
        Ok(())
    }

    async fn finish_one(&mut self) -> Result<(), CliError> {
        let Some(done) = self.under_way.join_next().await else { return Ok(()) };
        let (bytes, outcomes) = done.expect("a write does not panic, and nobody aborts it")?;
        self.under_way_bytes -= bytes;
        for outcome in outcomes {
            match outcome {
                Outcome::Restored => self.count.restored += 1,
                Outcome::Unchanged => self.count.unchanged += 1,
                Outcome::Other(key, version) => self.report_conflict(&key, version, "holds another object")?,
                Outcome::Damaged(key, version) => {
                    self.report_conflict(&key, version, "holds a damaged object that is not the backup's")?;
                }
            }
        }
        Ok(())
    }

    fn report_conflict(&mut self, key: &str, version: Version, reason: &str) -> io::Result<()> {
        self.count.others += 1;
        self.progress.suspend(|| {
            if self.global.json {
                return output::json_line(&json!({"status": "CONFLICT", "key": key, "version": version}));
            }
            output::note(format!("left as it is: {key:?} {reason}, version {version}"));
            Ok(())
        })
    }
}

async fn put_all(
    client: StarClient,
    batch: Vec<Wanted>,
    found: Vec<Found>,
    mode: Mode,
) -> Result<Vec<Outcome>, CliError> {
    let mut writes = JoinSet::new();
    let is_selected = |(_, found): &(Wanted, Found)| !mode.only_damaged || matches!(found, Found::Unreadable);
    for (wanted, found) in batch.into_iter().zip(found).filter(is_selected) {
        let client = client.clone();
        writes.spawn(async move {
            let written = put(&client, &wanted, found, mode).await;
            written.map_err(|error| CliError::from(error).context(format!("cannot restore {:?}", wanted.key)))
        });
    }
    let mut outcomes = Vec::with_capacity(writes.len());
    while let Some(done) = writes.join_next().await {
        outcomes.push(done.expect("a write does not panic, and nobody aborts it")?);
    }
    Ok(outcomes)
}

/// Writes an object by compare-and-set, unless its key holds it already, or holds another one that must stay.
async fn put(client: &StarClient, wanted: &Wanted, mut found: Found, mode: Mode) -> Result<Outcome, ClientError> {
    let Wanted { key, version, encoding, value } = wanted;
    loop {
        let expected = match found {
            // Another client has written or deleted the key meanwhile.
            Found::Nothing | Found::Equal(_) | Found::Other(_) if mode.only_damaged => return Ok(Outcome::Unchanged),
            Found::Equal(has) if has >= *version || mode.generation.is_none() => return Ok(Outcome::Unchanged),
            Found::Other(has) if !mode.overwrites => return Ok(Outcome::Other(key.clone(), has)),
            Found::Damaged(has) if has != *version && !mode.overwrites => {
                return Ok(Outcome::Damaged(key.clone(), has));
            }
            Found::Equal(has) | Found::Other(has) | Found::Damaged(has) => has,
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
            CasOutcome::Conflict(has) if mode.overwrites && !mode.only_damaged => Found::Other(has),
            CasOutcome::Conflict(has) => match client.get(key).await {
                Err(error) if is_damaged(&error) => Found::Damaged(has),
                object => Found::of(object?.as_ref(), wanted),
            },
        };
    }
}
