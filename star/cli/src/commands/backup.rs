//! `star backup`: copies the objects of a running cluster to one file. `repo/backup.rs` has the form with `--repo`.

use std::{
    fs::File,
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use serde_json::json;
use star_backup::{
    Flaw,
    backup::{self, Event, Options, Summary},
    file::{Item, Reader},
};
use star_core::config::units::parse_duration;
use star_s3::restore::{classify, is_match, is_selected};

use super::repo::{self, place::PlaceArgs};
use crate::{
    args::{ConnectArgs, GlobalArgs},
    atomic_file::{self, AtomicFile},
    backup_report::{FlawList, explain, key_or_record},
    connection,
    error::{CliError, CliResult, Exit},
    output,
    signals::Signals,
    syncing_file::SyncingFile,
    value,
};

const EXAMPLES: &str = "\
Examples:
  star backup objects.bak                    back up all objects
  star backup photos.bak --bucket photos     back up one S3 bucket, with its settings and versions
  star backup logs.bak --prefix logs/        back up only the keys that start with logs/
  star backup - | gzip > objects.bak.gz      `-` is stdout
  star restore objects.bak                   restore them
  star backup --repo /mnt/backups            add a run to a repository of `star repo init`
The cluster keeps serving, so a backup is not a point-in-time snapshot: each object is copied at some moment of the run.
Objects keep their content type, metadata, modification time and expiry time. Only you can read the file.
A complete backup has every key that existed throughout the run. It replaces the file once it is synced to disk.
Exit code 1: the backup failed, or is incomplete. An incomplete one has all intact objects, and lists the others.
It replaces no file: if the name is taken, it is saved as FILE.incomplete-1, or with the next free number.
A backup without objects does not replace one that has objects. Nor does one whose key may not read S3 buckets replace one that has them.
A repository is encrypted, and each run stores only what has changed. After an interruption, run the command again to resume.
A run of all keys also has the cluster's settings and client keys. Exit code 1 also means that those could not be read.";

const WIDER_KEY: &str = "use an admin key, or one that may read everything";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct BackupArgs {
    /// The file to write; `-` is stdout. Omit it for a repository
    #[arg(conflicts_with_all = PlaceArgs::IDS, conflicts_with = "wait")]
    file: Option<PathBuf>,
    #[command(flatten)]
    pub(super) selection: SelectionArgs,
    #[command(flatten)]
    pub(super) connect: ConnectArgs,
    #[command(flatten)]
    pub(super) place: PlaceArgs,
    /// How long to wait for a stalled cluster
    #[arg(long, value_name = "TIME", default_value = "15m", value_parser = parse_duration, help_heading = "Repository options")]
    pub(super) wait: Duration,
}

/// The flags that select the keys of a backup or a restore.
#[derive(Debug, Args)]
pub(super) struct SelectionArgs {
    /// Only keys with this prefix, with their S3 versions and the settings of their bucket
    #[arg(long, value_name = "TEXT", default_value = "")]
    prefix: String,
    /// Only this S3 bucket, like --prefix NAME/
    #[arg(long, value_name = "NAME", conflicts_with = "prefix", value_parser = bucket_name)]
    pub(super) bucket: Option<String>,
}

impl SelectionArgs {
    pub(super) fn prefix(&self) -> String {
        self.bucket.as_ref().map_or_else(|| self.prefix.clone(), |bucket| format!("{bucket}/"))
    }
}

fn bucket_name(name: &str) -> Result<String, star_s3::S3Error> {
    star_s3::check_bucket_name(name).map(|()| name.to_owned())
}

pub(crate) fn run(global: &GlobalArgs, args: &BackupArgs) -> CliResult {
    let Some(path) = args.file.as_deref() else {
        if args.place.is_given() {
            return repo::backup::run(global, args);
        }
        return Err(CliError::usage("the backup needs a file or a repository")
            .hint("run `star backup FILE` or `star backup --repo PLACE`"));
    };
    repo::place::refuse_as_file("backup", path)?;
    if path == Path::new("-") || atomic_file::is_stdout(path) {
        if output::stdout_is_terminal() {
            let error = CliError::usage("cannot write a binary backup to a terminal");
            return Err(error.hint("name a file, or use a pipe: star backup - | gzip > FILE"));
        }
        // There is no file to remove, so signals keep their default action.
        let (report, _) = connection::runtime()?.block_on(copy(global, args, SyncingFile::stdout()?, "stdout"))?;
        output::note(describe(report.summary, "stdout"));
        return Ok(report.exit("stdout"));
    }
    let name = path.display().to_string();
    connection::runtime()?.block_on(async {
        if atomic_file::replaceable(path).map_err(|error| unwritable(&name, &error))?.is_none() {
            // A FIFO can block for ever, so signals keep their default action.
            return to_file(global, args, path, &name).await;
        }
        let mut signals = Signals::new()?;
        tokio::select! {
            done = to_file(global, args, path, &name) => done,
            () = signals.next() => {
                output::note(format!("interrupted: {name} was not written"));
                Ok(Exit::Interrupted)
            }
        }
    })
}

async fn to_file(global: &GlobalArgs, args: &BackupArgs, path: &Path, name: &str) -> CliResult {
    let failed = |error| unwritable(name, &error);
    let (report, file) = copy(global, args, AtomicFile::create(path).map_err(failed)?, name).await?;
    let prefix = args.selection.prefix();
    if matches_nothing(report.summary) && file.is_regular() && may_have_objects(path, name, &prefix) {
        let error = CliError::new(format!("{name} is unchanged, because the new backup would have no objects"));
        return Err(error.hint(
            "check the cluster and the prefix. To save an empty backup, remove the file or choose another name",
        ));
    }
    if report.summary.lacks_records && file.is_regular() && has_buckets(path, name) {
        let error = CliError::new(format!(
            "{name} is unchanged, because it has S3 buckets, and the new backup would have none"
        ));
        return Err(error.hint("use an admin key, or choose another name"));
    }
    let mut saved = name.to_owned();
    if report.summary.is_complete() {
        file.finish().map_err(failed)?;
    } else if let Some(other) = file.finish_without_replacing("incomplete").map_err(failed)? {
        saved = other.display().to_string();
        output::note(format!("{name} is unchanged, because an incomplete backup replaces no file"));
    }
    // A closed stdout must not hide that the backup is incomplete.
    let printed = report.print(global, &saved);
    match report.exit(&saved) {
        Exit::Done => Ok(printed.map(|()| Exit::Done)?),
        exit => Ok(exit),
    }
}

async fn copy<W>(global: &GlobalArgs, args: &BackupArgs, out: W, name: &str) -> Result<(Report, W), CliError>
where
    W: Write + Send + 'static,
{
    let client = connection::transfer_client(global, &args.connect).await?;
    let options = Options { prefix: args.selection.prefix(), timeout: args.connect.timeout };
    let progress = value::waiting("reading");
    let mut flaws = FlawList::default();
    let mut on_event = |event: Event<'_>| match event {
        Event::Progress(summary) => progress.set_message(describe(summary, name)),
        Event::Flaw(flaw) => {
            progress.suspend(|| print_flaw(flaw));
            flaws.add(flaw);
        }
    };
    let written = backup::write(&client, &options, out, name, &mut on_event).await;
    progress.finish_and_clear();
    let (summary, out) = written.map_err(explain)?;
    if summary.lacks_records {
        if args.selection.bucket.is_some() {
            return Err(CliError::new("the client key may not read the bucket's settings and versions").hint(WIDER_KEY));
        }
        warn_of_missing_buckets();
    }
    if let Some(bucket) = args.selection.bucket.as_ref().filter(|_| matches_nothing(summary)) {
        let error = CliError::new(format!("there is no bucket {bucket:?}"));
        return Err(error.hint("check the name, and that the client key may read the bucket"));
    }
    if matches_nothing(summary) && !options.prefix.is_empty() {
        output::note(format!("warning: no key starts with {:?}", options.prefix));
    }
    Ok((Report { summary, flaws }, out))
}

