//! How a server is set up, and why it may not start.

use std::{
    net::{SocketAddr, TcpListener},
    path::PathBuf,
    time::Duration,
};

use star_control::{LeaseConfig, PlanConfig};
use star_core::{
    Incarnation, ServerId,
    config::{Backend, Config, GroupAccess, ReaderIo, SyncMode},
    server::{BindError, Limits, bind_for},
};
use star_host::{ControlOptions, HostError};
use star_objstore::{OpenError, journal::JournalError};

use crate::protocol::NodeConfig;

/// Everything that one server needs to know before it starts.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// Its name, unique in the cluster.
    pub name: String,
    /// Where others find it: `host:port`.
    pub addr: String,
    /// Where it listens, if not there: a host, or `host:port`. Empty: at `addr`.
    pub listen: String,
    /// The cluster's name; the same at all servers.
    pub cluster: String,
    /// The protocol's settings; who the server is gets filled in.
    pub node: NodeConfig,
    /// How much is taken from outside.
    pub limits: Limits,
    /// Threads that write, each for stars of its own; they share memory, reader threads and limits. 0 is as good as 1.
    pub writers: usize,
    /// Threads that answer reads, beside those that write; 0 for one for every two processors.
    pub readers: usize,
    /// How these threads wait for their sockets.
    pub reader_io: ReaderIo,
    /// The file of the mapped store.
    pub store_path: PathBuf,
    /// Bytes for objects in the mapped store.
    pub store_capacity_bytes: u64,
    /// The most keys in the mapped store; `None` for what fits its capacity.
    pub store_entries_max: Option<u64>,
    /// What users of the file's group may do with it.
    pub store_group: GroupAccess,
    /// Whether to ask for pages of 2 MiB.
    pub store_huge_pages: bool,
    /// Where the server keeps its journal; `None`: it keeps none.
    pub journal: Option<PathBuf>,
    /// Whether writes are acknowledged before they are on disk, and synced soon after.
    pub syncs_soon: bool,
    /// How fast the scrubber reads the journal. 0 turns it off.
    pub scrub_bytes_per_second: u64,
    /// If it keeps none: where one would be, which an earlier run may have left.
    pub unused_journal: Option<PathBuf>,
    /// Whether the store stays when the server ends and nobody takes over from it, so that a start goes on with it.
    pub keeps_store: bool,
    /// Whether people have given up the objects that no store of a living server has: the server replaces a store that it cannot
    /// use, and does not wait for servers that are missing.
    pub lose_objects: bool,
    /// Where views and leases are kept.
    pub control: ControlOptions,
    /// What the views should look like.
    pub plan: PlanConfig,
    /// How long leases run.
    pub lease: LeaseConfig,
    /// Whether clients may ask for faults.
    pub allows_faults: bool,
}

impl ServerOptions {
    /// What the configuration says of the server of this name.
    pub fn from_config(config: &Config, name: &str) -> Result<Self, StartError> {
        let servers = &config.cluster.servers;
        let Some(index) = servers.iter().position(|server| server.name == name) else {
            let known: Vec<&str> = servers.iter().map(|server| server.name.as_str()).collect();
            return Err(StartError::UnknownServer { name: name.to_owned(), known: known.join(", ") });
        };
        let (cluster, limits, replication) = (&config.cluster, &config.limits, &config.replication);
        let journal = Some(config.journal_directory().join(&cluster.name).join(name));
        Ok(Self {
            name: name.to_owned(),
            addr: servers[index].addr.clone(),
            listen: cluster.listen.clone(),
            cluster: cluster.name.clone(),
            node: NodeConfig {
                key_bytes_max: limits.key_bytes_max as usize,
                value_bytes_max: limits.value_bytes_max as usize,
                buffer_bytes_max: limits.buffer_bytes_max,
                route: replication.route,
                chain_from_bytes: replication.chain_from_bytes as usize,
                piece_bytes: replication.piece_bytes as usize,
                dirty_reads: replication.dirty_reads,
                sessions_max: replication.sessions_max,
                session_age_max: Duration::from_millis(replication.session_age_ms_max),
                copy_bytes_per_second: replication.copy_bytes_per_second,
                repair_after: Duration::from_millis(replication.repair_after_ms),
                ..NodeConfig::new(ServerId::default(), name, Incarnation::default(), cluster.stars)
            },
            limits: limits.server(),
            writers: config.server.writers,
            readers: config.server.readers,
            reader_io: config.server.reader_io,
            store_path: config.store.directory.join(&cluster.name).join(name),
            store_capacity_bytes: config.store.capacity_bytes,
            store_entries_max: (config.store.entries_max > 0).then_some(config.store.entries_max),
            store_group: config.store.group,
            store_huge_pages: config.store.huge_pages,
            journal: journal.clone().filter(|_| matches!(config.journal.sync, SyncMode::Always | SyncMode::Soon)),
            syncs_soon: config.journal.sync == SyncMode::Soon,
            scrub_bytes_per_second: config.journal.scrub_bytes_per_second,
            unused_journal: journal.filter(|_| config.journal.sync == SyncMode::Off),
            keeps_store: config.store.keep,
            lose_objects: false,
            control: match config.control.backend {
                Backend::Embedded => {
                    let directory = config.control_directory().join(&cluster.name).join(name);
                    ControlOptions::embedded(servers, directory)
                }
                Backend::Redis => ControlOptions::Redis(config.control.redis_url.clone()),
            },
            plan: PlanConfig {
                stars: cluster.stars,
                initial_servers: servers.len(),
                replicas: (cluster.replicas > 0).then_some(cluster.replicas.into()),
                follow_alive: true,
            },
            lease: LeaseConfig {
                ttl: Duration::from_millis(config.control.lease_ttl_ms),
                drift_margin: Duration::from_millis(config.control.lease_drift_margin_ms),
            },
            allows_faults: config.faults.allow,
        })
    }
}

impl ServerOptions {
    /// Begins to listen where these options say.
    pub fn bind(&self) -> Result<TcpListener, BindError> {
        bind_for(&self.addr, &self.listen)
    }

    /// What others are told to find the server that listens at `bound`; `None`: that address. Where the ports differ though
    /// no `listen` says so, the caller chose a socket of its own, such as one on a free port.
    pub(super) fn told_addr(&self, bound: SocketAddr) -> Option<String> {
        let port = self.addr.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        (port == Some(bound.port()) || !self.listen.is_empty()).then(|| self.addr.clone())
    }
}

/// Why a server cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration names no such server.
    #[error("the configuration names no server {name:?}; it names {known}")]
    UnknownServer {
        /// The name that was asked for.
        name: String,
        /// The names there are.
        known: String,
    },
    /// It cannot listen.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// Its store cannot be made.
    #[error(transparent)]
    Store(#[from] OpenError),
    /// Its journal cannot be used.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The objects are in a journal that is not to be used.
    #[error(
        "the objects of this server are in the journal {}, and the configuration says [journal] sync = \"off\". Set it to \"always\" \
         to go on with them. To give them up, start the server once with --lose-objects",
        path.display()
    )]
    UnusedJournal {
        /// The directory.
        path: PathBuf,
    },
    /// Its disk does not answer.
    #[error("{0}")]
    SlowDisk(String),
    /// It is to answer reads by `io_uring` alone, and cannot.
    #[error(
        "reads cannot be answered by io_uring: {0}. The system may forbid it (see /proc/sys/kernel/io_uring_disabled), as many containers \
         do; [server] reader_io = \"auto\" takes epoll then"
    )]
    Readers(std::io::Error),
    /// It cannot be run.
    #[error(transparent)]
    Host(#[from] HostError),
}
