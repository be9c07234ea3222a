//! `star index`: shows or sets whether the servers of a cluster may keep keys in an index on disk, and compacts that index.

mod compact;
mod survey;

use clap::{Args, ValueEnum};
use serde_json::json;
use star_admin::status::key_index;
use star_control::key_index::{is_enabled, read_choice, write_choice};

use super::server::{discovery, state};
use crate::{
    args::GlobalArgs,
    connection,
    error::{CliResult, Exit},
    output, settings,
};

const EXAMPLES: &str = "\
Examples:
  star index            show whether it is on, its size on each server, and the progress of its compaction
  star index on         let keys move to disk when memory is short
  star index compact    free the space of deleted objects now, and wait for that
The servers notice a change within seconds, and keep serving. They also compact by themselves.
`compact` exits with 1 unless every server has confirmed the end. Ctrl-C ends only the wait.
A server's own setting [store] key_index = \"on\" or \"off\" takes precedence.";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Choice {
    /// Keys move to disk when memory is short
    On,
    /// No further index is created. Each existing one is removed once all keys fit into memory
    Off,
    /// All servers remove deleted and replaced objects from their indexes now
    Compact,
}

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct IndexArgs {
    /// The new setting of the cluster, or `compact`
    choice: Option<Choice>,
}

pub(crate) fn run(global: &GlobalArgs, args: &IndexArgs) -> CliResult {
    let config = settings::load(global)?;
    let runtime = connection::runtime()?;
    if args.choice == Some(Choice::Compact) {
        return runtime.block_on(compact::run(global, &config));
    }
    let is_on = runtime.block_on(async {
        let plane = star::control_plane(&discovery::configuration(global, config.clone()).await?)?;
        let (_, state) = state(&plane).await?;
        if let Some(choice) = args.choice {
            write_choice(&plane, choice == Choice::On).await?;
        }
        Ok::<_, crate::error::CliError>(is_enabled(read_choice(&plane).await?, &state))
    })?;
    let indexes = args.choice.is_none().then(|| runtime.block_on(survey::indexes(global, &config)));
    if global.json {
        let mut report = json!({ "status": "OK", "key_index": is_on });
        if let Some(indexes) = &indexes {
            report["servers"] = json!(indexes);
        }
        output::json_line(&report)?;
        return Ok(Exit::Done);
    }
    if is_on {
        output::line("the key index is on: keys move to disk when a server's memory is short")?;
    } else {
        output::line(
            "the key index is off: no further one is created. A server without one refuses new keys when its memory is full",
        )?;
    }
    let existing = indexes.iter().flatten().filter(|(_, index)| !index.stars.is_empty());
    existing.flat_map(|(name, index)| key_index::lines(name, index)).try_for_each(output::line)?;
    Ok(Exit::Done)
}
