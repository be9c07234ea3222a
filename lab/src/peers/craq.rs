//! CRAQ's processes: a coordinator, and nodes that form the chains.

use clap::ValueEnum;
use star::{Options, StarClient};
use star_bench::{System, Target};
use star_cli::{error::CliError, names::free_ports};
use star_control::ClusterState;
use star_core::security::Credentials;

use super::{Group, Wanted, unique_name};
use crate::daemon::Daemon;

/// How CRAQ's chains are laid over its nodes, and where clients send writes. The best layout depends on what limits the load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum CraqLayout {
    /// One chain, as in the paper; clients write to its head. This makes the largest batches
    Single,
    /// Eight chains on one ring; clients choose a server as they do for Star's eight stars
    #[default]
    Ring,
    /// N (N - 1) chains on N - 1 different rings, so that every link carries the same share; clients write to the heads
    Mesh,
}

impl CraqLayout {
    /// Returns its name on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Single => "single",
            Self::Ring => "ring",
            Self::Mesh => "mesh",
        }
    }

    /// Returns whether clients send every write to the head of its chain, which saves forwarding it.
    pub(crate) fn writes_to_head(self) -> bool {
        self != Self::Ring
    }

    fn chains(self, nodes: usize) -> usize {
        match self {
            Self::Single => 1,
            Self::Ring => 8,
            Self::Mesh => (nodes * (nodes - 1)).clamp(1, 1024),
        }
    }
}

/// Every node takes writes, which it passes on to the head of their chain, and answers reads by itself, also from its
/// mapped store.
pub(super) async fn group(wanted: &Wanted) -> Result<Group, CliError> {
    let mut group = Group::new(System::Craq)?;
    let stores = wanted.store_directory.join(unique_name("craq"));
    group.directories.push(stores.clone());
    group.new_directory = (!wanted.store_directory.exists()).then(|| wanted.store_directory.clone());
    let (first, chains) = (&wanted.hosts[0], wanted.craq_layout.chains(wanted.hosts.len()));
    let ports = free_ports(wanted.hosts.len() + 1)?;
    let (coordinator, nodes) = (ports[0], &ports[1..]);
    let text = |word: &str| word.to_owned();
    let directory = group.directory().display().to_string();
    let own = [text("--port"), coordinator.to_string(), text("--directory"), directory, format!("--ip={}", first.ip)];
    let args = [&[text("coordinator")], &own[..]].concat();
    group.daemons.push(Daemon::start_own("craq", &args, group.directory(), (first, 0))?);
    let coordinator = first.addr(coordinator);
    for (number, (host, port)) in wanted.hosts.iter().zip(nodes).enumerate() {
        let args = [
            [text("node"), text("--port"), port.to_string()],
            [text("--chains"), chains.to_string(), format!("--begin-with={}", nodes.len())],
            [text("--coordinator"), coordinator.clone(), format!("--capacity={}", wanted.capacity_bytes)],
            [text("--directory"), stores.display().to_string(), format!("--ip={}", host.ip)],
        ];
        let mut args = args.concat();
        args.extend((wanted.craq_layout == CraqLayout::Mesh).then(|| text("--mesh")));
        group.daemons.push(Daemon::start_own("craq", &args, group.directory(), (host, number + 1))?);
        let store = Some(stores.join(format!("node-{port}")));
        group.targets.push(Target { addr: host.addr(*port), store });
    }
    group.daemons[0].ready(async || serves(&coordinator, nodes.len(), chains).await).await?;
    Ok(group)
}

/// Whether all chains consist of all nodes, as the coordinator knows them.
async fn serves(coordinator: &str, nodes: usize, chains: usize) -> bool {
    let Some(cluster) = cluster(coordinator).await else { return false };
    let is_whole = |view: &star_control::View| view.serving().count() == nodes && view.learners.is_empty();
    cluster.stars.len() == chains && cluster.stars.iter().all(is_whole)
}

async fn cluster(coordinator: &str) -> Option<ClusterState> {
    let mut options = Options::one_server();
    // A key file in the environment is that of a Star cluster.
    options.network.credentials = Credentials::none();
    let client = StarClient::connect(&[coordinator.to_owned()], options).await.ok()?;
    let (_, status) = client.status().await.into_iter().next()?;
    let mut status: serde_json::Value = serde_json::from_str(&status.ok()?).ok()?;
    serde_json::from_value(status["cluster"].take()).ok()
}
