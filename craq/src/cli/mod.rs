//! The command line: one module per process. The program `craq` is nothing else; `star` has it as well, to start the
//! processes that it measures.

mod client;
mod coordinator;
mod node;

use anyhow::Context as _;
use clap::{Parser, Subcommand};
use star_core::{config::LogConfig, signals::Signals};
use tokio::runtime::{Builder, Runtime};

/// What coordinators and nodes call their cluster.
const CLUSTER: &str = "craq";

const EXAMPLES: &str = "\
Examples (run each in a separate terminal):
  craq coordinator                                        listens on port 5200
  craq node --coordinator 5200                            listens on port 5201
  craq node --coordinator 5200 --port 5202                joins the chain at its tail
  craq client --coordinator 5200 --read 5202              opens a shell; type `help` for its commands";

/// CRAQ: chain replication with apportioned queries
#[derive(Debug, Parser)]
#[command(name = "craq", version = star_core::VERSION, about, after_help = EXAMPLES, arg_required_else_help = true)]
pub struct Cli {
    /// Which process.
    #[command(subcommand)]
    pub command: Command,
}

/// The processes.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the coordinator, which registers nodes, orders the chain and forwards writes to its head
    Coordinator(coordinator::CoordinatorArgs),
    /// Run one node of the chain
    Node(node::NodeArgs),
    /// Open a shell that writes through the coordinator and reads from a chosen node
    Client(client::ClientArgs),
}

impl Command {
    /// Runs the process until it is told to end.
    pub fn run(&self) -> anyhow::Result<()> {
        match self {
            Self::Coordinator(args) => coordinator::run(args),
            Self::Node(args) => node::run(args),
            Self::Client(args) => client::run(args),
        }
    }
}

fn runtime() -> anyhow::Result<Runtime> {
    Builder::new_current_thread().enable_all().build().context("cannot create the async runtime")
}

fn log(name: &str) -> anyhow::Result<()> {
    star_core::logger::init(&LogConfig::default(), name).context("cannot initialize logging")
}

/// Waits until the process is asked to end.
async fn stop_signal() -> std::io::Result<()> {
    Signals::new()?.next().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flags_have_the_defaults_of_their_descriptions() {
        let parse = |words: &[&str]| Cli::try_parse_from(words).expect("good words").command;
        let Command::Coordinator(coordinator) = parse(&["craq", "coordinator"]) else { panic!("a coordinator") };
        let Command::Node(node) = parse(&["craq", "node"]) else { panic!("a node") };
        let Command::Client(client) = parse(&["craq", "client"]) else { panic!("a client") };
        assert_eq!((coordinator.port, node.port), (5200, 5201));
        assert_eq!(node.coordinator, "127.0.0.1:1235");
        assert_eq!((client.coordinator.as_str(), client.read.as_str()), ("127.0.0.1:1234", "127.0.0.1:1235"));
    }
}
