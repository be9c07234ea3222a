//! `star restore --repo`: restores a run of a repository.

use std::cell::Cell;

use serde_json::json;
use star_backup::{
    Flaw,
    repository::{RunId, format::RunRecord},
    restore::{Options, RunSource},
};
use star_core::security::Keyring;

use super::{RestoreArgs, check_access, print_flaw, report, require_match, restore};
use crate::{
    args::GlobalArgs,
    backup_report::{FlawList, explain},
    commands::repo::{choose_run, choose_site_run, progress::Progress, recorded, site},
    connection,
    error::{CliError, CliResult, Exit},
    interrupt::Interrupt,
    output,
};

pub(super) fn run(global: &GlobalArgs, args: &RestoreArgs, options: &Options) -> CliResult {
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
