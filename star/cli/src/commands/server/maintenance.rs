//! `star server maintenance`: announces that a server will be absent for a while, so that its stars are not copied meanwhile.

use std::time::Duration;

use clap::Args;
use serde_json::json;
use star_control::{
    Standing,
    placement::{PlacementDocument, unix_time},
};
use star_core::config::{Config, units::parse_duration};

use super::state;
use crate::{
    args::GlobalArgs,
    error::{CliError, CliResult, Exit},
    output,
    status::storage::deadline,
};

const DURATION_MAX: Duration = Duration::from_hours(365 * 24);

#[derive(Debug, Args)]
pub(super) struct MaintenanceArgs {
    /// Server name
    name: String,
    /// How long the server may be absent from now on, such as 4h
    #[arg(long = "for", value_name = "TIME", default_value = "1h", value_parser = parse_duration)]
    duration: Duration,
    /// End the maintenance now
    #[arg(long, conflicts_with = "duration")]
    end: bool,
}

pub(super) async fn run(global: &GlobalArgs, config: &Config, args: &MaintenanceArgs) -> CliResult {
    let MaintenanceArgs { name, duration, end } = args;
    if *duration > DURATION_MAX {
        return Err(CliError::usage("--for must be at most 365 days")
            .hint("for a server that will not return, use `star server drain`"));
    }
    let plane = star::control_plane(config)?;
    let (_, state) = state(&plane).await?;
    let servers =
        || state.servers.iter().filter(|server| server.standing != Standing::Removed && server.machine.is_empty());
    if servers().all(|server| server.name != *name) {
        let hint = format!("the servers are {}", state.names(servers().map(|server| server.id)));
        return Err(CliError::usage(format!("there is no server {name:?}")).hint(hint));
    }
    let until_ms = (!end).then(|| (unix_time() + *duration).as_millis() as u64);
    let change = |document: &mut PlacementDocument| {
        document.maintenance.remove(name);
        document.maintenance.extend(until_ms.map(|until_ms| (name.clone(), until_ms)));
    };
    PlacementDocument::update(&plane, change).await?;
    if global.json {
        output::json_line(&json!({ "status": "OK", "server": name, "until_ms": until_ms }))?;
    } else if *end {
        output::line(format!("server {name} is not in maintenance"))?;
    } else {
        output::line(format!("server {name} is in maintenance until {}", deadline(*duration)))?;
    }
    if !end && state.level() < 4 {
        output::note("warning: servers of releases before 0.2.0 ignore this, and replace an absent server at once");
    } else if !end && state.stars.iter().any(|view| view.members.len() == 2) {
        output::note("warning: a star with only one copy left is copied at once, also during maintenance");
    }
    Ok(Exit::Done)
}