pub(super) fn warn_of_missing_buckets() {
    output::note(format!(
        "warning: the backup has no S3 buckets or versions, because the client key may not read them: {WIDER_KEY}"
    ));
}

fn matches_nothing(summary: Summary) -> bool {
    !summary.has_matches && summary.is_complete()
}

/// Returns whether a file is a backup with the settings or the versions of an S3 bucket.
fn has_buckets(path: &Path, name: &str) -> bool {
    let Ok(file) = File::open(path) else { return false };
    let Ok(mut reader) = Reader::new(&file, name) else { return false };
    while let Ok(Some(item)) = reader.next_item() {
        if matches!(item, Item::Object(record) if classify(&record.header.key).bucket.is_some()) {
            return true;
        }
    }
    false
}

/// Returns `false` if a file is missing or empty, or is an intact backup of nothing but the settings of the bucket of `prefix`.
fn may_have_objects(path: &Path, name: &str, prefix: &str) -> bool {
    let file = match File::open(path) {
        Ok(file) if file.metadata().is_ok_and(|found| found.len() == 0) => return false,
        Ok(file) => file,
        Err(error) => return error.kind() != io::ErrorKind::NotFound,
    };
    let Ok(mut reader) = Reader::new(&file, name) else { return true };
    let is_only_settings = |key: &str| is_selected(key, prefix) && !is_match(key, prefix);
    let mut item = reader.next_item();
    if matches!(&item, Ok(Some(Item::Object(record))) if is_only_settings(&record.header.key)) {
        item = reader.next_item();
    }
    !matches!(item, Ok(None))
}

