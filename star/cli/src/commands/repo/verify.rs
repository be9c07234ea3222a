//! `star repo verify`: reads the runs of a repository, and names what they lack.

use std::collections::BTreeMap;

use clap::Args;
use serde_json::{Value, json};
use star_admin::{backups::Problem, format::counted};
use star_backup::{
    Flaw,
    repository::{Finding, RepositoryError, RunId, Verified, VerifyOptions},
};

use super::{place::PlaceArgs, progress::Progress, recorded};
use crate::{
    args::GlobalArgs,
    backup_report::FlawList,
    error::{CliError, CliResult, Exit},
    output,
};

const EXAMPLES: &str = "\
Examples:
  star repo verify           read and check everything that the runs need
  star repo verify --run 7   only what run 7 needs
  star repo verify --quick   check the lists of keys, and the sizes of the files with values
Damage is recorded in the repository, so that the next backup stores those values again.
If the cluster is reachable, `star status` then shows whether its last backup is damaged or missing.
Exit code 1: a run lacks objects, a file is missing or damaged, or there is no finished run.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct VerifyArgs {
    /// Only this run, by its name or number [default: all]
    #[arg(long, value_name = "RUN")]
    run: Option<String>,
    /// Do not read the values. This finds missing and truncated files, but not changed bytes
    #[arg(long)]
    quick: bool,
}

#[derive(Default)]
struct Findings {
    flaws: BTreeMap<RunId, FlawList>,
    files: Vec<String>,
    is_unrecorded: bool,
}

pub(super) fn run(global: &GlobalArgs, place: &PlaceArgs, args: &VerifyArgs) -> CliResult {
    let repository = place.open_or(|error| match error {
        RepositoryError::NotARepository(location) => recorded::mark_all(global, location, Problem::Missing),
        RepositoryError::KeysDamaged(location) => recorded::mark_all(global, location, Problem::Damaged),
        _ => {}
    })?;
    let mut options = VerifyOptions::default();
    options.run.clone_from(&args.run);
    options.quick = args.quick;
    let mut findings = Findings::default();
    let progress = Progress::new("reading the runs");
    let mut verified = repository.verify(&options, &mut |finding| findings.add(&finding, &progress))?;
    let flawed: Vec<RunId> = findings.flaws.keys().copied().collect();
    for run in recorded::update(global, &repository, &flawed)?.into_iter().filter(|_| args.run.is_none()) {
        let flaw = Flaw::Gap("the cluster has recorded it, but all its files are missing".to_owned());
        findings.add(&Finding::Flaw(run, &flaw), &progress);
        verified.runs.push((run, 1));
    }
    drop(progress);
    for run in &verified.unfinished {
        output::note(format!("warning: run {run} cannot be restored: it has not finished"));
    }
    if verified.runs.is_empty() {
        let error = CliError::new(format!("{} has no finished run to verify", repository.location()));
        return Err(error.hint("`star backup --repo PLACE` adds one"));
    }
    if global.json {
        output::json_line(&findings.json(&verified, args.quick))?;
    } else {
        output::line(summary(&verified, args.quick))?;
    }
    Ok(if verified.is_intact() { Exit::Done } else { findings.error().report(false) })
}

fn summary(verified: &Verified, is_quick: bool) -> String {
    let runs = counted(verified.runs.len() as u64, "run");
    let extent = if is_quick { "values not read".to_owned() } else { output::bytes(verified.read_bytes) + " read" };
    if verified.is_intact() {
        return format!("verified {runs}, {extent}: no damage found");
    }
    let incomplete = verified.runs.iter().filter(|(_, flaws)| *flaws > 0).count() as u64;
    let files = counted(verified.damaged_files, "file");
    format!("verified {runs}, {extent}: {} incomplete, {files} missing or damaged", counted(incomplete, "run"))
}

impl Findings {
    fn add(&mut self, finding: &Finding<'_>, progress: &Progress) {
        match *finding {
            Finding::Progress(done, total) => {
                progress.update(|| format!("verified {} of {}", output::bytes(done), output::bytes(total)));
            }
            Finding::File(name) => {
                progress.note(&format!("missing or damaged: {name}"));
                self.files.push(name.to_owned());
            }
            Finding::Flaw(run, flaw) => {
                progress.note(&format!("run {run}: {flaw}"));
                self.flaws.entry(run).or_default().add(flaw);
            }
            Finding::Unrecorded(error) => {
                progress.note(&format!("warning: cannot record the damage: {error}"));
                self.is_unrecorded = true;
            }
        }
    }

    fn json(&self, verified: &Verified, is_quick: bool) -> Value {
        let of_run = |(run, _): &(RunId, u64)| {
            let mut entry = json!({"run": run.to_string(), "status": "OK", "unreadable_keys": [], "flaws": []});
            if let Some(flaws) = self.flaws.get(run) {
                flaws.extend_json(&mut entry);
            }
            entry
        };
        let status = match (verified.is_intact(), self.flaws.is_empty()) {
            (true, _) => "OK",
            (false, true) => "DAMAGED",
            (false, false) => "INCOMPLETE",
        };
        let runs: Vec<Value> = verified.runs.iter().map(of_run).collect();
        json!({
            "status": status,
            "runs": runs,
            "unfinished": verified.unfinished.iter().map(RunId::to_string).collect::<Vec<_>>(),
            "damaged_files": self.files,
            "read_bytes": verified.read_bytes,
            "quick": is_quick,
        })
    }

    fn error(&self) -> CliError {
        let message = if self.flaws.is_empty() {
            "the repository is damaged, but all objects are intact"
        } else {
            "some runs lack objects"
        };
        CliError::new(message).hint(if self.is_unrecorded {
            "verify again with the right to add files. Until then, backups may keep using the damaged values"
        } else {
            "run a backup, which stores again what the cluster still has. The old runs stay as they are, until a prune removes them"
        })
    }
}
