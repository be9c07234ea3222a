//! A replication protocol as a running server, on threads of its own: what Star's servers and CRAQ's nodes have in common.
//!
//! The server's thread owns the sockets, the protocol and the store (see [`star_core::server`]); the agent's keeps the
//! lease and follows the views, so that a busy server does not lose its lease; and a member of the embedded control plane
//! has one for that, and one for its disk (see [`star_raft`]).

mod disk_record;
mod placement;
mod plane;
mod run;
mod start_timeout;
#[cfg(test)]
mod tests;

use std::{
    net::TcpListener,
    path::PathBuf,
    pin::Pin,
    sync::Arc,
    thread::JoinHandle,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

pub use placement::PlacementOptions;
pub use plane::{ControlOptions, ControlPlane, OnOtherStars, PlaneAccess, read_star_count};
use run::Run;
#[cfg(doc)]
use star_control::ServerRecord;
use star_control::{
    AgentError, Claim, ControlEvent, LeaseConfig, PlanConfig, PlaneError, StoreFacts, agent::JournalFacts,
};
pub use star_core::protocol::Hosted;
use star_core::{
    Incarnation, ServerId,
    protocol::Protocol,
    security::Security,
    server::{Handle, Limits, Server},
};
use star_objstore::MappedStore;
pub use start_timeout::StartTimeout;
use tokio::{
    sync::watch,
    task::{LocalSet, spawn_local},
};
use tracing::{Instrument, error, info_span};

/// Why a running server has stopped.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ServerFailure {
    /// The control plane does not accept it.
    #[error(transparent)]
    Agent(AgentError),
    /// Any other reason.
    #[error("{0}")]
    Other(String),
}

/// Who a server is, and what it is part of.
#[derive(Debug)]
pub struct HostOptions {
    /// Its name, unique in the cluster.
    pub name: String,
    /// Where others find it, if not where it listens: `host:port`.
    pub addr: Option<String>,
    /// Its zone: see [`ServerRecord::zone`].
    pub zone: String,
    /// The cluster's name; the same at all servers.
    pub cluster: String,
    /// The name of its life; see [`new_incarnation`].
    pub incarnation: Incarnation,
    /// The file of the mapped store.
    pub store_path: PathBuf,
    /// What the store held of each star when it was opened.
    pub claims: Vec<Claim>,
    /// Where the server keeps its journal, if it does.
    pub journal_directory: Option<PathBuf>,
    /// What its journal says, if the server goes on from that.
    pub journal: Option<JournalFacts>,
    /// Whether its journal is on a disk.
    pub is_durable: bool,
    /// Says why the server must end, if its journal takes nothing any more.
    pub failing: Option<watch::Receiver<Option<String>>>,
    /// What must not happen to the store.
    pub store: StoreFacts,
    /// How much is taken from outside.
    pub limits: Limits,
    /// Where views and leases are kept.
    pub plane: ControlPlane,
    /// What the views should look like.
    pub plan: PlanConfig,
    /// How long absent members are waited for, and how large this server is.
    pub placement: PlacementOptions,
    /// How long leases run.
    pub lease: LeaseConfig,
    /// Whether clients may ask for faults.
    pub allows_faults: bool,
    /// What it has to do with other servers of its process.
    pub company: Company,
}

/// What a server has to do with other servers of its process. The default is for one that is alone.
#[derive(Debug)]
pub struct Company {
    /// The name of the first of them; empty for that one itself. See [`ServerRecord::machine`].
    pub machine: String,
    /// Whether the process is to go on without this server: others take over what it has, and then it ends for good.
    pub retires: bool,
    /// Has the server stop.
    pub stop: watch::Sender<bool>,
    /// Hears why the server had to end by itself.
    pub failure: watch::Sender<Option<ServerFailure>>,
    /// The certificates and keys that they all enforce.
    pub security: Arc<Security>,
}

impl Default for Company {
    fn default() -> Self {
        Self {
            machine: String::new(),
            retires: false,
            stop: watch::Sender::new(false),
            failure: watch::Sender::new(None),
            security: Arc::default(),
        }
    }
}

/// What runs beside the protocol, on the server's thread.
pub struct Companions {
    /// Hears all that the control plane says before the protocol does.
    pub listener: Box<dyn FnMut(&ControlEvent)>,
    /// Runs as long as the server does.
    pub task: Pin<Box<dyn Future<Output = ()>>>,
}

impl Companions {
    /// None.
    pub fn none() -> Self {
        Self { listener: Box::new(|_| {}), task: Box::pin(std::future::pending()) }
    }
}

impl std::fmt::Debug for Companions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Companions").finish_non_exhaustive()
    }
}

