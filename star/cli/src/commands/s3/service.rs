//! Embeds the gateway's operations in a command that changes the settings of buckets.

use std::{sync::Arc, time::Duration};

use star_core::{config::Config, security::KeyRecord};
use star_s3::{AccessKey, Keys, Settings, embedded::Service};

use super::deny_rules::DenyRules;
use crate::{args::GlobalArgs, connection, error::CliError};

/// Returns the gateway's operations. Policies may name `keys`, and their denies reach the servers.
pub(crate) async fn connect(
    global: &GlobalArgs,
    config: &Config,
    timeout: Duration,
    keys: &[KeyRecord],
) -> Result<Service, CliError> {
    let keys = Keys::fixed(keys.iter().map(AccessKey::from_record).collect());
    let settings = Settings { deny_store: Some(Arc::new(DenyRules::new(global, config))), ..Settings::default() };
    let addrs: Vec<_> = connection::servers(&global.connect, config).into_iter().map(|(_, addr)| addr).collect();
    let options = connection::without_frame_limit(connection::options(config, timeout, star::Transport::Tcp));
    Ok(Box::pin(Service::connect(&addrs, options, keys, settings)).await?)
}
