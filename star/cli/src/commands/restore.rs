//! `star restore`: writes the objects of a backup file, a repository or stopped servers' journals to a running cluster.

mod journal;
mod report;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    fs::{self, File},
    io::{self, IsTerminal, Read},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use clap::Args;
use indicatif::ProgressBar;
use serde_json::json;
use star_backup::{
    Flaw,
    repository::{RunId, format::RunRecord},
    restore::{CheckedFile, Options, Outcome, Restorer, RunSource, Source, Status},
};
use star_core::{Version, object::is_system, security::Keyring};
use star_s3::restore::{Role, classify, is_match, is_part_of_bucket, is_selected};

use self::{journal::JournalSource, report::Finished};
use super::{
    backup::SelectionArgs,
    repo::{
        choose_run, choose_site_run,
        place::{PlaceArgs, refuse_as_file},
        progress::Progress,
        recorded, site,
    },
    s3::deny_rules::DenyRules,
    store::journal::open_all,
};
use crate::{
    args::{ConnectArgs, GlobalArgs},
    backup_report::{FlawList, explain},
    connection,
    error::{CliError, CliResult, Exit},
    interrupt::Interrupt,
    output, settings,
    signals::Signals,
    value,
};

const EXAMPLES: &str = "\
Examples:
  star restore objects.bak
  gunzip < objects.bak.gz | star restore -
  star restore objects.bak --dry-run         list what would change, and change nothing
  star restore objects.bak --bucket photos   only one S3 bucket, with its settings and versions
  star restore objects.bak --overwrite       also replace objects that differ from the backup
  star restore objects.bak --make-current    in buckets with versions, also undo later writes and deletes
  star restore objects.bak --damaged         only objects whose reads fail with DAMAGED; deleted keys stay deleted
  star restore old/journal/prod/a            the journal of a stopped server, with those of its write threads
  star restore saved/a saved/b               several journals of one cluster, merged
  star restore --repo /mnt/backups           the latest run of a repository; --run chooses another
  star restore --repo /mnt/backups --site    into a new cluster, with the old one's settings and client keys
The whole file is verified before anything is written. Input from a pipe is first copied to a temporary file in $TMPDIR.
From a repository, only the selected objects are read, and each is verified before it is written.
From a damaged or incomplete backup, all intact objects are restored, and the others are listed.
Restored objects get versions higher than any in the backup. Objects that are not in the backup are kept.
S3 versions are merged with those in the cluster. No version is removed, not even with --overwrite.
A newer version or delete marker stays current, and its key is listed. --make-current adds a copy of the backup's version above it.
If --prefix selects a part of an existing bucket, its settings stay as they are.
Attributes, modification times and expiry times are restored. Objects that have expired are not.
A damaged object is replaced if the backup has the same version of it.
After an interruption, run the command again to restore the rest.
Journals are not changed. All their readable objects are restored, and what is missing or may be stale is listed.
Exit code 1: no key is selected, some keys or settings were skipped, another version stays current,
the backup is damaged or incomplete, a restored Deny may not bind all clients, or the journals show that writes may be missing.";

const LOST_SETTINGS: &str = "restore those settings from another backup with --bucket, --overwrite and --all-settings. Otherwise create the bucket if it is \
    missing, and set its versioning, object lock, default retention, lifecycle rules, CORS rules, tags, policy, public access block \
    and quota again";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RestoreArgs {
    /// The file that `star backup` wrote, or a journal directory; `-` is stdin. Omit it for a repository
    #[arg(conflicts_with_all = PlaceArgs::IDS, conflicts_with_all = ["run", "site"])]
    file: Option<PathBuf>,
    /// Further journal directories of the same cluster
    #[arg(value_name = "DIR")]
    journals: Vec<PathBuf>,
    #[command(flatten)]
    selection: SelectionArgs,
    /// Replace objects that differ from those in the backup
    #[arg(long)]
    overwrite: bool,
    /// In buckets with versions, make the backup's version of each key current, by adding a copy of it
    #[arg(long, conflicts_with = "damaged")]
    make_current: bool,
    /// With --overwrite, also restore bucket settings that widen access, lift a limit or expire objects
    #[arg(long, requires = "overwrite", conflicts_with = "damaged")]
    all_settings: bool,
    /// Restore only damaged objects. With --overwrite, also from an older version
    #[arg(long)]
    damaged: bool,
    /// Restore into a cluster that is open to anyone, although the saved one was not open
    #[arg(long)]
    allow_open: bool,
    /// List what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    place: PlaceArgs,
    /// The run, by its name or number [default: the latest one that has the selected keys]
    #[arg(long, value_name = "RUN", help_heading = "Repository options")]
    run: Option<String>,
    /// First restore the cluster's settings and client keys. Only for a new cluster
    #[arg(long, conflicts_with_all = ["prefix", "bucket", "damaged"], help_heading = "Repository options")]
    site: bool,
    /// With --site, restore the client keys although a later run is unreadable, and may have revoked some
    #[arg(long, requires = "site", help_heading = "Repository options")]
    allow_revoked: bool,
}

