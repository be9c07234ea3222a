//! `craq node`.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use crate::{
    Coordinator, CraqOptions, CraqServer,
    protocol::{Acks, NodeConfig, Reads},
};
use clap::{
    Args, ValueEnum,
    builder::{PathBufValueParser, TypedValueParser},
};
use star_control::{LeaseConfig, PlanConfig};
use star_core::{
    Incarnation, ServerId,
    network::address,
    server::{Limits, bind},
};

/// What the node is started with.
#[derive(Debug, Args)]
pub struct NodeArgs {
    /// The port to listen on; 0 picks a free one
    #[arg(long, default_value_t = 5201)]
    pub(crate) port: u16,
    /// The IP address to listen on; the other nodes connect to it. Nodes need different ports even on different addresses
    #[arg(long, default_value = "127.0.0.1")]
    ip: IpAddr,
    /// The coordinator: a local port, or host:port
    #[arg(long, default_value = ":1235", value_parser = address)]
    pub(crate) coordinator: String,
    /// The number of chains (shards), each with its own head and tail. Must be the same on all nodes
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1024))]
    chains: u16,
    /// The number of nodes that must register before the chains are created. Later nodes join at the tail
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    begin_with: u16,
    /// Order the chains along different rings, so that they use all links between the first --begin-with nodes. Give it to all
    /// nodes or to none
    #[arg(long)]
    mesh: bool,
    /// How reads are served
    #[arg(long, default_value = "apportioned")]
    reads: ReadsArg,
    /// The capacity of the store, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 256 << 20, value_parser = star_core::config::units::parse_size)]
    capacity: u64,
    /// The directory of the shared-memory store
    #[arg(long, value_name = "DIRECTORY", default_value = "/dev/shm/craq", value_parser = PathBufValueParser::new().map(star_core::config::expand_home))]
    directory: PathBuf,
    /// Let any client inject faults, such as cut links. For tests only
    #[arg(long)]
    faults: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum ReadsArg {
    /// Any node serves reads, and asks the tail if the key has a write in flight
    Apportioned,
    /// Only the tail serves reads: chain replication without apportioned queries
    Tail,
    /// Any node returns its latest committed value, which may be stale
    Eventual,
}

impl From<ReadsArg> for Reads {
    fn from(reads: ReadsArg) -> Self {
        match reads {
            ReadsArg::Apportioned => Self::Apportioned,
            ReadsArg::Tail => Self::Tail,
            ReadsArg::Eventual => Self::Eventual,
        }
    }
}

pub(crate) fn run(args: &NodeArgs) -> anyhow::Result<()> {
    let listener = bind(&SocketAddr::new(args.ip, args.port).to_string())?;
    let port = listener.local_addr()?.port();
    let name = format!("node-{port}");
    super::log(&name)?;
    let runtime = super::runtime()?;
    let options = CraqOptions {
        node: NodeConfig {
            reads: args.reads.into(),
            acks: Acks::Chain,
            mesh_nodes: if args.mesh { args.begin_with } else { 0 },
            ..NodeConfig::new(ServerId::default(), &name, Incarnation::default(), args.chains)
        },
        cluster: super::CLUSTER.to_owned(),
        limits: Limits::default(),
        // Ports of one machine are different, so no two nodes of it share a file.
        store_path: args.directory.join(&name),
        store_capacity_bytes: args.capacity,
        control: Coordinator::control_of(&args.coordinator),
        plan: PlanConfig {
            stars: args.chains,
            initial_servers: usize::from(args.begin_with),
            replicas: None,
            follow_alive: true,
        },
        lease: LeaseConfig::default(),
        allows_faults: args.faults,
    };
    let node = CraqServer::start_on(listener, options)?;
    println!("{name} listens on {}", node.addr());
    let mut failure = node.failure();
    let outcome = runtime.block_on(async {
        tokio::select! {
            stopped = super::stop_signal() => stopped.map_err(anyhow::Error::from),
            failed = failure.wait_for(Option::is_some) => {
                let why = failed.ok().and_then(|why| why.as_ref().map(ToString::to_string)).unwrap_or_else(|| "its thread exited unexpectedly".to_owned());
                Err(anyhow::anyhow!("the node failed: {why}"))
            }
        }
    });
    node.stop();
    outcome
}
