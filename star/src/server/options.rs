//! How a server is set up, and why it may not start.

use std::{
    net::{SocketAddr, TcpListener},
    path::PathBuf,
    time::Duration,
};

use star_control::{LeaseConfig, PlanConfig, RedisFiles};
use star_core::{
    Incarnation, ServerId,
    cluster::ServerInfo,
    config::{Backend, Config, GroupAccess, ReaderIo, SyncMode},
    security::{KeyFolder, ServerMode},
    server::{BindError, Limits, bind_for},
};
use star_host::{ControlOptions, HostError};
use star_journal::JournalError;
use star_objstore::OpenError;

use crate::protocol::NodeConfig;

/// The memory for the change logs of all shards, unless the budget is too small for that.
const CHANGE_LOG_BYTES: usize = 32 << 20;

/// The settings of one server. [`Self::from_config`] derives them from a configuration.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// The server's name, unique in the cluster.
    pub name: String,
    /// The address (`host:port`) that the server advertises to clients and other servers.
    pub addr: String,
    /// The address to bind, as a host or `host:port`. If it is empty, the server binds `addr`.
    pub listen: String,
    /// The server's zone (failure domain). If it is empty, the zone is the host of `addr`.
    pub zone: String,
    /// Whether the server only votes in the control plane. It then holds no star, and ignores the settings of its store and journal.
    pub is_witness: bool,
    /// The cluster's name; the same at all servers.
    pub cluster: String,
    /// The settings of the replication protocol. The server fills in its own identity.
    pub node: NodeConfig,
    /// The limits on connections, requests and buffers.
    pub limits: Limits,
    /// The number of write threads; 0 means 1. Each has its own stars, and a share of the memory, reader threads and limits.
    pub writers: usize,
    /// The distance between the ports of the write threads, counted from the port of `addr`; 0 means free ports.
    pub writer_port_step: u16,
    /// The file in which the server remembers the ports of its write threads; with `None`, free ports change at each start.
    pub ports_file: Option<PathBuf>,
    /// The file in which the server records the protocol that its data belongs to. With `None`, it does not check its peers' protocol.
    pub protocol_file: Option<PathBuf>,
    /// The number of reader threads; 0 means one for every two CPUs.
    pub readers: usize,
    /// The I/O mechanism of the reader threads.
    pub reader_io: ReaderIo,
    /// The file of the mapped store.
    pub store_path: PathBuf,
    /// Bytes for objects in the mapped store; with 0, it takes memory as it fills, up to its share of the machine.
    pub store_capacity_bytes: u64,
    /// The maximum number of keys in the mapped store; `None` derives it from the capacity.
    pub store_entries_max: Option<u64>,
    /// What users of the file's group may do with it.
    pub store_group: GroupAccess,
    /// Whether to ask for pages of 2 MiB.
    pub store_huge_pages: bool,
    /// The directory of the journal (write-ahead log); `None` turns journaling off.
    pub journal: Option<PathBuf>,
    /// Directories on further disks for large values. A start adds those that the journal has never had.
    pub data_directories: Vec<PathBuf>,
    /// The size by which the server gets its share of the stars; 0 for that of its disks.
    pub disk_capacity_bytes: u64,
    /// How long a member may be absent before its stars are copied to other servers.
    pub replace_after: Duration,
    /// How many servers must have a write before it is acknowledged; 0 for automatic.
    pub min_copies: usize,
    /// Whether a server that persistently delays writes is removed from its stars until it has recovered.
    pub demote_slow_servers: bool,
    /// Whether writes are acknowledged before they are on disk, and synced soon after.
    pub syncs_soon: bool,
    /// How fast the scrubber reads the journal. 0 turns it off.
    pub scrub_bytes_per_second: u64,
    /// The time within which the scrubber checks every value. Zero for no limit.
    pub scrub_period: Duration,
    /// With journaling off, the directory to check for a journal of an earlier run. See [`StartError::UnusedJournal`].
    pub unused_journal: Option<PathBuf>,
    /// Whether the store file is kept for the next start when the server stops and no other server takes over.
    pub keeps_store: bool,
    /// Whether the operator accepts the loss of objects that no running server has. The server then replaces a store or journal that it
    /// cannot use, and does not wait for missing servers.
    pub lose_objects: bool,
    /// The control plane, which stores views and leases.
    pub control: ControlOptions,
    /// The files with the password and the CA of Redis.
    pub redis_files: RedisFiles,
    /// The key folder. Without one, the server admits only its own user, root and the store's group, over loopback.
    pub key_folder: KeyFolder,
    /// Whether it admits anyone instead, until keys are required.
    pub is_open: bool,
    /// The file in which the server remembers that keys are required; with `None`, it is open after a restart until it has reached the
    /// control plane.
    pub key_mode_file: Option<PathBuf>,
    /// The servers at which an embedded control plane is looked for, besides those in `control`.
    pub seeds: Vec<ServerInfo>,
    /// The numbers of stars and replicas that the planner aims for.
    pub plan: PlanConfig,
    /// The duration and drift margin of leases.
    pub lease: LeaseConfig,
    /// How long a server without data, and without other servers, waits before it starts a new cluster.
    pub bootstrap_wait: Duration,
    /// Whether any client may inject faults. For tests only.
    pub allows_faults: bool,
    /// Whether requests are counted and timed.
    pub records_metrics: bool,
    /// The memory budget of the whole process. 0 leaves it as it is.
    pub memory_bytes_max: u64,
    /// Whether the server takes the number of stars from its data or its cluster. That in `node` and `plan` is then for a new cluster.
    pub adopts_stars: bool,
}

