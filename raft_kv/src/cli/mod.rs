//! The command line: one module per process. The program `raft` is nothing else; `star` has it as well, to start the
//! processes that it measures.

mod client;
mod server;

use std::io::{BufRead, IsTerminal, Write};

use anyhow::Context as _;
use clap::{Args, Parser, Subcommand};
use star_core::network::address;
use tokio::runtime::{Builder, Runtime};

const EXAMPLES: &str = "\
Examples, each in a terminal of its own:
  raft server 1        the first of three servers, on port 7201; type `help` for its commands
  raft server 2
  raft server 3
  raft client 1        put and get values; type `help` for the syntax";

/// A key-value store on Raft
#[derive(Debug, Parser)]
#[command(name = "raft", version = star_core::VERSION, about, after_help = EXAMPLES, arg_required_else_help = true)]
pub struct Cli {
    /// Which process.
    #[command(subcommand)]
    pub command: Command,
}

/// The processes.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run one server, with a shell on stdin
    Server(server::ServerArgs),
    /// Run a client shell to put and get values
    Client(client::ClientArgs),
}

impl Command {
    /// Runs the process until it is told to end.
    pub fn run(&self) -> anyhow::Result<()> {
        match self {
            Self::Server(args) => server::run(args),
            Self::Client(args) => client::run(args),
        }
    }
}

/// The servers, as all processes have to be told of them.
#[derive(Clone, Debug, Args)]
struct ServersArgs {
    /// All servers, ordered by number: a local port or host:port each
    #[arg(long, value_name = "ADDRESS,…", value_delimiter = ',', default_value = "7201,7202,7203",
        value_parser = address)]
    servers: Vec<String>,
}

fn runtime() -> anyhow::Result<Runtime> {
    Builder::new_current_thread().enable_all().build().context("cannot create the async runtime")
}

/// Reads lines from stdin until it ends or `take` says so, and prints what `take` makes of each.
fn read_lines(prompt: &str, mut take: impl FnMut(&str) -> Option<anyhow::Result<String>>) -> anyhow::Result<()> {
    let (mut input, is_terminal) = (std::io::stdin().lock(), std::io::stdin().is_terminal());
    loop {
        if is_terminal {
            print!("{prompt}> ");
            std::io::stdout().flush()?;
        }
        let mut line = String::new();
        if input.read_line(&mut line)? == 0 {
            return Ok(());
        }
        match take(line.trim()) {
            None => return Ok(()),
            Some(Ok(answer)) if answer.is_empty() => {}
            Some(Ok(answer)) => println!("{answer}"),
            Some(Err(error)) => println!("error: {error:#}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flags_have_the_defaults_of_their_descriptions() {
        let parse = |words: &[&str]| Cli::try_parse_from(words).map(|cli| cli.command);
        let Ok(Command::Server(server)) = parse(&["raft", "server", "2"]) else { panic!("a server") };
        assert_eq!(server.servers.servers, ["127.0.0.1:7201", "127.0.0.1:7202", "127.0.0.1:7203"]);
        assert!(!server.faults);
        assert!(parse(&["raft", "client", "999"]).is_ok() && parse(&["raft", "server", "0"]).is_err());
        assert!(parse(&["raft", "client", "1", "--servers", ":1,other:2"]).is_ok());
    }
}
