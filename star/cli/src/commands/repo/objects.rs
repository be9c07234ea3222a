//! `star repo objects` and `star repo history`: look into the runs of a repository.

use serde_json::{Value, json};
use star_backup::repository::{Repository, Search, Sighting};
use star_core::object::ObjectInfo;

use super::choice::RunArgs;
use crate::{
    args::GlobalArgs,
    error::{CliError, CliResult, Exit},
    output,
};

pub(super) const EXAMPLES: &str = "\
Examples:
  star repo objects photos/2026/          the time, size and key of these objects in the latest run
  star repo objects --at 2027-01-01       all objects of the last run before that day
  star repo history photos/cat.jpg        what each run has under this key
A key whose current version is a delete marker has no object.
Exit code 1: the list of objects is incomplete, or no run has the key.";

fn json_of(key: &str, info: &ObjectInfo) -> Value {
    json!({"key": key, "size": info.size, "modified_ms": info.modified_ms, "version": info.version})
}

fn modified(info: &ObjectInfo) -> String {
    info.modified_ms.map_or_else(|| "-".to_owned(), output::time)
}

pub(super) fn list(global: &GlobalArgs, repository: &Repository, run: &RunArgs, prefix: &str) -> CliResult {
    let chosen = run.find(repository, prefix)?;
    run.announce(repository, &chosen)?;
    output::set_ends_with_reader(true);
    let mut exit = Exit::Done;
    let mut is_empty = true;
    Search::new(repository, prefix).list(&chosen.1, |found| {
        is_empty = false;
        match found {
            Ok((key, info)) if global.json => output::json_line(&json_of(key, info))?,
            Ok((key, info)) => {
                output::data_line(format!(
                    "{:20} {:>10}  {}",
                    modified(info),
                    output::bytes(info.size),
                    output::key_field(key)
                ))?;
            }
            Err(flaw) => {
                output::note(output::printable(&flaw.to_string()));
                exit = Exit::Error;
            }
        }
        Ok::<_, CliError>(())
    })?;
    if is_empty {
        output::note(format!("no key of this run starts with {prefix:?}"));
    }
    Ok(exit)
}

pub(super) fn history(global: &GlobalArgs, repository: &Repository, key: &str) -> CliResult {
    let runs = Search::new(repository, key).in_all_runs(false)?;
    if !runs.iter().any(|(.., sighting)| matches!(sighting, Sighting::Saved(..))) {
        let error = CliError::new(format!("no run has an intact object under the key {key:?}"));
        return Err(error.hint("name the whole key, as BUCKET/KEY. `star repo objects PREFIX` lists the keys of a run"));
    }
    let mut table = output::table(&["run", "started", "state", "modified", "size"], &[4]);
    let mut previous = None;
    for (id, header, sighting) in &runs {
        let (state, info) = match sighting {
            Sighting::Saved(info, digests) => match previous.replace(digests) {
                None => ("added", Some(info)),
                Some(old) => (if old == digests { "unchanged" } else { "changed" }, Some(info)),
            },
            Sighting::Absent => (previous.take().map_or("absent", |_| "deleted"), None),
            Sighting::Unreadable => ("unreadable", None),
        };
        let started_ms = header.as_ref().map(|header| header.started_ms);
        if global.json {
            let mut line = info.map_or_else(|| json!({"key": key}), |info| json_of(key, info));
            line["run"] = json!(id.to_string());
            line["started_ms"] = json!(started_ms);
            line["state"] = json!(state);
            output::json_line(&line)?;
        }
        let size = info.map(|info| output::bytes(info.size));
        let row =
            [Some(id.to_string()), started_ms.map(output::time), Some(state.to_owned()), info.map(modified), size];
        table.add_row(row.map(|cell| cell.unwrap_or_else(|| "-".to_owned())));
    }
    if !global.json {
        output::line(table.trim_fmt())?;
    }
    Ok(Exit::Done)
}
