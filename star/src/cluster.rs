//! [`StarCluster`]: several servers on this machine, in this process.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use star_client::{ClientError, Options, StarClient};
use star_control::{LeaseConfig, PlanConfig};
use star_core::{
    Clock, Incarnation, ServerId,
    cluster::{ClusterError, ClusterManager, Running, ServerInfo, Topology, TopologyError},
    config::{GroupAccess, ReaderIo},
    message::{RequestBody, ResponseBody},
    network::{ClientOptions, TcpClient},
    server::{BindError, Limits, bind},
    status::ServerStatus,
};
use star_host::{ControlOptions, StartTimeout};

use crate::{
    protocol::NodeConfig,
    server::{ServerOptions, StarServer},
};

/// How long a start may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
const STARS: u16 = 8;
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// The error of starting a [`StarCluster`], or one of its servers.
#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    /// A server failed to start, or the request to start it was invalid.
    #[error(transparent)]
    Start(#[from] ClusterError),
    /// The list of servers is not a valid topology.
    #[error(transparent)]
    Topology(#[from] TopologyError),
    /// A server cannot listen on a port.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The named server started, but is not ready, and has made no progress for 20 s.
    #[error("server {0} started, but is not ready after {STALL_TIMEOUT:?} without progress; see its log for the cause")]
    NotServing(String),
    /// An I/O error occurred, usually while creating the temporary directory.
    #[error("cannot create a directory for the servers' stores: {0}")]
    Directory(#[from] std::io::Error),
}

/// A temporary cluster inside this process, for tests and examples.
///
/// Each server has its own threads, a loopback port and a store that grows as it fills, but no journal (write-ahead log). The first 5, 3 or 1
/// servers run the control plane. Dropping the cluster stops the servers and deletes their data.
#[derive(Debug)]
pub struct StarCluster {
    manager: ClusterManager<StarServer>,
    directory: PathBuf,
    /// Members of each star; `None`: all servers.
    replicas: Option<usize>,
    lease: LeaseConfig,
}

impl Running for StarServer {
    async fn stop(self) -> Result<(), String> {
        Self::stop(self);
        Ok(())
    }
}

impl StarCluster {
    /// Starts `count` servers (at least one) named a, b, c … on free ports, and waits until they are ready. Each holds all objects.
    pub async fn start_local(count: usize) -> Result<Self, LocalError> {
        Self::start_with_lease(count, None, LeaseConfig::default().ttl).await
    }

    /// Starts servers whose leases last `ttl`. Without `replicas`, each holds all objects.
    #[doc(hidden)]
    pub async fn start_with_lease(count: usize, replicas: Option<usize>, ttl: Duration) -> Result<Self, LocalError> {
        let lease = LeaseConfig { ttl, ..LeaseConfig::default() };
        let id = Clock.now().0 ^ u64::from(std::process::id()) << 32;
        let directory = std::env::temp_dir().join(format!("star-local-{id:x}"));
        std::fs::create_dir_all(&directory)?;
        let mut listeners = BTreeMap::new();
        let mut servers = Vec::new();
        for name in (0..count.max(1)).map(server_name) {
            let listener = bind("127.0.0.1:0")?;
            servers.push(ServerInfo::new(name.clone(), listener.local_addr()?.to_string()));
            listeners.insert(name, listener);
        }
        let leader = servers[0].name.clone();
        let manager = ClusterManager::new(Topology::full_mesh(&servers)?, &leader, &ClientOptions::default())?;
        let mut cluster = Self { manager, directory, replicas, lease };
        cluster
            .manager
            .start(async |server, _| {
                let listener = listeners.remove(&server.name).expect("bound above");
                StarServer::start_on(listener, options(server, &servers, replicas, lease, &cluster.directory))
            })
            .await?;
        cluster.ready().await?;
        Ok(cluster)
    }

    /// Waits until every running server answers, and knows as many serving members of each star as there can be.
    async fn ready(&self) -> Result<(), LocalError> {
        let count = self.servers().count();
        let wanted = self.replicas.unwrap_or(count).min(count);
        let connect = |server: &StarServer| TcpClient::new(server.addr().to_owned(), ClientOptions::default());
        let clients: Vec<_> = self.servers().map(connect).collect();
        let mut timeout = StartTimeout::new(Clock.now(), STALL_TIMEOUT);
        loop {
            let mut late = None;
            for (server, client) in self.servers().zip(&clients) {
                let status = status_of(client).await.inspect(|status| timeout.record_status(Clock.now(), status));
                if !status.is_some_and(|status| is_ready(&status, wanted)) {
                    late.get_or_insert(server);
                }
            }
            let Some(late) = late else { return Ok(()) };
            if timeout.has_expired(Clock.now()) {
                return Err(LocalError::NotServing(late.name().to_owned()));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Connects a client with default options to the running servers.
    pub async fn connect(&self) -> Result<StarClient, ClientError> {
        let addrs: Vec<String> = self.servers().map(|server| server.addr().to_owned()).collect();
        let mut options = Options::default();
        options.network.credentials = star_core::security::Credentials::none();
        StarClient::connect(&addrs, options).await
    }

    /// Returns the running servers.
    pub fn servers(&self) -> impl Iterator<Item = &StarServer> {
        self.manager.running().map(|(_, server)| server)
    }

    /// Restarts a stopped server at its old address with an empty store, and waits until the cluster is ready.
    pub async fn start_again(&mut self, name: &str) -> Result<(), LocalError> {
        let servers = self.manager.topology().servers().cloned().collect::<Vec<_>>();
        self.manager
            .start_one(name, async |server, _| {
                let listener = bind(&server.addr)?;
                StarServer::start_on(listener, options(server, &servers, self.replicas, self.lease, &self.directory))
            })
            .await?;
        self.ready().await
    }

    /// Stops a server gracefully, and blocks until it has stopped. Returns `false` if no running server has this name.
    pub fn stop_server(&mut self, name: &str) -> bool {
        self.manager.take(Some(name)).map(StarServer::stop).is_some()
    }
}

impl Drop for StarCluster {
    fn drop(&mut self) {
        while let Some(server) = self.manager.take(None) {
            server.stop();
        }
        // An empty directory in the system's place for such does no harm.
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

async fn status_of(client: &TcpClient) -> Option<ServerStatus> {
    let ResponseBody::Status(text) = client.call(&RequestBody::Status.into()).await.ok()?.body else { return None };
    serde_json::from_str(&text).ok()
}

/// Whether a server holds its lease and knows as many serving members of each star as are wanted.
fn is_ready(status: &ServerStatus, wanted: usize) -> bool {
    let stars = status.cluster.as_ref().map_or_default(|cluster| cluster.stars.as_slice());
    status.lease_ms > 0 && !stars.is_empty() && stars.iter().all(|view| view.serving().count() >= wanted)
}

/// The settings of a server of a local cluster of these servers.
fn options(
    server: &ServerInfo,
    servers: &[ServerInfo],
    replicas: Option<usize>,
    lease: LeaseConfig,
    directory: &Path,
) -> ServerOptions {
    ServerOptions {
        name: server.name.clone(),
        addr: server.addr.clone(),
        listen: String::new(),
        zone: String::new(),
        is_witness: false,
        cluster: "local".to_owned(),
        node: NodeConfig::new(ServerId::default(), &server.name, Incarnation::default(), STARS),
        limits: Limits::default(),
        writers: 1,
        writer_port_step: 0,
        ports_file: None,
        protocol_file: None,
        readers: 0,
        reader_io: ReaderIo::Auto,
        store_path: directory.join(&server.name),
        store_capacity_bytes: 0,
        store_entries_max: None,
        store_group: GroupAccess::None,
        store_huge_pages: false,
        journal: None,
        data_directories: Vec::new(),
        disk_capacity_bytes: 0,
        replace_after: Duration::ZERO,
        min_copies: 0,
        demote_slow_servers: true,
        syncs_soon: false,
        scrub_bytes_per_second: star_core::config::JournalConfig::default().scrub_bytes_per_second,
        scrub_period: Duration::from_millis(star_core::config::JournalConfig::default().scrub_period_ms),
        unused_journal: None,
        keeps_store: false,
        lose_objects: false,
        control: ControlOptions::embedded(servers, directory.join("control").join(&server.name)),
        seeds: servers.to_vec(),
        key_folder: star_core::security::KeyFolder::default(),
        is_open: false,
        key_mode_file: None,
        redis_files: star_control::RedisFiles::default(),
        bootstrap_wait: std::time::Duration::from_millis(star_core::config::ControlConfig::default().bootstrap_wait_ms),
        plan: PlanConfig { stars: STARS, initial_servers: servers.len(), replicas, follow_alive: true },
        lease,
        allows_faults: false,
        records_metrics: true,
        memory_bytes_max: 0,
        adopts_stars: false,
    }
}

/// Returns the name of a server that a program starts by itself: a, b, … z, then s26, s27 …
pub fn server_name(number: usize) -> String {
    u8::try_from(number)
        .ok()
        .filter(|number| *number < 26)
        .map_or_else(|| format!("s{number}"), |number| char::from(b'a' + number).to_string())
}