pub(crate) fn run(global: &GlobalArgs, args: &RestoreArgs) -> CliResult {
    let options = Options {
        prefix: args.selection.prefix(),
        overwrite: args.overwrite,
        make_current: args.make_current,
        all_settings: args.all_settings,
        only_damaged: args.damaged,
        dry_run: args.dry_run,
        timeout: args.connect.timeout,
    };
    if args.all_settings && is_part_of_bucket(&options.prefix) {
        return Err(CliError::usage("--all-settings needs a whole bucket, and --prefix selects a part of one")
            .hint("use --bucket to restore the settings, or omit --all-settings to keep them"));
    }
    let Some(path) = &args.file else {
        if args.place.is_given() {
            return restore_repository(global, args, &options);
        }
        return Err(CliError::usage("the restore needs a file, a journal or a repository")
            .hint("run `star restore FILE` or `star restore --repo PLACE`"));
    };
    refuse_as_file("restore", path)?;
    if path != Path::new("-") && path.is_dir() || !args.journals.is_empty() {
        from_journals(global, args, std::iter::once(path).chain(&args.journals), &options)
    } else {
        from_file(global, args, path, &options)
    }
}

fn from_file(global: &GlobalArgs, args: &RestoreArgs, path: &Path, options: &Options) -> CliResult {
    let (file, name) = open(path)?;
    let size = file.metadata().map_or(0, |found| found.len());
    if size > SPOOL_PROBE_BYTES
        && let Err(star_backup::Error::NotABackup { .. }) = star_backup::file::Reader::without_search(&file, &name)
    {
        output::note(format!(
            "{name} neither starts nor ends like a backup: searching its {} for parts of one",
            output::bytes(size)
        ));
    }
    let progress = value::progress(size, "checking");
    let on_progress = |position| progress.set_position(position);
    let mut flaws = FlawList::default();
    let mut on_flaw = |flaw: Flaw| {
        progress.suspend(|| print_flaw(&flaw, options));
        flaws.add(&flaw);
    };
    let mut source = CheckedFile::check(&file, &name, options, &on_progress, &mut on_flaw).map_err(explain)?;
    progress.reset();
    require_match(options, source.has_matches(), &name).inspect_err(|_| progress.finish_and_clear())?;
    check_access(global, args, source.is_of_open_cluster()).inspect_err(|_| progress.finish_and_clear())?;
    progress.set_message("restoring");
    let Some(finished) = restore(global, args, options, source.highest_version(), &mut source, &progress)? else {
        return Ok(Exit::Interrupted);
    };
    let mut details = json!({});
    flaws.extend_json(&mut details);
    let exit = report::print_totals(global, options, &finished, details);
    if flaws.is_empty() {
        return exit;
    }
    let error = if flaws.may_lose_objects() {
        CliError::new(format!("the backup in {name} is incomplete: only its intact objects can be restored")).hint(
            "if you have another backup, restore it without --overwrite: that adds the keys that are still missing",
        )
    } else {
        CliError::new(format!("{name} is damaged, but all its objects are intact")).hint("take a new backup")
    };
    Ok(error.report(false))
}

fn print_flaw(flaw: &Flaw, options: &Options) {
    output::note(output::printable(&flaw.to_string()));
    if flaw.key().is_some_and(|key| classify(key).role == Role::Bucket && is_selected(key, &options.prefix)) {
        output::note(LOST_SETTINGS);
    }
}

