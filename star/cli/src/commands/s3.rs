//! `star s3`: runs the S3 gateway, beside a cluster or with a server of its own.

mod admin_key;
mod args;
mod buckets;
mod cluster;
mod cluster_keys;
pub(crate) mod deny_rules;
mod forget;
mod heartbeats;
mod import;
mod listen;
mod report;
mod rollback;
mod secret;
mod single;

use std::{net::TcpListener, sync::Arc, time::Duration};

use star::{Options, StarClient, Transport};
use star_core::{
    config::{Config, Located},
    security::{DenyRule, KeyRecord},
};
use star_s3::{AccessKey, AccessLog, Gateway, Keys, Metrics, S3Error, Settings, StartingGateway, embedded::Service};
use tokio::{
    runtime::Runtime,
    sync::watch,
    task::{LocalSet, spawn_blocking, spawn_local},
};
use tracing::{info, warn};

use self::{admin_key::AdminKey, args::S3Command, deny_rules::DenyRules, heartbeats::Heartbeats, report::Report};
pub(crate) use self::{
    args::S3Args,
    cluster::check_admin,
    secret::generated_key,
    single::{SingleSite, is_single_directory},
};
use super::serve::stdin_closes;
use crate::{
    admin::{self, AdminPort, DefaultPort},
    args::GlobalArgs,
    connection,
    error::{CliError, CliResult, Exit},
    signals::Signals,
};

/// How long the gateway waits for stars that a damaged journal blocks. The servers may still repair it.
const DAMAGE_AFTER: Duration = Duration::from_secs(3);
const BUCKET_RETRY_AFTER: Duration = Duration::from_secs(10);

pub(crate) fn run(global: &GlobalArgs, args: &S3Args) -> CliResult {
    match &args.command {
        Some(S3Command::Buckets(args)) => buckets::list(global, args),
        Some(S3Command::Quota(args)) => buckets::quota(global, args),
        Some(S3Command::Import(args)) => import::run(global, args),
        Some(S3Command::Rollback(args)) => rollback::run(global, args),
        Some(S3Command::Forget(args)) => forget::run(global, args),
        Some(S3Command::Secret(args)) => secret::run(global, args),
        None => {
            args.check(global)?;
            if args.single { single::run(global, args) } else { cluster::run(global, args) }
        }
    }
}

/// Returns the gateway's operations, for a command that changes the settings of buckets.
/// Policies may name `keys`, and their denies reach the servers.
pub(crate) async fn connect_service(
    global: &GlobalArgs,
    config: &Config,
    timeout: Duration,
    keys: &[KeyRecord],
) -> Result<Service, CliError> {
    let keys = Keys::fixed(keys.iter().map(AccessKey::from_record).collect());
    let settings = Settings { deny_store: Some(Arc::new(DenyRules::new(global, config))), ..Settings::default() };
    let addrs: Vec<_> = connection::servers(&global.connect, config).into_iter().map(|(_, addr)| addr).collect();
    let options = connection::without_frame_limit(connection::options(config, timeout, Transport::Tcp));
    Ok(Box::pin(Service::connect(&addrs, options, keys, settings)).await?)
}

fn admin_options(global: &GlobalArgs, args: &S3Args, config: &Config, key: Option<&AdminKey>) -> admin::Options {
    let port = if args.until_stdin_closes { DefaultPort::OptIn } else { DefaultPort::From }(admin::GATEWAY_PORT);
    let mut options = admin::options(global, config, port);
    options.s3_metrics = config.admin.request_metrics.then(Arc::default);
    options.s3_key = key.map(|key| admin::Login::new(key.id.clone(), key.secret.clone()));
    options
}

/// The runtime of the main thread, and the events that stop the process.
struct Process {
    runtime: Runtime,
    signals: Signals,
    until_stdin_closes: bool,
    access_log: Option<Arc<AccessLog>>,
}

impl Process {
    /// Sets up the log, the file limit and the signal handlers.
    fn new(located: &Located, args: &S3Args) -> Result<Self, CliError> {
        star_core::logger::init(&located.config.log, "s3")?;
        star_core::logger::log_panics();
        located.notes.iter().for_each(|note| warn!("{note}"));
        crate::memory::apply_budget(&located.config);
        // The server of `--single` warns by itself.
        star_core::memory::Budget::warning()
            .filter(|_| !args.single)
            .into_iter()
            .for_each(|warning| warn!("{warning}"));
        // Before the store of `--single` is filled.
        star_core::memory::Budget::add_gateway();
        star_core::server::make_room(0);
        let runtime = connection::runtime()?;
        let signals = runtime.block_on(async { Signals::new() })?;
        Ok(Self { runtime, signals, until_stdin_closes: args.until_stdin_closes, access_log: None })
    }

