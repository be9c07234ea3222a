//! `star fault`: cuts a server's links and ends servers like a crash, to see how a cluster takes it.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use star_core::{message::Fault, security::Credentials};

use crate::{
    args::GlobalArgs,
    connection,
    error::{CliError, CliResult},
    faults, output, settings, status,
};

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
        let addr = addr_of(&known, at, args.timeout, &credentials).await?;
        have(global, at, &addr, &fault, args.timeout, &credentials).await
    })
}

/// Where the server of this name listens, by what is known, or by what the others say.
pub(super) async fn addr_of(
    known: &[(String, String)],
    name: &str,
    timeout: Duration,
    credentials: &Credentials,
) -> Result<String, CliError> {
    if let Some((_, addr)) = known.iter().find(|(known, _)| known == name) {
        return Ok(addr.clone());
    }
    let cluster = status::gather_with(known, timeout, credentials).await;
    let names: Vec<&str> = cluster.servers.iter().map(|server| server.name.as_str()).collect();
    let unknown = || CliError::unknown_server(name, &names.join(", "));
    cluster.servers.iter().find(|server| server.name == name).map(|server| server.addr.clone()).ok_or_else(unknown)
}

/// Has the fault, and says what came of it.
pub(super) async fn have(
    global: &GlobalArgs,
    name: &str,
    addr: &str,
    fault: &Fault,
    timeout: Duration,
    credentials: &Credentials,
) -> CliResult {
    let failed_links = faults::ask(addr, fault, timeout, credentials).await?;
    let has_ended = *fault == Fault::FailProcess;
    let state = if has_ended { json!({"ended": true}) } else { json!({"failed_links": failed_links}) };
    let what = match &failed_links[..] {
        _ if has_ended => "has exited".to_owned(),
        [] => "has no cut links".to_owned(),
        links => format!("has cut its links to {}", links.join(", ")),
    };
    output::result(global, &json!({"status": "OK", "at": name, "server": state}), format!("server {name} {what}"))
}