fn from_journals<'a>(
    global: &GlobalArgs,
    args: &RestoreArgs,
    paths: impl Iterator<Item = &'a PathBuf>,
    options: &Options,
) -> CliResult {
    let directories = journal::directories(paths)?;
    let journals = open_all(global, &directories)?;
    let mut report = journal::Report::new(&directories, &journals);
    let mut has_matches = false;
    let mut highest = Version::default();
    for slice in journals.slices() {
        let slice = slice?;
        let merged = journals.merge(&slice).merged;
        report.add_findings(&merged);
        has_matches |= merged.objects.keys().any(|key| is_match(key.as_str(), &options.prefix));
        highest = merged.objects.values().map(|found| found.version).fold(highest, Version::max);
    }
    // The operator can still interrupt a restore of stale objects.
    report.print_findings();
    require_match(options, has_matches, "the journals")?;
    check_access(global, args, false)?;
    let progress = value::waiting("restoring");
    let mut source = JournalSource { report, progress: progress.clone() };
    let Some(finished) = restore(global, args, options, highest, &mut source, &progress)? else {
        return Ok(Exit::Interrupted);
    };
    let exit = report::print_totals(global, options, &finished, source.report.json());
    source.report.print_advice();
    if source.report.is_complete() { exit } else { Ok(Exit::Error) }
}

/// Fails if the selection matches nothing in the source `name`.
fn require_match(options: &Options, has_matches: bool, name: &str) -> Result<(), CliError> {
    if has_matches || options.prefix.is_empty() {
        return Ok(());
    }
    let error =
        CliError::new(format!("no intact key in {name} starts with {:?}, so nothing was restored", options.prefix));
    Err(error.hint(
        "check --bucket or --prefix. Without them, --dry-run lists all that would be restored. In a repository, --run selects an \
         earlier run",
    ))
}

/// Fails if the restore would publish objects that were private.
fn check_access(global: &GlobalArgs, args: &RestoreArgs, was_open: bool) -> Result<(), CliError> {
    if was_open || args.allow_open {
        return Ok(());
    }
    let check = async { site::refuse_open_cluster(&connection::transfer_client(global, &args.connect).await?).await };
    connection::runtime()?.block_on(check)
}

/// Writes the objects of `source`, whose versions are at most `highest`. Returns `None` after an interruption.
fn restore(
    global: &GlobalArgs,
    args: &RestoreArgs,
    options: &Options,
    highest: Version,
    source: &mut impl Source,
    progress: &ProgressBar,
) -> Result<Option<Finished>, CliError> {
    let written_buckets = RefCell::new(BTreeSet::new());
    let records = Cell::new(0);
    let mut on_outcome = |outcome: &Outcome| {
        let is_counted = matches!(outcome.status, Status::Restored | Status::Replaced | Status::Unchanged);
        records.set(records.get() + u64::from(is_counted && (is_system(&outcome.key) || outcome.version_id.is_some())));
        if matches!(outcome.status, Status::Restored | Status::SettingsWithheld(_)) {
            let info = classify(&outcome.key);
            written_buckets.borrow_mut().extend(info.bucket.filter(|_| info.role == Role::Bucket));
        }
        report::print_outcome(global, options, outcome, progress);
    };
    let runtime = connection::runtime()?;
    let result = runtime.block_on(async {
        let mut signals = Signals::new()?;
        let client = connection::transfer_client(global, &args.connect).await?;
        let mut restorer = Restorer::new(&client, options, highest, &mut on_outcome).await.map_err(explain)?;
        let done = tokio::select! {
            done = restorer.run(source) => Some(done),
            () = signals.next() => None,
        };
        progress.finish_and_clear();
        let Some(done) = done else {
            let summary = report::summary(options, restorer.totals());
            output::note(format!("interrupted: {summary}. Run the command again to continue"));
            return Ok(None);
        };
        let mut unenforced_denies = Vec::new();
        if !options.dry_run {
            let rules = DenyRules::new(global, &settings::load(global)?);
            unenforced_denies = Box::pin(rules.apply_restored(&client, written_buckets.take())).await;
        }
        done.map_err(explain)?;
        Ok(Some(Finished { totals: restorer.totals(), records: records.get(), unenforced_denies }))
    });
    // Dropping the runtime would wait for the reads of a repository that are in flight.
    runtime.shutdown_background();
    result
}

/// Opens the backup as a seekable file, because it is read several times.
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

/// A stream must show a part of a backup within this many bytes.
const SPOOL_PROBE_BYTES: u64 = 16 << 20;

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
    // An endless stream of something else must not fill the disk.
    if io::copy(&mut input.by_ref().take(SPOOL_PROBE_BYTES), &mut file).map_err(failed)? == SPOOL_PROBE_BYTES
        && let Err(error @ star_backup::Error::NotABackup { .. }) = star_backup::file::Reader::new(&file, name)
    {
        return Err(
            CliError::new(error.to_string()).hint("if the start of a backup is damaged, restore it from a file")
        );
    }
    io::copy(&mut input, &mut file).map_err(failed)?;
    Ok(file)
}

