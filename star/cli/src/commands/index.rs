//! `star index`: shows the servers' indexes of the keys that are on disk, and compacts them.

mod compact;
mod survey;

use clap::{Args, ValueEnum};
use serde_json::json;
use star_admin::status::key_index;

use crate::{
    args::GlobalArgs,
    connection,
    error::{CliError, CliResult, Exit},
    output, settings,
};

const EXAMPLES: &str = "\
Examples:
  star index            show its size on each server, and the progress of its compaction
  star index compact    free the space of deleted objects now, and wait for that
The servers keep serving meanwhile. They also compact by themselves.
`compact` exits with 1 unless every server has confirmed the end. Ctrl-C ends only the wait.";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Action {
    /// All servers remove deleted and replaced objects from their indexes now
    Compact,
}

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct IndexArgs {
    /// What to do instead of showing the indexes
    action: Option<Action>,
}

pub(crate) fn run(global: &GlobalArgs, args: &IndexArgs) -> CliResult {
    let config = settings::load(global)?;
    let runtime = connection::runtime()?;
    if args.action == Some(Action::Compact) {
        return runtime.block_on(compact::run(global, &config));
    }
    let (indexes, missing) = runtime.block_on(survey::indexes_and_missing(global, &config));
    if indexes.is_empty() {
        return Err(CliError::new("no server reports its key index").hint("`star status` shows why"));
    }
    if global.json {
        output::json_line(&json!({ "status": "OK", "servers": indexes, "absent": missing }))?;
        return Ok(Exit::Done);
    }
    for (name, index) in &indexes {
        if index.stars.is_empty() {
            output::line(format!("{name}: all keys are in memory"))?;
        } else {
            key_index::lines(name, index).into_iter().try_for_each(output::line)?;
        }
    }
    for name in missing {
        output::line(format!("{name}: unknown, because it is starting or does not answer"))?;
    }
    Ok(Exit::Done)
}
