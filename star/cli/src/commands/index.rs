//! `star index`: shows or sets whether the servers of a cluster may keep keys in an index on disk.

use clap::{Args, ValueEnum};
use serde_json::json;
use star_control::key_index::{is_enabled, read_choice, write_choice};

use super::server::state;
use crate::{
    args::GlobalArgs,
    connection,
    error::{CliResult, Exit},
    output, settings,
};

/// The feature level of servers that have a key index.
const INDEX_LEVEL: u32 = 4;

const EXAMPLES: &str = "\
Examples:
  star index       show whether it is on
  star index on    let keys move to disk when memory is short
The servers notice a change within seconds, and keep serving. `star status` shows how many keys are on disk.
A server's own setting [store] key_index = \"on\" or \"off\" takes precedence.
Releases before 0.2.0 cannot open a journal that has an index.";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Choice {
    /// Keys move to disk when memory is short
    On,
    /// No further index is created. Each existing one is removed once all keys fit into memory
    Off,
}

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct IndexArgs {
    /// The new setting of the cluster
    choice: Option<Choice>,
}

pub(crate) fn run(global: &GlobalArgs, args: &IndexArgs) -> CliResult {
    let config = settings::load(global)?;
    let is_on = connection::runtime()?.block_on(async {
        let plane = star::control_plane(&config)?;
        let (_, state) = state(&plane).await?;
        if let Some(choice) = args.choice {
            write_choice(&plane, choice == Choice::On).await?;
        }
        if state.level() < INDEX_LEVEL {
            output::note("some servers are older than 0.2.0, and keep all keys in memory until you upgrade them");
        }
        Ok::<_, crate::error::CliError>(is_enabled(read_choice(&plane).await?, &state))
    })?;
    if global.json {
        output::json_line(&json!({ "status": "OK", "key_index": is_on }))?;
    } else if is_on {
        output::line("the key index is on: keys move to disk when a server's memory is short")?;
    } else {
        output::line(
            "the key index is off: no further one is created. A server without one refuses new keys when its memory is full",
        )?;
    }
    Ok(Exit::Done)
}
