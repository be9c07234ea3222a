//! The admin port: `/metrics`, `/livez`, `/readyz` and the web console, over HTTP on a thread of its own.
//!
//! It is a client of the servers, like `star status`, and contacts them only when it gets a request.

mod browser;
mod console;
mod http;
mod listener;
mod metrics;
mod probes;
mod snapshot;

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::JoinHandle,
};

use hyper::StatusCode;
use star_core::{
    config::Config,
    security::{Credentials, Secret},
};
use tokio::{sync::oneshot, task::LocalSet};

use self::{
    console::Console,
    http::{Error, Request, Response},
    listener::Listener,
    snapshot::Cache,
};
use crate::{args::GlobalArgs, connection, error::CliError, status::ClusterStatus};

/// The default port of a machine's first server, and of `star up`.
pub(crate) const SERVER_PORT: u16 = 9700;
/// The default port of `star s3`. It lies above those of 64 servers.
pub(crate) const GATEWAY_PORT: u16 = 9790;

/// What a process shows on its admin port.
pub(crate) struct Options {
    pub(crate) global: GlobalArgs,
    pub(crate) config: Config,
    /// The names and addresses of the servers that the process runs.
    pub(crate) own_servers: Vec<(String, String)>,
    pub(crate) default_port: DefaultPort,
    pub(crate) s3_metrics: Option<Arc<star_s3::Metrics>>,
    /// The gateway's admin key, which the servers do not know.
    pub(crate) s3_key: Option<Login>,
    /// Whether that key is only for a cluster without a key folder.
    pub(crate) is_s3_key_provisional: bool,
}

/// The key with which a user signs in to the console.
#[derive(PartialEq)]
pub(crate) struct Login {
    pub(crate) id: String,
    pub(crate) secret: Secret,
}

/// The port to use if `[admin] listen` names none.
#[derive(Clone, Copy)]
pub(crate) enum DefaultPort {
    /// Exactly this one, because a scraper is configured with it.
    Fixed(u16),
    /// The first free one from this one on, for commands that print it.
    From(u16),
    /// This one, but only if the setting names a host: another program manages the process.
    OptIn(u16),
}

impl Options {
    pub(crate) fn new(global: &GlobalArgs, config: &Config, default_port: DefaultPort) -> Self {
        let global = global.clone();
        let config = config.clone();
        Self {
            global,
            config,
            own_servers: Vec::new(),
            default_port,
            s3_metrics: None,
            s3_key: None,
            is_s3_key_provisional: false,
        }
    }
}

/// A running admin port. Dropping it closes the port and its connections.
pub(crate) struct AdminPort {
    /// The console's address, if it is served.
    pub(crate) console_url: Option<String>,
    /// Why the port is not open yet.
    pub(crate) bind_error: Option<anyhow::Error>,
    has_started: Arc<AtomicBool>,
    running: Option<Running>,
}

struct Running {
    /// Dropping this stops the thread.
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl AdminPort {
    /// Starts the thread, unless the port is turned off. A port that cannot be bound is no error: the thread retries.
    pub(crate) fn start(options: Options) -> Result<Self, CliError> {
        let mut port = Self { console_url: None, bind_error: None, has_started: Arc::default(), running: None };
        let Some(listener) = Listener::bind(&options.config.admin, options.default_port) else { return Ok(port) };
        match listener.bound() {
            Ok(addr) => {
                port.console_url = options.config.admin.console.then(|| format!("http://{}", dial_address(addr)));
            }
            Err(why) => port.bind_error = Some(why),
        }
        let (stop, stopped) = oneshot::channel();
        let runtime = connection::runtime()?;
        let has_started = Arc::clone(&port.has_started);
        let thread = std::thread::Builder::new().name("admin".to_owned()).spawn(move || {
            let state = Rc::new(State {
                options,
                has_started,
                cluster: Cache::default(),
                storage: Cache::default(),
                readiness: Cache::default(),
                console: Console::default(),
            });
            LocalSet::new().block_on(&runtime, async {
                tokio::select! {
                    () = listener.serve(state) => {}
                    _ = stopped => {}
                }
            });
            // A DNS lookup may still block.
            runtime.shutdown_background();
        })?;
        port.running = Some(Running { stop, thread });
        Ok(port)
    }

    /// Ends the startup phase, in which the process is live but not ready.
    pub(crate) fn set_started(&self) {
        self.has_started.store(true, Relaxed);
    }
}

impl Drop for AdminPort {
    fn drop(&mut self) {
        if let Some(Running { stop, thread }) = self.running.take() {
            drop(stop);
            thread.join().ok();
        }
    }
}

/// Returns the address at which this machine reaches a socket that is bound to `bound`.
pub(crate) fn dial_address(bound: SocketAddr) -> SocketAddr {
    match bound.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => (Ipv4Addr::LOCALHOST, bound.port()).into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => (Ipv6Addr::LOCALHOST, bound.port()).into(),
        _ => bound,
    }
}

/// What the port's requests share.
struct State {
    options: Options,
    has_started: Arc<AtomicBool>,
    cluster: Cache<ClusterStatus>,
    storage: Cache<crate::status::storage::Storage>,
    readiness: Cache<anyhow::Result<()>>,
    console: Console,
}

impl State {
    /// Returns the process's own credentials, which have all rights.
    fn credentials(&self) -> Credentials {
        let Options { config, own_servers, .. } = &self.options;
        if own_servers.is_empty() { config.client_credentials() } else { config.admin_credentials() }
    }

    /// Returns the names and addresses of the servers to ask first.
    fn seeds(&self) -> Vec<(String, String)> {
        let Options { global, config, own_servers, .. } = &self.options;
        if own_servers.is_empty() { connection::servers(&global.connect, config) } else { own_servers.clone() }
    }

    async fn route(&self, request: &mut Request) -> Result<Response, Error> {
        let settings = &self.options.config.admin;
        browser::check(&request.head, &settings.hosts)?;
        match (request.head.method.as_str(), request.head.uri.path()) {
            ("GET" | "HEAD", "/metrics") => Ok(metrics::respond(self).await),
            ("GET" | "HEAD", "/livez") => probes::liveness(self).await,
            ("GET" | "HEAD", "/readyz") => probes::readiness(self).await,
            _ if settings.console => Box::pin(console::route(self, request)).await,
            _ => Err(Error::new(
                StatusCode::NOT_FOUND,
                "[admin] console is off: this port has /metrics, /livez and /readyz",
            )),
        }
    }
}
