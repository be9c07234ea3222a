//! `star check`: is a recorded history linearizable?

use std::{fs::File, io::BufReader, path::PathBuf};

use clap::Args;
use star_cli::{
    args::GlobalArgs,
    error::{CliError, CliResult, Exit},
    output::{self, BAD, GOOD, STRONG},
};
use star_core::Clock;
use star_history::{
    History, Judgement,
    linearizable::{Verdict, wgl},
};

const EXAMPLES: &str = "\
Example:
  star bench --seconds 5 --history run.jsonl && star check run.jsonl
Two independent checkers run: one uses the versions, the other searches for a valid order of the operations.
Exit code 0: linearizable. 1: not linearizable, or undecided.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CheckArgs {
    /// History file from `star bench --history`: one JSON object per line
    file: PathBuf,
    /// Maximum number of states to search per key
    #[arg(long, value_name = "COUNT", default_value_t = wgl::STATES_MAX)]
    states: usize,
}

pub(crate) fn run(global: &GlobalArgs, args: &CheckArgs) -> CliResult {
    let begin = Clock.now();
    let file = File::open(&args.file)
        .map_err(|error| CliError::from(error).context(format!("cannot open {}", args.file.display())))?;
    let history = History::read(BufReader::with_capacity(1 << 20, file))
        .map_err(|error| CliError::from(error).context(format!("cannot read {}", args.file.display())))?;
    if history.operations().is_empty() {
        return Err(CliError::new(format!(
            "{} contains no operations, so there is nothing to check",
            args.file.display()
        ))
        .hint("`star bench --history FILE` writes a history"));
    }
    let read = Clock.now().since(begin);
    let judgement = Judgement::of(&history, args.states);
    if global.json {
        output::json_line(&judgement.json())?;
    } else {
        output::line(format!(
            "{} operations on {} keys, read in {}",
            output::count(judgement.operations as u64),
            output::count(judgement.keys as u64),
            output::seconds(read)
        ))?;
        print(&judgement)?;
    }
    Ok(if judgement.is_linearizable() { Exit::Done } else { Exit::Error })
}

/// Prints a judgement for people.
pub(crate) fn print(judgement: &Judgement) -> std::io::Result<()> {
    for (name, verdict, took) in &judgement.verdicts {
        let took = output::seconds(*took);
        match verdict {
            Verdict::Linearizable => output::line(format!("by {name}: linearizable ({took})"))?,
            Verdict::Violation(violation) => {
                output::line(format!("by {name}: NOT linearizable ({took})\n{}", violation.to_string().trim_end()))?;
            }
            Verdict::Undecided { key, why } => {
                output::line(format!("by {name}: undecided for key {key:?}: {why} ({took})"))?;
            }
        }
    }
    if judgement.is_contradiction() {
        let text = "the checkers contradict each other: please report this bug, and attach the history";
        output::line(format!("{BAD}{text}{BAD:#}"))?;
    }
    match judgement.word() {
        "linearizable" => output::line(format!("{GOOD}linearizable{GOOD:#}")),
        "undecided" => output::line(format!("{STRONG}undecided{STRONG:#}: allow more states with --states")),
        _ => output::line(format!("{BAD}NOT linearizable{BAD:#}")),
    }
}
