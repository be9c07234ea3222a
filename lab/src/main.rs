//! `star-lab`: measures Star beside other systems, and breaks it on purpose. `star bench` and its like start this program.

mod bench;
mod chaos;
mod check;
mod compare;
mod cores;
mod daemon;
mod fault;
mod keys;
mod network;
mod peers;

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use star_cli::{
    CompletionsArgs, ManArgs,
    args::GlobalArgs,
    error::{CliError, CliResult, Exit},
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Benchmarks and fault injection for Star
#[derive(Debug, Parser)]
#[command(name = "star-lab", bin_name = "star", version = star_core::VERSION, about, arg_required_else_help = true)]
struct Cli {
    #[command(flatten)]
    global: GlobalArgs,
    #[command(subcommand)]
    command: Command,
}

/// What to do.
#[derive(Debug, Subcommand)]
enum Command {
    /// Measure a cluster's throughput and latency
    Bench(bench::BenchArgs),
    /// Run the same benchmarks on Star and on other systems
    Compare(compare::CompareArgs),
    /// Inject random faults under load, and check that no write is lost and no read is stale
    Chaos(chaos::ChaosArgs),
    /// Store a directory tree in a temporary cluster, and verify every object on every server
    Demo(star_demo::DemoArgs),
    /// Check whether a recorded history is linearizable
    Check(check::CheckArgs),
    /// Inject a fault: cut a server's links, or crash it
    Fault(fault::FaultArgs),
    /// Print a shell completion script for `star`
    #[command(hide = true)]
    Completions(CompletionsArgs),
    /// Write the manual pages of `star`
    #[command(hide = true)]
    Man(ManArgs),
    /// Run one of CRAQ's processes, as the program `craq` does; for `bench` and `compare`
    #[command(subcommand, hide = true)]
    Craq(craq::cli::Command),
    /// Run one of the processes of the store on Raft, as the program `raft` does; for `bench` and `compare`
    #[command(subcommand, hide = true)]
    Raft(raft_kv::cli::Command),
}

fn main() -> ExitCode {
    let Cli { global, command } = star_cli::args::parse();
    // A client of a load may have a connection to each server.
    star_core::server::make_room(1);
    match run(&global, command) {
        Ok(exit) => exit.into(),
        Err(error) => error.report(global.json).into(),
    }
}

fn run(global: &GlobalArgs, command: Command) -> CliResult {
    match &command {
        Command::Compare(_) => global.refuse_connect("compare", "starts its own clusters")?,
        Command::Chaos(_) => global.refuse_connect("chaos", "starts its own cluster")?,
        Command::Check(_) => global.refuse_connect("check", "reads only local files")?,
        Command::Craq(_) => global.refuse_connect("craq", "uses no Star cluster")?,
        Command::Raft(_) => global.refuse_connect("raft", "uses no Star cluster")?,
        Command::Bench(_) | Command::Demo(_) | Command::Fault(_) | Command::Completions(_) | Command::Man(_) => {}
    }
    match command {
        Command::Bench(args) => bench::run(global, &args),
        Command::Compare(args) => compare::run(global, &args),
        Command::Chaos(args) => chaos::run(global, &args),
        Command::Demo(args) => star_demo::run(global, &args),
        Command::Check(args) => check::run(global, &args),
        Command::Fault(args) => fault::run(global, &args),
        Command::Completions(args) => args.print(complete),
        Command::Man(args) => args.write(complete),
        Command::Craq(process) => other(process.run()),
        Command::Raft(process) => other(process.run()),
    }
}

/// Adds what the commands of this program take.
fn complete(star: clap::Command) -> clap::Command {
    let own = Cli::command();
    own.get_subcommands()
        .filter(|command| !command.is_hide_set())
        .fold(star, |star, command| star.mut_subcommand(command.get_name(), |_| command.clone()))
}

/// How the process of another system ended.
fn other(outcome: anyhow::Result<()>) -> CliResult {
    outcome.map(|()| Exit::Done).map_err(|error| CliError::new(format!("{error:#}")))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    #[test]
    fn the_command_line_contradicts_itself_nowhere() {
        super::Cli::command().debug_assert();
    }
}
