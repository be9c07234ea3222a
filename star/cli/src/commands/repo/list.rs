//! `star repo list`: shows the runs of a repository.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use star_backup::repository::{
    Repository, Run,
    format::{RunRecord, Totals},
};

use super::{site, state_name};
use crate::{
    args::GlobalArgs,
    error::{CliResult, Exit},
    output,
};

pub(super) const EXAMPLES: &str = "\
Examples:
  star repo list --repo /mnt/backups
The states of a run:
  complete      it has every selected object, and no damage is known
  incomplete    it could not read some objects
  damaged       a file that it needs is missing or damaged
  unreadable    both copies of its record are missing or damaged
  running       it is in progress
  interrupted   it has stopped early; the next backup resumes it
This command reads no values, and its exit code does not depend on the states. `star repo verify` finds damage.";

pub(super) fn run(global: &GlobalArgs, repository: &Repository) -> CliResult {
    let runs = repository.runs()?;
    if global.json {
        runs.iter().try_for_each(|run| output::json_line(&json_of(run)))?;
        return Ok(Exit::Done);
    }
    if runs.is_empty() {
        output::note(format!("{} has no runs yet. `star backup --repo PLACE` adds one", repository.location()));
        return Ok(Exit::Done);
    }
    let headings = ["run", "started", "ended", "state", "selection", "objects", "size", "added", "cluster"];
    let columns = headings.len() - usize::from(!has_several_clusters(&runs));
    let mut table = output::table(&headings[..columns], &[5, 6, 7]);
    for run in &runs {
        table.add_row(row(run).into_iter().take(columns));
    }
    output::line(table.trim_fmt())?;
    note_earlier_clusters(&runs);
    Ok(Exit::Done)
}

fn has_several_clusters(runs: &[Run]) -> bool {
    let clusters: BTreeSet<_> = runs.iter().filter_map(|run| Some(&run.header.as_ref()?.cluster)).collect();
    clusters.len() > 1
}

/// Explains why the runs of a replaced cluster stay.
pub(super) fn note_earlier_clusters(runs: &[Run]) {
    if has_several_clusters(runs) {
        output::note(
            "the --keep flags count each cluster's runs separately, so only `star repo prune --remove RUN` removes the last runs \
             of an earlier cluster",
        );
    }
}

/// Returns the end of a run, rounded up to the second, so that `--at` with this time selects the run.
pub(super) fn ended(record: &RunRecord) -> String {
    output::time(record.ended_ms.next_multiple_of(1000))
}

fn row(run: &Run) -> [String; 9] {
    let header = run.header.as_ref();
    let totals = run.record.as_ref().map(|record| record.totals);
    let selection = header.map(|header| {
        let keys = if header.prefix.is_empty() { "all".to_owned() } else { format!("{:?}", header.prefix) };
        match &run.record {
            Some(record) if record.totals.lacks_records => format!("{keys}, no buckets"),
            Some(record) if site::is_missing(record) => format!("{keys}, no client keys"),
            _ => keys,
        }
    });
    [
        Some(run.id.to_string()),
        header.map(|header| output::time(header.started_ms)),
        run.record.as_ref().map(ended),
        Some(state_name(run.state).to_owned()),
        selection,
        totals.map(|totals| output::count(totals.objects)),
        totals.map(|totals| output::bytes(totals.object_bytes)),
        totals.map(|totals| output::bytes(totals.sent_bytes)),
        header.map(|header| output::printable(&header.cluster)),
    ]
    .map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
}

fn json_of(run: &Run) -> Value {
    let mut line = json!({"run": run.id.to_string(), "state": state_name(run.state)});
    if let Some(header) = &run.header {
        line["started_ms"] = json!(header.started_ms);
        line["cluster"] = json!(header.cluster);
        line["prefix"] = json!(header.prefix);
    }
    if let Some(record) = &run.record {
        line["ended_ms"] = json!(record.ended_ms);
        line["has_site"] = json!(record.site.is_some());
        line["lacks_keys"] = json!(site::is_missing(record));
        add_totals(&mut line, record.totals);
    }
    line
}

/// Adds the figures of a run to a JSON line.
pub(super) fn add_totals(line: &mut Value, totals: Totals) {
    line["objects"] = json!(totals.objects);
    line["object_bytes"] = json!(totals.object_bytes);
    line["versions"] = json!(totals.versions);
    line["omitted"] = json!(totals.omitted);
    line["read_bytes"] = json!(totals.read_bytes);
    line["sent_bytes"] = json!(totals.sent_bytes);
    if totals.lacks_records {
        line["lacks_buckets"] = json!(true);
    }
}