impl ServerOptions {
    /// Returns the settings of the server `name` in the configuration.
    pub fn from_config(config: &Config, name: &str) -> Result<Self, StartError> {
        let servers = &config.cluster.servers;
        let Some(index) = servers.iter().position(|server| server.name == name) else {
            let known: Vec<&str> = servers.iter().map(|server| server.name.as_str()).collect();
            return Err(StartError::UnknownServer { name: name.to_owned(), known: known.join(", ") });
        };
        config.check_key_folder().map_err(|error| StartError::Keys(error.to_string()))?;
        let (cluster, limits, replication) = (&config.cluster, &config.limits, &config.replication);
        let journal = Some(config.journal_directory().join(&cluster.name).join(name));
        let stars = cluster.stars_of_new_cluster();
        let key_bytes = limits.budget().share(star_core::memory::Consumer::Keys) as usize;
        Ok(Self {
            name: name.to_owned(),
            addr: servers[index].addr.clone(),
            listen: cluster.listen.clone(),
            zone: match config.server.zone.as_str() {
                "" => cluster.zones.get(name).cloned().unwrap_or_default(),
                zone => zone.to_owned(),
            },
            is_witness: cluster.witnesses.contains(name),
            cluster: cluster.name.clone(),
            node: NodeConfig {
                key_bytes_max: limits.key_bytes_max as usize,
                value_bytes_max: limits.value_bytes_max as usize,
                buffer_bytes_max: limits.buffer_bytes(),
                sessions_max: replication.sessions_max,
                recent_bytes_max: key_bytes / usize::from(stars.max(1)),
                change_log_bytes: key_bytes.min(CHANGE_LOG_BYTES) / usize::from(stars.max(1)),
                session_age_max: Duration::from_millis(replication.session_age_ms_max),
                copy_bytes_per_second: replication.copy_bytes_per_second,
                catch_up_bytes_max: limits.budget().share(star_core::memory::Consumer::CatchUp),
                assembly_bytes_max: limits.budget().assembly_bytes() as usize,
                barrier_timeout: Duration::from_secs(4) + 2 * Duration::from_millis(config.control.lease_ttl_ms),
                ..NodeConfig::new(ServerId::default(), name, Incarnation::default(), stars)
            },
            limits: limits.server(),
            writers: config.server.writers,
            writer_port_step: config.server.writer_port_step,
            ports_file: Some(config.control_directory().join(&cluster.name).join(format!("{name}.ports"))),
            protocol_file: Some(config.control_directory().join(&cluster.name).join(format!("{name}.protocol"))),
            readers: config.server.readers,
            reader_io: config.server.reader_io,
            store_path: config.store.directory.join(&cluster.name).join(name),
            store_capacity_bytes: config.store.capacity_bytes,
            store_entries_max: (config.store.entries_max > 0).then_some(config.store.entries_max),
            store_group: config.store.group,
            store_huge_pages: config.store.huge_pages,
            journal: journal.clone().filter(|_| matches!(config.journal.sync, SyncMode::Always | SyncMode::Soon)),
            data_directories: config.journal.data_directories.clone(),
            disk_capacity_bytes: config.journal.capacity_bytes,
            replace_after: Duration::from_millis(replication.replace_after_ms),
            min_copies: replication.min_copies.into(),
            demote_slow_servers: replication.demote_slow_servers,
            syncs_soon: config.journal.sync == SyncMode::Soon,
            scrub_bytes_per_second: config.journal.scrub_bytes_per_second,
            scrub_period: Duration::from_millis(config.journal.scrub_period_ms),
            unused_journal: journal.filter(|_| config.journal.sync == SyncMode::Off),
            keeps_store: true,
            lose_objects: false,
            control: match config.control.backend {
                Backend::Embedded => {
                    let directory = config.control_directory().join(&cluster.name).join(name);
                    ControlOptions::embedded(servers, directory)
                }
                Backend::Redis => ControlOptions::Redis(config.control.redis_url.clone()),
            },
            redis_files: RedisFiles::of(config),
            key_folder: config.key_folder(),
            is_open: cluster.open,
            key_mode_file: Some(ServerMode::path(&config.control_directory().join(&cluster.name), name)),
            seeds: servers.clone(),
            plan: PlanConfig {
                stars,
                initial_servers: cluster.data_server_count(),
                replicas: (cluster.replicas > 0).then_some(cluster.replicas.into()),
                follow_alive: true,
            },
            bootstrap_wait: Duration::from_millis(config.control.bootstrap_wait_ms),
            lease: LeaseConfig {
                ttl: Duration::from_millis(config.control.lease_ttl_ms),
                drift_margin: Duration::from_millis(config.control.lease_drift_margin_ms),
            },
            allows_faults: config.faults.allow,
            records_metrics: config.admin.request_metrics,
            memory_bytes_max: limits.memory_bytes_max,
            adopts_stars: cluster.fixed_stars().is_none(),
        })
    }