    /// Opens the file of `--access-log`, which [`Self::serve`] closes.
    fn open_access_log(&mut self, args: &S3Args) -> Result<Option<Arc<AccessLog>>, CliError> {
        if let Some(path) = &args.access_log {
            let log = AccessLog::open(path).map_err(|error| {
                CliError::new(format!("cannot open the access log {}: {error}", path.display()))
                    .hint("give --access-log a file that this user can write, in a directory that exists")
            })?;
            self.access_log = Some(Arc::new(log));
        }
        Ok(self.access_log.clone())
    }

    /// Runs the gateway that `start` returns, until the process is asked to stop or `failure` completes.
    fn serve(
        mut self,
        json: bool,
        admin: AdminPort,
        start: impl Future<Output = Result<(Running, Report), CliError>>,
        failure: impl Future<Output = CliError>,
    ) -> CliResult {
        let result = LocalSet::new().block_on(&self.runtime, async {
            let mut running = None;
            let work = async {
                let (started, report) = start.await?;
                admin.set_gateway(started.heartbeats.name().to_owned(), started.gateway.monitor());
                running = Some(started);
                admin.set_started();
                info!(endpoint = %report.endpoint, "serving S3");
                // Clients that have their key do not depend on a reader of stdout.
                report
                    .print(json, admin.console_url.as_deref())
                    .unwrap_or_else(|error| warn!(%error, "cannot write to stdout"));
                if let Some(log) = &self.access_log {
                    log.release_stdout();
                }
                std::future::pending().await
            };
            let result = tokio::select! {
                () = self.signals.next() => Ok(Exit::Done),
                () = stdin_closes(), if self.until_stdin_closes => Ok(Exit::Done),
                error = failure => Err(error),
                result = work => result,
            };
            drop(admin);
            if let Some(Running { gateway, heartbeats }) = running {
                info!("stopping after the requests in flight");
                let stopped = spawn_blocking(|| gateway.stop());
                heartbeats.stop().await;
                stopped.await?;
            }
            result
        });
        if let Some(log) = &self.access_log {
            log.close();
        }
        // An interrupted start may still be connecting.
        self.runtime.shutdown_background();
        result
    }
}

struct Running {
    gateway: Gateway,
    heartbeats: Heartbeats,
}

/// A cluster that serves all its stars, and the keys that may use it.
struct Backend {
    addrs: Vec<String>,
    options: Options,
    keys: Keys,
    metrics: Option<Arc<Metrics>>,
    access_log: Option<Arc<AccessLog>>,
    deny_rules: DenyRules,
    /// The deny rules in the keys' document. It changes with every change of the document.
    stored_rules: watch::Receiver<Vec<DenyRule>>,
}

impl Backend {
    /// Creates the buckets before the gateway accepts connections, so that the first request finds them.
    ///
    /// A failure of the cluster only delays that, because the other buckets may be intact.
    async fn start_gateway(
        self,
        listener: TcpListener,
        starting: StartingGateway,
        args: &S3Args,
        buckets: &[String],
    ) -> Result<Running, CliError> {
        let Self { addrs, options, keys, metrics, access_log, deny_rules, stored_rules } = self;
        let options = connection::without_frame_limit(options);
        let mut settings = args.settings();
        settings.metrics = metrics;
        settings.access_log = access_log;
        settings.spool_directory = args.data_directory()?;
        settings.deny_store = Some(Arc::new(deny_rules.clone()));
        // It reads only the buckets' records, so it needs no mapped store.
        let client = StarClient::connect(&addrs, Options { transport: Transport::Tcp, ..options.clone() }).await?;
        for name in buckets {
            match create_bucket(&client, name, args.acls).await {
                Ok(()) => {}
                Err(error) if error.is_refusal() => {
                    return Err(CliError::new(format!("cannot create the bucket {name}: {error}")));
                }
                Err(error) => {
                    warn!(bucket = name, %error, "cannot create a bucket now; the gateway keeps trying");
                    spawn_local(Box::pin(create_bucket_later(client.clone(), name.clone(), args.acls)));
                }
            }
        }
        spawn_local(async move { Box::pin(deny_rules.keep_current(&client, stored_rules)).await });
        let description = heartbeats::describe(args, listener.local_addr()?);
        let seeds = addrs.clone();
        let credentials = options.network.credentials.clone();
        let start = move || Gateway::start(listener, &addrs, &options, keys, settings).inspect(|_| drop(starting));
        let gateway = spawn_blocking(start).await??;
        let heartbeats = Heartbeats::start(description, gateway.monitor(), seeds, credentials).await;
        Ok(Running { gateway, heartbeats })
    }
}

async fn create_bucket(client: &StarClient, name: &str, enables_acls: bool) -> Result<(), S3Error> {
    star_s3::create_bucket(client, name).await?;
    if enables_acls {
        star_s3::buckets::enable_acls(client, name).await?;
    }
    Ok(())
}

async fn create_bucket_later(client: StarClient, name: String, enables_acls: bool) {
    loop {
        tokio::time::sleep(BUCKET_RETRY_AFTER).await;
        if create_bucket(&client, &name, enables_acls).await.is_ok() {
            return info!(bucket = name, "the bucket exists now");
        }
    }
}
