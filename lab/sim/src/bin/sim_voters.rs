//! `sim_voters`: runs the simulation of the control plane's membership changes.

use std::process::ExitCode;

use star_sim::voters::{Bug, run};

const USAGE: &str = "\
sim_voters: simulates changes of the embedded control plane's voters, with crashes, partitions and lost disks

  --seeds N    run the seeds from 0 to N, without N (default 10000)
  --seed N     run one seed, and print its faults, elections and changes
  --bug NAME   plant a bug, to check that it is detected

Exit code 0: no seed failed; 1: a seed failed; 2: invalid usage.";

struct Options {
    seeds: std::ops::Range<u64>,
    trace: bool,
    bug: Option<Bug>,
}

fn main() -> ExitCode {
    if std::env::args().any(|word| word == "-h" || word == "--help") {
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    }
    let Options { seeds, trace, bug } = match parse(std::env::args().skip(1)) {
        Ok(options) => options,
        Err(why) => {
            eprintln!("{why}\n\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    let mut changes = 0;
    let mut losses = 0;
    for seed in seeds {
        match run(seed, bug, trace) {
            Ok(summary) => {
                changes += summary.voter_changes;
                losses += summary.lost_voters;
            }
            Err(why) => {
                eprintln!("seed {seed} fails: {why}");
                return ExitCode::FAILURE;
            }
        }
    }
    println!("no seed failed, with {changes} changes of the voters and {losses} lost disks of voters");
    ExitCode::SUCCESS
}

fn parse(mut words: impl Iterator<Item = String>) -> Result<Options, String> {
    let mut options = Options { seeds: 0..10_000, trace: false, bug: None };
    while let Some(word) = words.next() {
        let value = words.next().unwrap_or_default();
        let number = || value.parse::<u32>().map(u64::from).map_err(|_| format!("{word} needs a number"));
        match word.as_str() {
            "--seeds" => options.seeds = 0..number()?,
            "--seed" => {
                options.seeds = number()?..number()? + 1;
                options.trace = true;
            }
            "--bug" => {
                let bug = Bug::ALL.into_iter().find(|bug| format!("{bug:?}") == value);
                options.bug = Some(bug.ok_or_else(|| format!("--bug must be one of {:?}", Bug::ALL))?);
            }
            _ => return Err(format!("{word} is not an option")),
        }
    }
    Ok(options)
}