pub(super) fn print_flaw(flaw: &Flaw) {
    output::note(match flaw {
        Flaw::Omitted { key, reason } if let Some(rest) = reason.strip_prefix(Flaw::DAMAGED) => {
            format!("damaged: {}{}", key_or_record(key), output::printable(rest))
        }
        _ => output::printable(&flaw.to_string()),
    });
}

fn describe(summary: Summary, name: &str) -> String {
    format!("{name} has {}, {} of values", output::objects(summary.objects), output::bytes(summary.value_bytes))
}

/// What a finished backup has and lacks.
struct Report {
    summary: Summary,
    flaws: FlawList,
}

impl Report {
    fn print(&self, global: &GlobalArgs, name: &str) -> io::Result<()> {
        if !global.json {
            return output::line(describe(self.summary, name));
        }
        let Summary { objects, value_bytes, .. } = self.summary;
        let mut line = json!({"status": "OK", "file": name, "objects": objects, "value_bytes": value_bytes});
        if self.summary.lacks_records {
            line["lacks_buckets"] = true.into();
        }
        self.flaws.extend_json(&mut line);
        output::json_line(&line)
    }

    /// Prints the next steps for an incomplete backup, and returns the exit code.
    fn exit(&self, name: &str) -> Exit {
        let Summary { omitted, gaps, .. } = self.summary;
        if self.summary.is_complete() {
            return Exit::Done;
        }
        let lacks = if omitted > 0 { format!("lacks {}", output::objects(omitted)) } else { "may lack objects".into() };
        let advice = if gaps > 0 {
            "keep it and your earlier backups. Follow the advice above and that of `star status`, and then run the backup again"
        } else {
            "keep it and your earlier backups. To repair damaged objects, run `star restore EARLIER_BACKUP --damaged`. Without an \
             earlier backup, write them again or delete them; a locked version can be deleted only after its lock has ended"
        };
        CliError::new(format!("the backup in {name} is incomplete: it {lacks}")).hint(advice).report(false)
    }
}

/// Builds a write error without an `io::Error` as its source, because a broken pipe would then exit with code 0.
fn unwritable(name: &str, error: &io::Error) -> CliError {
    CliError::new(format!("cannot write {name}: {error}"))
}
