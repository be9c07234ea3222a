//! Starts, checks and stops a gateway's threads.

mod budget;
pub(crate) mod metrics;
pub(crate) mod starting;
mod tls;
mod worker;

use std::{
    io,
    net::TcpListener,
    num::NonZero,
    rc::Rc,
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use futures_util::future::try_join_all;
use star_client::{ClientError, Options, Spool, StarClient};
use star_core::memory::{self, Consumer};
use tokio::{
    runtime::{Builder, Handle},
    sync::{Semaphore, mpsc, oneshot, watch},
    task::{LocalSet, spawn_local},
    time::{sleep, timeout},
};
use tracing::error;

pub(crate) use self::{budget::Reservation, worker::Worker};
use self::{
    budget::{Budget, STREAM_BYTES},
    tls::Certificate,
    worker::Accepted,
};
use crate::{
    Keys, Settings,
    access_log::audit,
    api::{cors, listen::LISTENERS_MAX},
    guards,
    http::xml::Element,
    http_server::Acceptor,
    lifecycle, notify,
    store::Ledger,
};

const AUTOMATIC_THREADS_MAX: usize = 8;
/// For each thread: those that write temporary files, and resolve names.
const BLOCKING_THREADS_MAX: usize = 4;
/// For the names of webhooks. One whose lookups hang must leave threads for the others.
const RESOLVER_THREADS_MAX: usize = 256;
const RESPOND_WITHIN: Duration = Duration::from_secs(1);

/// Beyond a base, the memory budget allows one connection for each so many bytes. That includes its buffers in the kernel.
const BUDGET_BYTES_PER_CONNECTION: u64 = 128 << 10;
const BUDGET_BASE_BYTES: u64 = 128 << 20;
const CONNECTIONS_MIN: u64 = 256;
const CONNECTIONS_MAX: u64 = 4096;
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// Why a gateway did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The files of [`Settings::tls`] are not usable.
    #[error("{0}")]
    Certificate(String),
    /// The cluster is not reachable.
    #[error(transparent)]
    Cluster(#[from] ClientError),
    /// The system refused a thread or a socket.
    #[error("cannot start the S3 gateway: {0}")]
    Io(#[from] io::Error),
}

/// What the threads share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) settings: Settings,
    pub(crate) keys: Keys,
    /// For the XML documents of requests. A completion keeps its document while it waits for `buffers`.
    pub(crate) documents: Budget,
    /// For listings, and the parts that a completion copies. Uploads and downloads adapt to the memory that is left instead.
    pub(crate) buffers: Budget,
    /// For the documents and listings of anonymous callers, so that they cannot keep others waiting.
    pub(crate) anonymous: Budget,
    /// Has a permit for each listen call that may begin.
    pub(crate) listeners: Arc<Semaphore>,
    pub(crate) spool: Spool,
    /// The CORS rules of buckets that have none.
    pub(crate) default_cors: Option<Element>,
    ledger: Arc<Ledger>,
    certificate: Option<Certificate>,
    is_stopping: watch::Sender<bool>,
}

impl Shared {
    pub(crate) fn new(mut settings: Settings, keys: Keys) -> Result<Self, StartError> {
        if settings.threads == 0 {
            settings.threads = thread::available_parallelism().map_or(1, NonZero::get).min(AUTOMATIC_THREADS_MAX);
        }
        settings.domains.iter_mut().for_each(|domain| domain.make_ascii_lowercase());
        let certificate = settings.tls.clone().map(Certificate::load).transpose();
        let quarter = memory::Budget::current().share(Consumer::Transfers) / 4;
        Ok(Self {
            keys,
            documents: Budget::new(quarter.max(STREAM_BYTES)),
            buffers: Budget::new(quarter.max(2 * STREAM_BYTES)),
            anonymous: Budget::new((quarter / 2).max(STREAM_BYTES)),
            listeners: Arc::new(Semaphore::new(LISTENERS_MAX)),
            spool: settings.spool_directory.clone().map_or_else(Spool::default, Spool::new),
            default_cors: cors::default_configuration(&settings.cors_origins),
            ledger: Arc::default(),
            certificate: certificate.map_err(|error| StartError::Certificate(error.to_string()))?,
            is_stopping: watch::Sender::new(false),
            settings,
        })
    }

    /// Returns why clients reject the gateway's certificate now.
    pub(crate) fn certificate_fault(&self) -> Option<String> {
        self.certificate.as_ref().and_then(Certificate::fault)
    }

    pub(crate) async fn stopping(&self) {
        self.is_stopping.subscribe().wait_for(|is_stopping| *is_stopping).await.ok();
    }
}

/// A running gateway. It keeps no state, so any number of them can serve one cluster. Dropping it stops it.
#[derive(Debug)]
pub struct Gateway {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    runtimes: Vec<Handle>,
}

impl Gateway {
    /// Connects to the cluster at `addrs`, and then serves `listener` on threads of its own. The credentials in `options` need all rights.
    pub fn start(
        listener: TcpListener,
        addrs: &[String],
        options: &Options,
        keys: Keys,
        settings: Settings,
    ) -> Result<Self, StartError> {
        memory::Budget::add_gateway();
        let shared = Arc::new(Shared::new(settings, keys)?);
        let mut gateway = Self { shared: Arc::clone(&shared), threads: Vec::new(), runtimes: Vec::new() };

        // Workers end when these are dropped, which after an error happens before `gateway` waits for them.
        let mut workers = Vec::new();
        let (report, reports) = std::sync::mpsc::channel();
        let (start_notifier, notifier_started) = oneshot::channel();
        let mut start_notifier = Some(start_notifier);
        for index in 0..shared.settings.threads {
            let (sender, accepted) = mpsc::unbounded_channel();
            workers.push(sender);
            let shared = Arc::clone(&shared);
            let addrs = addrs.to_vec();
            let options = options.clone();
            let report = report.clone();
            let start_notifier = start_notifier.take();
            gateway.spawn(format!("s3-{index}"), BLOCKING_THREADS_MAX, async move || {
                let worker = Worker::connect(shared, &addrs, options).await;
                report.send(worker.as_ref().err().cloned()).ok();
                drop(report);
                let Ok(worker) = worker else { return };
                if let Some(start_notifier) = start_notifier {
                    if let Some(metrics) = worker.shared.settings.metrics.clone() {
                        spawn_local(metrics.keep_history());
                    }
                    let worker = Rc::clone(&worker);
                    spawn_local(async move {
                        let expire = lifecycle::scan::run(&worker.store, worker.shared.settings.lifecycle_day);
                        let repair = guards::keep_repaired(&worker.store);
                        let quotas = worker.store.quotas();
                        let notify = async {
                            notify::service::wait_until_used(&worker.store.cluster.client).await;
                            start_notifier.send(()).ok();
                        };
                        tokio::join!(
                            Box::pin(repair),
                            Box::pin(expire),
                            Box::pin(quotas.keep_measuring()),
                            Box::pin(notify)
                        );
                    });
                }
                worker.run(accepted).await;
            })?;
        }
        drop(report);
        if let Some(error) = reports.iter().flatten().next() {
            return Err(error.into());
        }
        gateway.spawn_notifier(addrs.to_vec(), options.clone(), notifier_started)?;
        listener.set_nonblocking(true)?;
        gateway.spawn("s3-accept".to_owned(), BLOCKING_THREADS_MAX, async move || {
            match tokio::net::TcpListener::from_std(listener) {
                Ok(listener) => tokio::select! {
                    () = accept(listener, workers) => {}
                    () = shared.stopping() => {}
                },
                Err(error) => error!(%error, "the gateway cannot listen"),
            }
        })?;
        Ok(gateway)
    }

    /// Starts the thread that delivers notifications, so that they delay no request. It connects once `started` has a value.
    fn spawn_notifier(
        &mut self,
        addrs: Vec<String>,
        options: Options,
        started: oneshot::Receiver<()>,
    ) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        self.spawn("s3-notify".to_owned(), RESOLVER_THREADS_MAX, async move || {
            let connect = async {
                started.await.ok()?;
                loop {
                    match StarClient::connect(&addrs, options.clone()).await {
                        Ok(client) => return Some(client),
                        Err(_) => sleep(RETRY_AFTER).await,
                    }
                }
            };
            let client = tokio::select! {
                client = Box::pin(connect) => client,
                () = shared.stopping() => None,
            };
            if let Some(client) = client {
                Box::pin(notify::service::run(client, &shared.settings.region, shared.stopping())).await;
            }
        })
    }

    fn spawn(
        &mut self,
        name: String,
        blocking_threads: usize,
        work: impl AsyncFnOnce() + Send + 'static,
    ) -> io::Result<()> {
        let runtime = Builder::new_current_thread().max_blocking_threads(blocking_threads).enable_all().build()?;
        self.runtimes.push(runtime.handle().clone());
        self.threads.push(thread::Builder::new().name(name).spawn(move || LocalSet::new().block_on(&runtime, work()))?);
        Ok(())
    }

    /// Returns a handle that checks the gateway's threads, keys and certificate.
    pub fn monitor(&self) -> Monitor {
        Monitor { shared: Arc::clone(&self.shared), runtimes: self.runtimes.clone() }
    }

    /// Closes the port, and waits up to 10 s for the requests in flight.
    pub fn stop(self) {
        drop(self);
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.shared.is_stopping.send_replace(true);
        for thread in self.threads.drain(..) {
            thread.join().unwrap_or_else(|_| error!("a thread of the gateway panicked"));
        }
        audit::log_total();
    }
}