    /// Binds the listening socket for these settings.
    pub fn bind(&self) -> Result<TcpListener, BindError> {
        bind_for(&self.addr, &self.listen)
    }

    /// What others are told to find the server that listens at `bound`; `None`: that address. Where the ports differ though
    /// no `listen` says so, the caller chose a socket of its own, such as one on a free port.
    pub(super) fn told_addr(&self, bound: SocketAddr) -> Option<String> {
        let port = self.addr.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        (port == Some(bound.port()) || !self.listen.is_empty()).then(|| self.addr.clone())
    }

    /// Changes the number of stars, and the settings that depend on it.
    #[doc(hidden)]
    pub fn set_stars(&mut self, stars: u16) {
        let node = &mut self.node;
        for bytes in [&mut node.recent_bytes_max, &mut node.change_log_bytes] {
            *bytes = bytes.saturating_mul(node.stars.into()) / usize::from(stars.max(1));
        }
        node.stars = stars;
        self.plan.stars = stars;
    }
}

/// The error of starting a server.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration has no server of this name.
    #[error("the configuration names no server {name:?}; use one of: {known}. `star server add` runs any other server")]
    UnknownServer {
        /// The name that was asked for.
        name: String,
        /// The configured names, separated by commas.
        known: String,
    },
    /// Another server of the cluster has another protocol. No file has changed, and [`crate::wait_for_peers`] waits for its end.
    #[error("{0}")]
    OtherProtocol(String),
    /// A release with a newer protocol has used this server's data.
    #[error(
        "this server's data has the formats of protocol {protocol}, according to {}, which is newer than this program. No file has \
         changed: start the newer release of Star that wrote it",
        file.display()
    )]
    NewerData {
        /// The file that records the protocol.
        file: PathBuf,
        /// The recorded number.
        protocol: u16,
    },
    /// The listening socket cannot be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The mapped store cannot be created or opened.
    #[error(transparent)]
    Store(#[from] OpenError),
    /// The journal cannot be opened or replayed.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// Journaling is off, but an existing journal holds the server's objects.
    #[error(
        "the objects of this server are in the journal {}, but the configuration has [journal] sync = \"off\". Set it to \"always\" \
         to keep them, or start the server once with --lose-objects to discard them",
        path.display()
    )]
    UnusedJournal {
        /// The directory.
        path: PathBuf,
    },
    /// The first sync of the journal failed or timed out, or its disk is full.
    #[error("{0}")]
    SlowDisk(String),
    /// The reader threads cannot start, usually because `io_uring` is required but not available.
    #[error(
        "cannot start the reader threads with io_uring: {0}. The kernel (/proc/sys/kernel/io_uring_disabled) or the container may forbid \
         it; set [server] reader_io = \"auto\" to fall back to epoll"
    )]
    Readers(std::io::Error),
    /// The key folder cannot be used.
    #[error("{0}")]
    Keys(String),
    /// The cluster requires keys, and the key folder is missing.
    #[error("this cluster requires keys, and there is no key folder at {}. Copy it from another server", path.display())]
    KeyFolderMissing {
        /// Where the folder should be.
        path: PathBuf,
    },
    /// The server would listen beyond loopback, where it can tell no client's user.
    #[error(
        "the server listens at {bound}, beyond loopback, and there is no key folder at {}. Create one with `star keys init`, and \
         copy it to every server. Or set [cluster] open = true, which lets anyone who reaches the port read and delete all objects",
        folder.display()
    )]
    NeedsKeys {
        /// The address of its socket.
        bound: SocketAddr,
        /// Where the folder should be.
        folder: PathBuf,
    },
    /// The server's threads or its control plane cannot start.
    #[error(transparent)]
    Host(#[from] HostError),
}
