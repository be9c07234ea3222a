//! Reads objects from one server process of a chaos run, over TCP or from its shared-memory stores.
//!
//! Each write thread of a process is a server with its own stars. All but the first listen on a new port after each restart.

use std::{cell::RefCell, time::Duration};

use star::{ClientError, Object, Options, StarClient, Transport};
use star_cli::{connection, error::CliError, status::ClusterStatus};
use star_core::{Clock, Key, config::Config, network::ClientOptions, status::ServerStatus};
use star_objstore::{Answer, Reader, Reason};
use tokio::sync::Notify;

use super::cluster::{line_of, server_names};

/// Longer than any server is paused, so that the responses that it sends after resuming are checked too.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// Short, so that probes retry often enough to measure availability gaps.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// How long attempts to connect are repeated. The timeouts of reads and probes stay as they are.
const CONNECT_WITHIN: Duration = Duration::from_secs(20);
const CONNECT_RETRY_AFTER: Duration = Duration::from_millis(30);

/// The TCP clients and store mappings that read from one process.
pub(super) struct ProcessReader {
    /// The names of the process's servers.
    servers: RefCell<Vec<String>>,
    clients: RefCell<Clients>,
    /// Notified when `clients` is replaced.
    reconnected: Notify,
    stores: RefCell<Vec<Store>>,
}

/// Clients that connect only to the servers of one process.
#[derive(Clone)]
struct Clients {
    addrs: Vec<String>,
    reads: StarClient,
    probes: StarClient,
}

/// The mapped store of a server.
struct Store {
    path: String,
    reader: RefCell<Option<Reader>>,
}

impl ProcessReader {
    /// Connects to the process whose first server is `name`. The cluster must be healthy.
    pub(super) async fn new(name: &str, cluster: &ClusterStatus, config: &Config) -> Result<Self, CliError> {
        let servers = server_names(name, config.server.writers);
        Ok(Self {
            clients: RefCell::new(Clients::connect(addrs(&servers, cluster), config).await?),
            reconnected: Notify::new(),
            stores: RefCell::new(stores(&servers, cluster)),
            servers: RefCell::new(servers),
        })
    }

    /// Returns the name of the process's first server.
    pub(super) fn name(&self) -> String {
        self.servers.borrow()[0].clone()
    }

    /// Reads from another process, as soon as [`Self::update_addrs`] finds it. `name` is its first server.
    pub(super) fn switch_to(&self, name: &str) {
        self.servers.replace_with(|old| server_names(name, old.len()));
        self.stores.take();
    }

    /// Reconnects if the servers' addresses have changed and all of them respond.
    pub(super) async fn update_addrs(&self, cluster: &ClusterStatus, config: &Config) -> Result<(), CliError> {
        let servers = self.servers.borrow().clone();
        if self.stores.borrow().len() < servers.len() {
            self.stores.replace(stores(&servers, cluster));
        }
        let addrs = addrs(&servers, cluster);
        if addrs.len() == servers.len() && addrs != self.clients.borrow().addrs {
            let clients = Clients::connect(addrs, config).await?;
            self.clients.replace(clients);
            self.reconnected.notify_waiters();
        }
        Ok(())
    }

    /// Reads over TCP with [`READ_TIMEOUT`]. Returns `None` if the read fails.
    pub(super) async fn get(&self, key: &str) -> Option<Option<Object>> {
        self.get_with(key, |clients| &clients.reads).await
    }

    /// Reads over TCP with [`PROBE_TIMEOUT`]. Returns `None` if the read fails.
    pub(super) async fn probe(&self, key: &str) -> Option<Option<Object>> {
        self.get_with(key, |clients| &clients.probes).await
    }

    /// Sends a write to this process, and waits for at most [`PROBE_TIMEOUT`]. The write may fail.
    pub(super) async fn try_set(&self, key: &str, value: &'static [u8]) {
        let client = self.clients.borrow().probes.clone();
        let _ = client.set(key, value).await;
    }

    async fn get_with(&self, key: &str, which: impl Fn(&Clients) -> &StarClient) -> Option<Option<Object>> {
        loop {
            let client = which(&self.clients.borrow()).clone();
            tokio::select! {
                found = client.get(key) => return found.ok(),
                // This client's addresses are stale: retry with the new one.
                () = self.reconnected.notified() => {}
            }
        }
    }

    /// Reads from shared memory. Only the store that holds the key's star can return a result.
    pub(super) fn get_mapped(&self, key: &str, buffer: &mut Vec<u8>) -> Answer {
        let stores = self.stores.borrow();
        let mut answers = stores.iter().map(|store| store.get(key, buffer));
        answers.find(|answer| !matches!(answer, Answer::Ask(_))).unwrap_or(Answer::Ask(Reason::NotServing))
    }

    /// Closes the mapped stores.
    pub(super) fn close_stores(&self) {
        self.stores.borrow().iter().for_each(|store| drop(store.reader.take()));
    }
}

impl Clients {
    async fn connect(addrs: Vec<String>, config: &Config) -> Result<Self, CliError> {
        let options = |timeout| {
            let network = ClientOptions { request_timeout: timeout, ..config.client_options() };
            Options { network, only_given: true, ..connection::options(config, timeout, Transport::Tcp) }
        };
        Ok(Self {
            reads: connect_with_retries(&addrs, options(READ_TIMEOUT)).await?,
            probes: connect_with_retries(&addrs, options(PROBE_TIMEOUT)).await?,
            addrs,
        })
    }
}

/// Connects to servers that have just responded. On a busy machine, one attempt can exceed the client's own timeouts.
async fn connect_with_retries(addrs: &[String], options: Options) -> Result<StarClient, ClientError> {
    let deadline = Clock.now() + CONNECT_WITHIN;
    loop {
        match StarClient::connect(addrs, options.clone()).await {
            Err(ClientError::NoCluster { .. }) if Clock.now() < deadline => {
                tokio::time::sleep(CONNECT_RETRY_AFTER).await;
            }
            connected => return connected,
        }
    }
}

impl Store {
    /// Reads a key, and reopens the store for the next read if its file was replaced.
    fn get(&self, key: &str, buffer: &mut Vec<u8>) -> Answer {
        let mut reader = self.reader.borrow_mut();
        let answer = reader.as_ref().map_or(Answer::Ask(Reason::Moved), |reader| reader.get(&Key::new(key), buffer));
        let Answer::Ask(Reason::NoLease | Reason::NotServing | Reason::Moved) = answer else { return answer };
        if reader.as_ref().is_none_or(Reader::moved) {
            // The file may be missing while the server is down.
            *reader = Reader::open(&self.path).ok();
        }
        answer
    }
}

/// Returns the mapped stores of those `servers` that have reported one.
fn stores(servers: &[String], cluster: &ClusterStatus) -> Vec<Store> {
    let path = |server: &String| line_of(cluster, server)?.own.as_ref().and_then(ServerStatus::store_path);
    servers.iter().filter_map(path).map(|path| Store { path: path.to_owned(), reader: RefCell::new(None) }).collect()
}

/// Returns the addresses of those `servers` that responded to the status request.
fn addrs(servers: &[String], cluster: &ClusterStatus) -> Vec<String> {
    let addr =
        |server: &String| line_of(cluster, server).filter(|line| line.own.is_some()).map(|line| line.addr.clone());
    servers.iter().filter_map(addr).collect()
}
