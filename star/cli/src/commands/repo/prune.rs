//! `star repo prune`: removes old runs, and the data that no run needs.

use clap::Args;
use serde_json::json;
use star_admin::format::counted;
use star_backup::repository::{PruneOptions, Pruned, Retention, Run, RunState};

use super::{list::note_earlier_clusters, place::PlaceArgs, progress::Progress, recorded, site, state_name};
use crate::{
    args::GlobalArgs,
    error::{CliError, CliResult, Exit},
    output,
};

const EXAMPLES: &str = "\
Examples:
  star repo prune --keep-daily 7 --keep-weekly 4   keep the last run of 7 days and of 4 weeks
  star repo prune --keep-last 3 --dry-run          show what would be removed
  star repo prune --remove 12                      remove run 12
  star repo prune                                  keep all finished runs, and free only unused data
A run stays if any --keep flag selects it. Only periods with a run count. They are in UTC, and weeks start on Monday.
A run with an impossible date, by this machine's clock or by the cluster's, stays and is not counted.
For two days after an unusual gap, the runs after it displace none before it.
A prune refuses to run while the records of a run are missing, unless --remove names that run.
Each cluster, selection and narrow client key is counted separately.
An incomplete, damaged or empty run never displaces a complete one.
Nor does a run without the client keys displace one that has them.
A prune may be killed, or run twice at once. It refuses to run beside a backup.
Exit code 1: the prune failed, or the kept runs need files that are missing or known to be damaged.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct PruneArgs {
    /// Keep this many of the latest runs
    #[arg(long, value_name = "COUNT")]
    keep_last: Option<u32>,
    /// Keep the last run of this many days, and every run of the last two days
    #[arg(long, value_name = "COUNT")]
    keep_daily: Option<u32>,
    /// Keep the last run of this many weeks
    #[arg(long, value_name = "COUNT")]
    keep_weekly: Option<u32>,
    /// Keep the last run of this many months
    #[arg(long, value_name = "COUNT")]
    keep_monthly: Option<u32>,
    /// Remove this run, by its name or number; can be repeated
    #[arg(long, value_name = "RUN")]
    remove: Vec<String>,
    /// Show what would be removed, and change nothing
    #[arg(long)]
    dry_run: bool,
}

impl PruneArgs {
    fn options(&self) -> Result<PruneOptions, CliError> {
        let mut options = PruneOptions::default();
        options.retention.last = self.keep_last.unwrap_or(0);
        options.retention.daily = self.keep_daily.unwrap_or(0);
        options.retention.weekly = self.keep_weekly.unwrap_or(0);
        options.retention.monthly = self.keep_monthly.unwrap_or(0);
        options.remove.clone_from(&self.remove);
        options.dry_run = self.dry_run;
        options.has_whole_site = |record| !site::is_missing(record);
        let has_rule = self.keep_last.or(self.keep_daily).or(self.keep_weekly).or(self.keep_monthly).is_some();
        if has_rule && options.retention == Retention::default() {
            return Err(CliError::usage("every --keep flag is 0, but a prune never removes all runs")
                .hint("keep at least one, or name runs with --remove. Without a --keep flag, all other runs stay"));
        }
        Ok(options)
    }
}

pub(super) fn run(global: &GlobalArgs, place: &PlaceArgs, args: &PruneArgs) -> CliResult {
    let mut options = args.options()?;
    let repository = place.open()?;
    recorded::add_to_prune(global, &repository.location(), &mut options);
    let progress = Progress::new("reading the runs");
    let mut on_progress = |done: u64, total: u64| {
        progress.update(|| format!("checked {} of {}", output::count(done), counted(total, "pack")));
    };
    let pruned = repository.prune(&options, &mut on_progress)?;
    drop(progress);
    output::result(global, &json_of(&pruned, args.dry_run), describe(&pruned, args.dry_run))?;
    note_earlier_clusters(&pruned.kept);
    for run in &pruned.misdated {
        output::note(format!(
            "warning: run {run} stays, because it is dated in the future, or before an earlier run. Check the clocks. \
             --remove {run} removes it"
        ));
    }
    // Only then can the prune have changed what is known about the last run.
    if !args.dry_run && (!args.remove.is_empty() || pruned.damaged_packs > 0) {
        recorded::update(global, &repository, &[])?;
    }
    let finished = || pruned.kept.iter().filter(|run| run.record.is_some());
    if finished().count() > 1 && finished().all(|run| run.state != RunState::Complete) {
        output::note("no run is complete, so the --keep flags remove none: each may have objects that the others lack");
    }
    if pruned.damaged_packs == 0 {
        return Ok(Exit::Done);
    }
    let packs = counted(pruned.damaged_packs, "missing or damaged pack");
    let error = CliError::new(format!("the kept runs need {packs}"));
    let damaged = pruned.kept.iter().filter(|run| run.state == RunState::Damaged);
    let flags: Vec<String> = damaged.map(|run| format!(" --remove {}", run.id)).collect();
    let hint = format!(
        "run `star repo verify`: it names the lost objects, or finds the files readable again. Those runs may have the only copies of \
         deleted objects, so restore what you need. Once a later run is complete, give up the others with `star repo prune{}`",
        flags.concat()
    );
    Ok(error.hint(hint).report(false))
}

fn json_of(pruned: &Pruned, is_dry_run: bool) -> serde_json::Value {
    let names = |runs: &[Run]| runs.iter().map(|run| run.id.to_string()).collect::<Vec<_>>();
    json!({
        "status": if pruned.damaged_packs == 0 { "OK" } else { "DAMAGED" },
        "removed": names(&pruned.removed),
        "kept": names(&pruned.kept),
        "freed_bytes": pruned.freed_bytes,
        "kept_bytes": pruned.kept_bytes,
        "damaged_packs": pruned.damaged_packs,
        "dry_run": is_dry_run,
    })
}

fn describe(pruned: &Pruned, is_dry_run: bool) -> String {
    let [removed, freed, kept] =
        if is_dry_run { ["would remove", "free about", "keep"] } else { ["removed", "freed", "kept"] };
    let of_run = |run: &Run| {
        let started = run.header.as_ref().map(|header| format!(" of {}", output::time(header.started_ms)));
        format!("{removed} run {}{} ({})", run.id, started.unwrap_or_default(), state_name(run.state))
    };
    let mut lines: Vec<String> = pruned.removed.iter().map(of_run).collect();
    lines.push(format!(
        "{removed} {}, {freed} {}, and {kept} {} in {}",
        counted(pruned.removed.len() as u64, "run"),
        output::bytes(pruned.freed_bytes),
        counted(pruned.kept.len() as u64, "run"),
        output::bytes(pruned.kept_bytes),
    ));
    lines.join("\n")
}
