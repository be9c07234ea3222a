//! `craq coordinator`.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use crate::{Coordinator, CoordinatorOptions};
use clap::{
    Args,
    builder::{PathBufValueParser, TypedValueParser},
};
use star_control::LeaseConfig;
use star_core::server::{Limits, bind};

/// What the coordinator is started with.
#[derive(Debug, Args)]
pub struct CoordinatorArgs {
    /// The port to listen on; 0 picks a free one
    #[arg(long, default_value_t = 5200)]
    pub(crate) port: u16,
    /// The IP address to listen on
    #[arg(long, default_value = "127.0.0.1")]
    ip: IpAddr,
    /// The directory for its state; each port gets a subdirectory
    #[arg(long, value_name = "DIRECTORY", default_value = "/dev/shm/craq", value_parser = PathBufValueParser::new().map(star_core::config::expand_home))]
    directory: PathBuf,
}

pub(crate) fn run(args: &CoordinatorArgs) -> anyhow::Result<()> {
    super::log("coordinator")?;
    let runtime = super::runtime()?;
    let listener = bind(&SocketAddr::new(args.ip, args.port).to_string())?;
    let options = CoordinatorOptions {
        limits: Limits::default(),
        lease_ttl: LeaseConfig::default().ttl,
        cluster: super::CLUSTER.to_owned(),
        directory: args.directory.join(format!("coordinator-{}", listener.local_addr()?.port())),
    };
    let coordinator = Coordinator::start_on(listener, &options)?;
    println!("coordinator listens on {}", coordinator.addr());
    Ok(runtime.block_on(super::stop_signal())?)
}
