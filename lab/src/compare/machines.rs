//! Starts Star's or CRAQ's protocol on mapped stores, as a cluster in virtual time.

use std::fs;

use star_bench::{
    System,
    virtual_time::{Cluster, INCARNATION, Network},
};
use star_cli::{args::GlobalArgs, error::CliError, settings};
use star_core::{config::GroupAccess, ids::ServerId};
use star_objstore::MappedStore;

use super::measure::Load;
use crate::peers::unique_name;

/// Returns the cluster, and its number of shards. CRAQ has one chain.
pub(super) fn start(
    global: &GlobalArgs,
    load: &Load<'_>,
    system: &System,
    network: Network,
) -> Result<(Cluster, u16), CliError> {
    let config = settings::load(global)?;
    let stars = if *system == System::Craq { 1 } else { config.cluster.stars_of_new_cluster() };
    let parent = &config.store.directory;
    let is_new = !parent.exists();
    let directory = parent.join(unique_name("virtual"));
    fs::create_dir_all(&directory)?;
    let create = |id: ServerId| {
        MappedStore::create(&star_objstore::Options {
            path: directory.join(id.0.to_string()),
            capacity_bytes: load.capacity_bytes,
            entries_max: None,
            stars,
            cluster: "virtual".to_owned(),
            incarnation: INCARNATION,
            group: GroupAccess::None,
            huge_pages: false,
        })
    };
    let ids = (0..load.hosts.len() as u16).map(ServerId);
    let stores: Result<Vec<MappedStore>, _> = ids.clone().map(create).collect();
    // No other process reads the stores, so they need no names, and nothing is left after a crash.
    fs::remove_dir_all(&directory)?;
    if is_new {
        // Fails if others have files there, and then it should.
        let _ = fs::remove_dir(parent);
    }
    let stores = ids.zip(stores.map_err(|error| CliError::new(error.to_string()))?);
    let cluster = if *system == System::Craq {
        use craq::protocol::{CraqNode, NodeConfig};
        let node = |(id, store)| CraqNode::new(NodeConfig::new(id, "virtual", INCARNATION, stars), store);
        Cluster::start(stores.map(node).collect(), stars, network)
    } else {
        use star::protocol::{NodeConfig, StarNode};
        let node = |(id, store)| StarNode::new(NodeConfig::new(id, "virtual", INCARNATION, stars), store);
        Cluster::start(stores.map(node).collect(), stars, network)
    };
    Ok((cluster?, stars))
}