fn unreadable(name: &str, error: &io::Error) -> CliError {
    CliError::new(format!("cannot read {name}: {error}"))
}

// `star restore --repo`: restores a run of a repository.

fn restore_repository(global: &GlobalArgs, args: &RestoreArgs, options: &Options) -> CliResult {
    let repository = args.place.open()?;
    let name = args.run.as_deref();
    let (id, record) =
        if args.site { choose_site_run(&repository, name) } else { choose_run(&repository, name, &options.prefix) }?;
    if name.is_none() {
        recorded::check_latest(global, &args.connect, &repository, id, &options.prefix)?;
    }
    warn_of_narrow_run(id, &record, &options.prefix);
    let progress = Progress::new("restoring");
    let total_bytes = Cell::new(0);
    let on_progress = |done: u64| {
        progress.update(|| format!("restoring: {} of {}", output::bytes(done), output::bytes(total_bytes.get())));
    };
    let mut flaws = FlawList::default();
    let mut on_flaw = |flaw: Flaw| {
        progress.bar.suspend(|| print_flaw(&flaw, options));
        flaws.add(&flaw);
    };
    let mut source =
        RunSource::open(&repository, (id, &record), options, &on_progress, &mut on_flaw).map_err(explain)?;
    total_bytes.set(source.total_bytes());
    require_match(options, source.has_matches(), &format!("run {id}"))?;
    progress.bar.suspend(|| check_access(global, args, site::is_of_open_cluster(record.site.as_deref())))?;
    let later_keys = || site::later_keys(&repository.runs()?, id, &record, args.allow_revoked);
    let newer_keys = if args.site { progress.bar.suspend(later_keys)? } else { Vec::new() };
    let site_error = progress.bar.suspend(|| restore_site(global, args, &record, &newer_keys))?;
    // Some reads of the repository block this thread, which then notices no signal.
    let interrupt = Interrupt::on_signals_with_forced_exit()?;
    let Some(finished) = restore(global, args, options, source.highest_version(), &mut source, &progress.bar)? else {
        return Ok(Exit::Interrupted);
    };
    // Nothing polls the flag from here on, so the first signal must end the process.
    interrupt.raise();
    if !options.dry_run
        && let Err(error) = source.record_damage()
    {
        output::note(format!("warning: cannot record the damage, so later backups may keep it: {error}"));
    }
    let mut details = json!({"run": id.to_string()});
    flaws.extend_json(&mut details);
    if site_error.is_some() {
        details["status"] = json!("INCOMPLETE");
    }
    let mut exit = report::print_totals(global, options, &finished, details);
    if let Some(error) = site_error {
        exit = Ok(error.report(false));
    }
    if record.site.is_some() && !args.site && !args.damaged && options.prefix.is_empty() {
        output::note("the cluster's settings and client keys were not restored. For a new cluster, --site does that");
    }
    if flaws.is_empty() {
        return exit;
    }
    if !options.dry_run {
        recorded::update(global, &repository, &[id])?;
    }
    let error = CliError::new(format!("run {id} is incomplete: only its intact objects can be restored"));
    let hint = "if the storage had an outage, run `star repo verify`, and then this restore again. Otherwise restore another --run \
                without --overwrite: that adds the keys that are still missing";
    Ok(error.hint(hint).report(false))
}

/// Warns if the run never had all that is selected.
fn warn_of_narrow_run(id: RunId, record: &RunRecord, prefix: &str) {
    if !prefix.starts_with(&record.header.prefix) {
        output::note(format!("warning: run {id} has only the keys that start with {:?}", record.header.prefix));
    }
    if record.totals.lacks_records {
        output::note(format!("warning: run {id} has no S3 buckets or versions, because its key could not read them"));
    }
}

/// Restores the settings and the keys with --site.
fn restore_site(
    global: &GlobalArgs,
    args: &RestoreArgs,
    record: &RunRecord,
    newer_keys: &[Keyring],
) -> Result<Option<CliError>, CliError> {
    if !args.site {
        return Ok(None);
    }
    connection::runtime()?.block_on(async {
        let client = connection::transfer_client(global, &args.connect).await?;
        Box::pin(site::restore(global, &client, &record.header, record.site.as_deref(), newer_keys, args.dry_run)).await
    })
}
