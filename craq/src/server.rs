//! [`CraqServer`]: one node, on threads of its own; see [`star_host`].

use std::{net::TcpListener, ops::Deref, path::PathBuf};

use star_control::{LeaseConfig, PlanConfig, StoreFacts};
use star_core::security::Security;
use star_core::{
    config::GroupAccess,
    server::{BindError, Limits},
};
use star_host::{Companions, Company, ControlOptions, ControlPlane, Host, HostError, HostOptions, new_incarnation};
use star_objstore::{MappedStore, OpenError};

use crate::protocol::{CraqNode, NodeConfig};

type Node = CraqNode<MappedStore>;

/// Everything that one node needs to know before it starts.
#[derive(Clone, Debug)]
pub struct CraqOptions {
    /// The protocol's settings and the node's name, unique in the cluster; number and life get filled in.
    pub node: NodeConfig,
    /// The cluster's name; the same at all nodes.
    pub cluster: String,
    /// How much is taken from outside.
    pub limits: Limits,
    /// The file of the mapped store.
    pub store_path: PathBuf,
    /// Bytes for objects in the mapped store.
    pub store_capacity_bytes: u64,
    /// Where views and leases are kept: at a coordinator, or at nodes of the cluster, or at a Redis.
    pub control: ControlOptions,
    /// What the views should look like; each star of it is a chain.
    pub plan: PlanConfig,
    /// How long leases run.
    pub lease: LeaseConfig,
    /// Whether clients may ask for faults.
    pub allows_faults: bool,
}

/// Why a node or a coordinator cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// It cannot listen.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// Its store cannot be made.
    #[error(transparent)]
    Store(#[from] OpenError),
    /// It cannot be run.
    #[error(transparent)]
    Host(#[from] HostError),
}

/// A running node. Dropping it stops it.
#[derive(Debug)]
pub struct CraqServer {
    host: Host<Node>,
}

impl CraqServer {
    /// Starts a node on a socket from [`star_core::server::bind`]; it joins its chains by itself.
    pub fn start_on(listener: TcpListener, options: CraqOptions) -> Result<Self, StartError> {
        let CraqOptions { mut node, cluster, limits, store_path, control, plan, lease, allows_faults, .. } = options;
        let incarnation = new_incarnation();
        node.incarnation = incarnation;
        let plane = ControlPlane::start(&control, &cluster, &node.name, lease.ttl)?;
        if let Some(directory) = store_path.parent() {
            std::fs::create_dir_all(directory).map_err(HostError::from)?;
        }
        let store = MappedStore::create(&star_objstore::Options {
            path: store_path.clone(),
            capacity_bytes: options.store_capacity_bytes,
            entries_max: None,
            stars: node.stars,
            cluster: cluster.clone(),
            incarnation,
            group: GroupAccess::None,
            huge_pages: false,
        })?;
        let (name, claims) = (node.name.clone(), Vec::new());
        let store_facts = StoreFacts { is_temporary: true, ..StoreFacts::default() };
        let security = Security::without_keys(listener.local_addr().map_err(HostError::from)?).into();
        let host = HostOptions {
            name,
            addr: None,
            zone: String::new(),
            cluster,
            incarnation,
            store_path,
            claims,
            journal_directory: None,
            is_durable: false,
            journal: None,
            failing: None,
            store: store_facts,
            limits,
            plane,
            plan,
            placement: star_host::PlacementOptions {
                leaders: star_control::plan::Leaders::Spread,
                ..star_host::PlacementOptions::default()
            },
            lease,
            allows_faults,
            company: Company { security, ..Company::default() },
        };
        let protocol = move || CraqNode::new(node, store);
        Ok(Self { host: Host::start(listener, host, protocol, |_| Companions::none())? })
    }

    /// See [`Host::stop`].
    pub fn stop(self) {
        self.host.stop();
    }
}

impl Deref for CraqServer {
    type Target = Host<CraqNode<MappedStore>>;

    fn deref(&self) -> &Self::Target {
        &self.host
    }
}