/// Why a server cannot start.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    /// The control plane's settings are wrong.
    #[error(transparent)]
    Plane(#[from] PlaneError),
    /// Its part of the embedded control plane cannot be used.
    #[error(transparent)]
    Member(#[from] star_raft::StartError),
    /// The system gives no thread, no runtime, or no room for a directory.
    #[error("cannot create the server's threads or files: {0}")]
    System(#[from] std::io::Error),
}

/// A running server. Dropping it stops it.
#[derive(Debug)]
pub struct Host<P: Hosted<Store = MappedStore>> {
    name: String,
    addr: String,
    handle: Handle<P>,
    stop: watch::Sender<bool>,
    failure: watch::Receiver<Option<ServerFailure>>,
    thread: Option<JoinHandle<()>>,
}

impl<P: Hosted<Store = MappedStore>> Host<P> {
    /// Starts a server on a socket from [`star_core::server::bind`]: when this returns it listens, and joins its cluster by
    /// itself. `protocol` and `companions` are made on the server's thread.
    pub fn start(
        listener: TcpListener,
        options: HostOptions,
        protocol: impl FnOnce() -> P + Send + 'static,
        companions: impl FnOnce(&mut Server<P>) -> Companions + Send + 'static,
    ) -> Result<Self, HostError> {
        Self::start_with_assumed_stars(listener, options, protocol, companions, None)
    }

    /// Like [`Self::start`]. With `on_other_stars`, a wrong number of stars is no failure: the server stops, and its replica of the
    /// control plane continues.
    pub fn start_with_assumed_stars(
        listener: TcpListener,
        options: HostOptions,
        protocol: impl FnOnce() -> P + Send + 'static,
        companions: impl FnOnce(&mut Server<P>) -> Companions + Send + 'static,
        on_other_stars: Option<OnOtherStars>,
    ) -> Result<Self, HostError> {
        let name = options.name.clone();
        let addr = options.addr.clone().map_or_else(|| listener.local_addr().map(|addr| addr.to_string()), Ok)?;
        let (stop, report_failure) = (options.company.stop.clone(), options.company.failure.clone());
        let (stops, failure) = (stop.subscribe(), report_failure.subscribe());
        let limits = options.limits;
        let sudden_end = SuddenEnd(stops.clone(), report_failure.clone());
        let run =
            Run { addr: addr.clone(), options, stops, report_failure, on_other_stars, has_other_stars: Arc::default() };
        let (handle, thread) = spawn_server(&name, listener, limits, async move |mut server| {
            let _sudden_end = sudden_end;
            let companions = companions(&mut server);
            run.serve(server, protocol(), companions).await;
        })?;
        Ok(Self { name, addr, handle, stop, failure, thread: Some(thread) })
    }

    /// The server's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Where others find the server.
    pub fn addr(&self) -> &str {
        &self.addr
    }

    /// Says why the server had to end by itself, if it did.
    pub fn failure(&self) -> watch::Receiver<Option<ServerFailure>> {
        self.failure.clone()
    }

    /// Breaks the link to another server, for tests: nothing is sent to it or taken from it.
    pub fn fail_link(&self, to: ServerId) {
        self.handle.fail_link(to);
    }

    /// Mends the link to another server.
    pub fn fix_link(&self, to: ServerId) {
        self.handle.fix_link(to);
    }

    /// Has the server stop, as [`Self::stop`] does, and does not wait for that.
    pub fn ask_to_stop(&self) {
        self.stop.send_replace(true);
    }

    /// Stops the server: it hands its part in every star over, answers what it can, gives its lease back and removes its
    /// store. Blocks until that is done; bounded by some leases, also where nobody can take over.
    pub fn stop(self) {
        drop(self);
    }
}

impl<P: Hosted<Store = MappedStore>> Drop for Host<P> {
    fn drop(&mut self) {
        // The agent hands over what the server has, and then has it stop.
        self.ask_to_stop();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            error!(server = %self.name, "the server's thread panicked");
        }
    }
}

/// Reports the end of a thread that was not asked to end, and gave no reason: other servers of the process may live on.
struct SuddenEnd(watch::Receiver<bool>, watch::Sender<Option<ServerFailure>>);

impl Drop for SuddenEnd {
    fn drop(&mut self) {
        let Self(stops, report) = self;
        if !*stops.borrow() {
            report.send_if_modified(|why| {
                let is_news = why.is_none();
                why.get_or_insert_with(|| ServerFailure::Other("its thread exited unexpectedly".to_owned()));
                is_news
            });
        }
    }
}

/// Runs a server on a thread of its own: `work` is to run it to its end. When this returns the server listens.
pub fn spawn_server<P: Protocol<Message: Send, Control: Send> + 'static>(
    name: &str,
    listener: TcpListener,
    limits: Limits,
    work: impl AsyncFnOnce(Server<P>) + Send + 'static,
) -> std::io::Result<(Handle<P>, JoinHandle<()>)> {
    let (started, is_started) = std::sync::mpsc::channel();
    let span = info_span!("server", name);
    let thread = std::thread::Builder::new().name(format!("server-{name}")).spawn(move || {
        let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime,
            Err(error) => return drop(started.send(Err(error))),
        };
        star_control::clock::PlaneClock::use_kernel_timers();
        let work = async move {
            match Server::new(listener, limits) {
                Ok(mut server) => {
                    server.own_thread();
                    // Nobody waits for it only if whoever started the server has gone.
                    let _ = started.send(Ok(server.handle()));
                    work(server).await;
                }
                Err(error) => drop(started.send(Err(error))),
            }
        };
        // In a task of its own it is looked at only when it has something to do, and not whenever any task has.
        let ended = LocalSet::new().block_on(&runtime, async { spawn_local(work.instrument(span)).await });
        ended.expect("the server's main task panicked");
    })?;
    let handle =
        is_started.recv().map_err(|_| std::io::Error::other("the server's thread exited during startup"))??;
    Ok((handle, thread))
}

/// Names a life of a server: larger than all before if the machine's date has not gone back, and else made so when it
/// registers.
#[allow(clippy::disallowed_methods, reason = "a life is named by the date; nothing is measured with it")]
pub fn new_incarnation() -> Incarnation {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    Incarnation(since.as_millis() as u64)
}
