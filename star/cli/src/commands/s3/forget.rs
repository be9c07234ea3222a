//! `star s3 forget`.

use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use serde_json::json;
use star_admin::health::judge;
use star_core::gateways::Message;

use super::heartbeats;
use crate::{
    args::GlobalArgs,
    connection,
    error::{CliError, CliResult, Exit},
    output, settings, status,
};

const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(super) struct ForgetArgs {
    /// The gateway's name in `star status`. A gateway that still runs is listed again with its next heartbeat
    gateway: String,
}

pub(super) fn run(global: &GlobalArgs, args: &ForgetArgs) -> CliResult {
    let config = settings::load(global)?;
    let credentials = config.client_credentials();
    let name = &args.gateway;
    connection::runtime()?.block_on(async {
        let cluster = status::gather(global, &config, TIMEOUT).await;
        let Some(state) = status::newest(&cluster.servers) else {
            return Err(CliError::new("cannot get the status of any server").hint("`star status` shows why"));
        };
        if !judge(&cluster).gateways.0.iter().any(|gateway| gateway.name == *name) {
            return Err(CliError::new(format!("there is no gateway {name:?}")).hint("`star status` lists their names"));
        }
        // The status ignores a gateway that only a minority of the servers still expects.
        let responds = |addr: &String| cluster.servers.iter().any(|line| line.addr == *addr && line.own.is_some());
        let message = Message::Forget(name.clone());
        let sends = heartbeats::receivers(state)
            .into_iter()
            .filter(responds)
            .map(async |addr| heartbeats::send(&status::single_client(&addr, TIMEOUT, &credentials), &message).await);
        join_all(sends).await.into_iter().collect::<Result<(), _>>()
    })?;
    if global.json {
        output::json_line(&json!({"forgotten": name}))?;
    } else {
        output::line(format!("forgot the gateway {name}"))?;
    }
    Ok(Exit::Done)
}