/// Checks a running gateway from another thread, for its heartbeats and its admin port. See [`Gateway::monitor`].
#[derive(Clone, Debug)]
pub struct Monitor {
    shared: Arc<Shared>,
    runtimes: Vec<Handle>,
}

impl Monitor {
    /// Returns when the certificate or an intermediate expires, in seconds since 1970.
    pub fn certificate_expires_s(&self) -> Option<u64> {
        self.shared.certificate.as_ref().and_then(Certificate::expires_s)
    }

    /// Returns why clients reject the certificate now.
    pub fn certificate_fault(&self) -> Option<String> {
        self.shared.certificate_fault()
    }

    /// Returns why the gateway would fail requests even in a healthy cluster, apart from its certificate.
    pub async fn fault(&self) -> Option<&'static str> {
        let tasks = self.runtimes.iter().map(|runtime| runtime.spawn(async {}));
        if !matches!(timeout(RESPOND_WITHIN, try_join_all(tasks)).await, Ok(Ok(_))) {
            return Some("one of its threads does not respond");
        }
        self.shared.keys.check_usable().is_err().then_some("it cannot confirm the client keys at the control plane")
    }
}

/// Gives each new connection to the thread that has the fewest.
async fn accept(listener: tokio::net::TcpListener, workers: Vec<mpsc::UnboundedSender<Accepted>>) {
    let workers: Vec<_> = workers.into_iter().map(|worker| (worker, Arc::new(()))).collect();
    let connections = memory::Budget::current().bytes.saturating_sub(BUDGET_BASE_BYTES) / BUDGET_BYTES_PER_CONNECTION;
    let acceptor = Acceptor::new(listener, connections.clamp(CONNECTIONS_MIN, CONNECTIONS_MAX) as usize, RETRY_AFTER);
    loop {
        let connection = acceptor.accept().await;
        let (worker, count) =
            workers.iter().min_by_key(|(_, count)| Arc::strong_count(count)).expect("there is a worker");
        worker.send(Accepted { connection, thread_count: Arc::clone(count) }).ok();
    }
}
