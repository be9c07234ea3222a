//! Checks that no server of the cluster runs, as far as that is visible from this machine.

use std::{collections::BTreeSet, time::Duration};

use star_core::{
    cluster::ServerInfo,
    config::Config,
    network::{Cause, NetworkError},
};
use tokio::task::JoinSet;

use crate::{connection, error::CliError, status};

const TIMEOUT: Duration = Duration::from_secs(3);

/// Fails if one of these servers responds. Also fails if one accepts the connection and gives no status, as a paused process does,
/// unless it is in `assumed_stopped`.
pub(super) fn check_stopped(
    config: &Config,
    servers: Vec<ServerInfo>,
    assumed_stopped: &[String],
) -> Result<(), CliError> {
    let servers: BTreeSet<(String, String)> = servers.into_iter().map(|server| (server.name, server.addr)).collect();
    let responses = connection::runtime()?.block_on(async {
        let ask = |(name, addr): (String, String)| {
            let client = status::single_client(&addr, TIMEOUT, &config.admin_credentials());
            async move { (name, addr, status::ask_through(&client).await) }
        };
        servers.into_iter().filter(|(_, addr)| !addr.is_empty()).map(ask).collect::<JoinSet<_>>().join_all().await
    });
    let mut running = BTreeSet::new();
    let mut silent = BTreeSet::new();
    for (name, addr, response) in responses {
        match response {
            // Another cluster may have taken over the address of a lost server.
            Ok(status) if status.cluster.as_ref().is_none_or(|state| state.name() == config.cluster.name) => {
                running.insert(format!("{name} at {addr}"));
            }
            Ok(_) => {}
            Err(NetworkError::Unreachable { cause, .. }) if !cause.is_refusal() && cause != Cause::AwaitsUpgrade => {}
            Err(_) if assumed_stopped.contains(&name) => {}
            Err(_) => drop(silent.insert(format!("{name} at {addr}"))),
        }
    }
    if !running.is_empty() {
        return Err(CliError::new(format!(
            "cannot recover while servers are running: {}",
            Vec::from_iter(running).join(", ")
        ))
        .hint(
            "stop all servers first. If a majority of the voters can still start, start them instead of recovering",
        ));
    }
    if !silent.is_empty() {
        let silent = Vec::from_iter(silent).join(", ");
        return Err(CliError::new(format!(
            "cannot recover: {silent} accepted a connection and gave no status, so it may be paused"
        ))
        .hint("kill that process. If it is not a Star server, add --assume-stopped NAME"));
    }
    Ok(())
}
