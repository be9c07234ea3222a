//! `star fault`: cuts a server's links and ends servers like a crash, to see how a cluster takes it.

use std::time::Duration;

use clap::{Args, Subcommand};
use star_cli::{
    args::GlobalArgs,
    connection,
    error::{CliError, CliResult},
    faults, settings,
};
use star_core::message::Fault;

const EXAMPLES: &str = "\
Examples:
  star fault fail-link --at a b      a drops all messages to and from b
  star fault fix-link --at a b
  star fault fail-process --at c     c exits immediately, as with kill -9
Servers accept these commands only with [faults] allow = true. `star chaos` injects random faults and checks the results.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct FaultArgs {
    #[command(subcommand)]
    what: What,
    /// The server to inject the fault into
    #[arg(long, value_name = "SERVER", global = true, required = false)]
    at: Option<String>,
    /// Timeout for each request
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = star_core::config::units::parse_duration, global = true)]
    timeout: Duration,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Cut the link to another server
    FailLink {
        /// The other server
        server: String,
    },
    /// Restore the link to another server
    FixLink {
        /// The other server
        server: String,
    },
    /// Crash the server's process
    FailProcess,
}

pub(crate) fn run(global: &GlobalArgs, args: &FaultArgs) -> CliResult {
    let at = args.at.as_deref().ok_or_else(|| {
        CliError::usage("no target server for the fault").hint("name one with --at: star fault fail-link --at a b")
    })?;
    let fault = match &args.what {
        What::FailLink { server } => Fault::FailLink { server: server.into() },
        What::FixLink { server } => Fault::FixLink { server: server.into() },
        What::FailProcess => Fault::FailProcess,
    };
    let config = settings::load(global)?;
    let (known, credentials) = (connection::servers(&global.connect, &config), config.client_credentials());
    connection::runtime()?.block_on(async {
        let addr = faults::addr_of(&known, at, args.timeout, &credentials).await?;
        faults::have(global, at, &addr, &fault, args.timeout, &credentials).await
    })
}
