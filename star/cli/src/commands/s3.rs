//! `star s3`: runs the S3 gateway, beside a cluster or with a server of its own.

mod admin_key;
pub(super) mod buckets;
mod cluster;
pub(crate) mod deny_rules;
mod heartbeats;
mod import;
pub(super) mod rollback;
mod single;

use std::{
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
    sync::Arc,
};

use clap::{ValueEnum, builder::BoolishValueParser};
use star::{ClientError, Options, Transport};
use star_core::{
    config::Located,
    damage::shell_quoted,
    memory::Budget,
    security::{DenyRule, KeyRecord},
};
use star_s3::{
    AccessKey, AccessLog, Gateway, Keys, Metrics, Network, S3Error, Settings, StartingGateway, embedded::Service,
};
use tokio::{
    runtime::Runtime,
    sync::watch,
    task::{LocalSet, spawn_blocking, spawn_local},
};
use tracing::{info, warn};

pub(crate) use self::{
    admin_key::generated_key,
    cluster::check_admin,
    single::{SingleSite, is_single_directory},
};
use self::{
    admin_key::{AdminKey, SecretArgs},
    buckets::{BucketsArgs, QuotaArgs},
    deny_rules::DenyRules,
    heartbeats::{ForgetArgs, Heartbeats},
    import::ImportArgs,
    rollback::RollbackArgs,
    single::Consent,
};
use super::serve::stdin_closes;
use crate::{
    admin::{self, AdminPort, DefaultPort},
    prelude::*,
    restart::path_word,
    signals::Signals,
};

/// How long the gateway waits for stars that a damaged journal blocks. The servers may still repair it.
const DAMAGE_AFTER: Duration = Duration::from_secs(3);
const CONNECT_RETRY_AFTER: Duration = Duration::from_secs(1);
const BUCKET_RETRY_AFTER: Duration = Duration::from_secs(10);

pub(crate) fn run(global: &GlobalArgs, args: &S3Args) -> CliResult {
    match &args.command {
        Some(S3Command::Buckets(args)) => buckets::list(global, args),
        Some(S3Command::Quota(args)) => buckets::quota(global, args),
        Some(S3Command::Import(args)) => import::run(global, args),
        Some(S3Command::Rollback(args)) => rollback::run(global, args),
        Some(S3Command::Forget(args)) => heartbeats::forget(global, args),
        Some(S3Command::Secret(args)) => admin_key::print_secret(global, args),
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
    let options = connection::without_frame_limit(connection::options(config, timeout, Transport::Tcp));
    Ok(Box::pin(Service::connect(&connection::addrs(global, config), options, keys, settings)).await?)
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
        if let Some(warning) = Budget::warning().filter(|_| !args.single) {
            warn!("{warning}");
        }
        // Before the store of `--single` is filled.
        Budget::add_gateway();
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
        let client = connect_when_up(&addrs, Options { transport: Transport::Tcp, ..options.clone() }).await?;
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
        let gateway = loop {
            let start = {
                let listener = listener.try_clone()?;
                let addrs = addrs.clone();
                let options = options.clone();
                let keys = keys.clone();
                let settings = settings.clone();
                move || Gateway::start(listener, &addrs, &options, keys, settings)
            };
            match spawn_blocking(start).await? {
                Err(star_s3::StartError::Cluster(error)) => wait_if_down(error).await?,
                started => break started?,
            }
        };
        spawn_blocking(move || drop(starting)).await?;
        let heartbeats = Heartbeats::start(description, gateway.monitor(), addrs, options.network.credentials).await;
        Ok(Running { gateway, heartbeats })
    }
}

/// Connects a starting gateway. Its servers have been up, but may have stopped since.
async fn connect_when_up(addrs: &[String], options: Options) -> Result<StarClient, ClientError> {
    loop {
        match StarClient::connect(addrs, options.clone()).await {
            Err(error) => wait_if_down(error).await?,
            connected => return connected,
        }
    }
}

/// Waits before the next attempt if no server has answered. Any other error is returned, because it would repeat.
async fn wait_if_down(error: ClientError) -> Result<(), ClientError> {
    match &error {
        ClientError::NoCluster { last, cause, .. } if !cause.is_refusal() => info!("waiting for the cluster: {last}"),
        _ => return Err(error),
    }
    tokio::time::sleep(CONNECT_RETRY_AFTER).await;
    Ok(())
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

// The gateway's listening socket.

const DEFAULT_PORT: &str = "9000";
/// Clients that connect during the start wait in this queue.
const BACKLOG: i32 = 4096;

/// Completes the value of `--listen` to `HOST:PORT`.
fn parse_listen(text: &str) -> Result<String, &'static str> {
    if let Ok(ip) = text.trim_matches(['[', ']']).parse::<Ipv6Addr>() {
        return Ok(format!("[{ip}]:{DEFAULT_PORT}"));
    }
    let (host, port) = match text.rsplit_once(':') {
        Some(("", port)) => ("0.0.0.0", port),
        Some(both) => both,
        None if text.bytes().all(|byte| byte.is_ascii_digit()) => ("127.0.0.1", text),
        None => (text, DEFAULT_PORT),
    };
    match port.parse::<u16>() {
        Ok(port) if !host.contains('/') => Ok(format!("{host}:{port}")),
        _ => Err("expected HOST:PORT, HOST, :PORT or PORT, with a port from 0 to 65535"),
    }
}

/// Waits up to 5 s for a port that is in use. A killed process keeps it until the kernel has freed its memory.
#[allow(clippy::disallowed_methods, reason = "nothing else runs on this thread yet")]
fn bind_when_free(addr: &str) -> io::Result<TcpListener> {
    for _ in 0..100 {
        match TcpListener::bind(addr) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => std::thread::sleep(Duration::from_millis(50)),
            bound => return bound,
        }
    }
    TcpListener::bind(addr)
}

/// Binds the socket, and returns it with the URL for clients on this machine.
fn bind(args: &S3Args) -> Result<(TcpListener, String), CliError> {
    let listener = bind_when_free(&args.listen).map_err(|error| {
        CliError::new(format!("cannot listen on {}: {error}", args.listen))
            .hint("choose another address with --listen; `--listen 0` picks a free port")
    })?;
    rustix::net::listen(&listener, BACKLOG)?;
    let bound = listener.local_addr()?;
    if args.tls_cert.is_none() && !args.allow_plain_http && !bound.ip().to_canonical().is_loopback() {
        warn!(
            "serving plain HTTP at {bound}: others on the network can read objects in transit and replay requests. \
             Add --tls-cert and --tls-key, or use a proxy with TLS"
        );
    }
    let host = match bound {
        SocketAddr::V4(_) if bound.ip().is_unspecified() => Ipv4Addr::LOCALHOST.to_string(),
        SocketAddr::V6(_) if bound.ip().is_unspecified() => format!("[{}]", Ipv6Addr::LOCALHOST),
        // A certificate is more likely to have the name than its address.
        _ => args.listen.rsplit_once(':').unwrap_or_default().0.to_owned(),
    };
    let scheme = if args.tls_cert.is_some() { "https" } else { "http" };
    Ok((listener, format!("{scheme}://{host}:{}", bound.port())))
}

// What `star s3` prints when it is ready.

/// Returns whether stdout is certainly no log. A container engine also records the terminal of its first process.
fn may_print_secret() -> bool {
    output::stdout_is_terminal() && std::process::id() != 1
}

struct Report {
    endpoint: String,
    region: String,
    key: Option<AdminKey>,
    /// The directory with the generated key, if its secret must not be printed.
    secret_directory: Option<PathBuf>,
    /// The buckets that this start has created, or has found to exist already.
    buckets: Vec<String>,
    /// The data directory of `--single`.
    directory: Option<PathBuf>,
    is_temporary: bool,
    /// False if a damaged journal blocks some keys.
    is_ready: bool,
}

impl Report {
    fn print(&self, json: bool, console: Option<&str>) -> io::Result<()> {
        if json { output::json_line(&self.json(console)) } else { output::line(self.shell_lines(console).join("\n")) }
    }

    fn json(&self, console: Option<&str>) -> serde_json::Value {
        let id = self.key.as_ref().map(|key| &key.id);
        let mut line = json!({"endpoint": self.endpoint, "access_key": id, "buckets": self.buckets});
        if let Some(AdminKey { secret, variable: None, .. }) = &self.key {
            match &self.secret_directory {
                Some(directory) => line["secret_file"] = directory.join(single::GENERATED_KEY).to_string_lossy().into(),
                None => line["secret_key"] = secret.expose().into(),
            }
        }
        if self.is_temporary {
            line["temporary"] = true.into();
        }
        if let Some(directory) = &self.directory {
            line["key_file"] = directory.join(single::KEY_FILE).to_string_lossy().into();
            line["config"] = directory.join(single::CONFIG_FILE).to_string_lossy().into();
        }
        if !self.is_ready {
            line["ready"] = false.into();
        }
        if let Some(url) = console {
            line["console"] = url.into();
        }
        line
    }

    /// Returns comments and `export` commands, so that a shell can source the whole output.
    fn shell_lines(&self, console: Option<&str>) -> Vec<String> {
        let mut lines = vec![if self.is_ready {
            format!("# S3 is ready at {}", self.endpoint)
        } else {
            format!(
                "# S3 listens at {}, but is not ready: its journal is damaged. The log names the next step.",
                self.endpoint
            )
        }];
        lines.extend(console.map(|url| format!("# Web console: {url}")));
        if !self.buckets.is_empty() {
            lines.push(format!("# Buckets: {}", self.buckets.join(", ")));
        }
        if self.is_temporary {
            lines.push("# This store is temporary: its objects are deleted at exit.".to_owned());
        } else if let Some(directory) = &self.directory {
            lines.push(format!("# The objects are kept in {}", output::printable(&directory.to_string_lossy())));
        }
        let mut variables = vec![("AWS_ENDPOINT_URL", self.endpoint.as_str())];
        variables.extend(["AWS_REGION", "AWS_DEFAULT_REGION"].map(|name| (name, self.region.as_str())));
        variables.extend(self.key.iter().map(|key| ("AWS_ACCESS_KEY_ID", key.id.as_str())));
        let mut secret_word = None;
        match &self.key {
            Some(AdminKey { secret, variable: None, .. }) => {
                let command =
                    |directory: &PathBuf| format!("\"$({} s3 secret --data {})\"", program(), path_word(directory));
                secret_word =
                    Some(self.secret_directory.as_ref().map_or_else(|| shell_quoted(secret.expose()), command));
            }
            Some(AdminKey { variable: Some(name), .. }) => lines.push(format!("# The secret comes from {name}.")),
            None => lines.push("# Sign requests with the id and secret in a key file of: star keys add".to_owned()),
        }
        let key_file = self.directory.as_ref().map(|directory| directory.join(single::KEY_FILE).display().to_string());
        variables.extend(key_file.iter().map(|path| ("STAR_KEY_FILE", path.as_str())));
        lines.extend(variables.iter().map(|(name, value)| format!("export {name}={}", shell_quoted(value))));
        lines.extend(secret_word.map(|word| format!("export AWS_SECRET_ACCESS_KEY={word}")));
        lines
    }
}

/// Returns this program as a word for a shell, whose `PATH` may lack it.
fn program() -> String {
    std::env::current_exe().map_or_else(|_| "star".to_owned(), |path| path_word(&path))
}

// The flags of `star s3`.

const EXAMPLES: &str = "\
Examples:
  star s3 --single                            a durable store, with a generated key and the bucket `star`
  star s3 --single --data ./s3 --bucket m     the same in this directory, with the bucket `m`
  star s3 --single --temporary                a store that is deleted at exit
  star s3                                     a gateway to the configured cluster
  star s3 --listen :443 --tls-cert chain.pem --tls-key key.pem --domain s3.example.com
The admin key is the first of:
  1. STAR_S3_ACCESS_KEY, with STAR_S3_SECRET_KEY or STAR_S3_SECRET_KEY_FILE
  2. AWS_ACCESS_KEY_ID with AWS_SECRET_ACCESS_KEY
  3. a generated key, whose secret is printed only to a terminal, and by `star s3 secret`
Beside a cluster whose key folder is readable, only 1 applies. There, and with --single, the keys of `star keys add` sign requests too.
The log goes to stderr. Ctrl-C or SIGTERM stops the gateway gracefully.";

const DURATION_MAX: Duration = Duration::from_hours(365 * 24);

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, args_conflicts_with_subcommands = true)]
#[allow(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct S3Args {
    #[command(subcommand)]
    command: Option<S3Command>,
    /// Run a server in this process, without a cluster or a configuration file
    #[arg(long, env = "STAR_S3_SINGLE", value_parser = BoolishValueParser::new())]
    single: bool,
    /// With --single: keep the objects and keys in this directory [default: ~/.local/state/star/s3]
    #[arg(long, env = "STAR_S3_DATA", value_name = "DIR")]
    data: Option<PathBuf>,
    /// With --single: delete the objects and keys at exit
    #[arg(long)]
    temporary: bool,
    /// With --single: replace damaged keys and control files. All objects and the damaged files are kept
    #[arg(long)]
    repair: bool,
    /// With --single: accept data loss, and continue with the readable objects of a damaged journal. Includes --repair
    #[arg(long)]
    lose_objects: bool,
    /// Address to bind: HOST:PORT, HOST, PORT (loopback) or :PORT (all interfaces). Port 0 picks a free port
    #[arg(long, env = "STAR_S3_LISTEN", value_name = "ADDRESS", default_value = "127.0.0.1:9000", value_parser = parse_listen)]
    listen: String,
    /// Create this bucket at the start; can be repeated [default for a new store of --single: star]
    #[arg(long = "bucket", env = "STAR_S3_BUCKET", value_name = "NAME", value_delimiter = ',', value_parser = parse_bucket)]
    buckets: Vec<String>,
    /// The region that the gateway reports
    #[arg(long, env = "STAR_S3_REGION", value_name = "NAME", default_value = "us-east-1", value_parser = parse_name)]
    region: String,
    /// Serve buckets at BUCKET.DOMAIN, as well as at BUCKET.localhost; can be repeated
    #[arg(long = "domain", env = "STAR_S3_DOMAIN", value_name = "DOMAIN", value_delimiter = ',', value_parser = parse_name)]
    domains: Vec<String>,
    /// Serve HTTPS with this certificate chain, in PEM. The file is reloaded when it changes
    #[arg(long, env = "STAR_S3_TLS_CERT", value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The certificate's private key, in PEM
    #[arg(long, env = "STAR_S3_TLS_KEY", hide_env_values = true, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Trust the network: issue temporary keys to other machines over plain HTTP, and log no warning about it
    #[arg(long, env = "STAR_S3_ALLOW_PLAIN_HTTP", value_parser = BoolishValueParser::new())]
    allow_plain_http: bool,
    /// Let web pages of this origin use buckets that have no CORS rules; `*` is every origin. Can be repeated
    #[arg(long = "cors-origin", env = "STAR_S3_CORS_ORIGIN", value_name = "ORIGIN", value_delimiter = ',', value_parser = parse_origin)]
    cors_origins: Vec<String>,
    /// Enable ACLs such as public-read in the buckets of --bucket, and in those created through this gateway
    #[arg(long, env = "STAR_S3_ACLS", value_parser = BoolishValueParser::new())]
    acls: bool,
    /// Believe the X-Forwarded-For and X-Forwarded-Proto headers of these proxies, such as 10.0.0.0/24; can be repeated
    #[arg(long = "trusted-proxy", env = "STAR_S3_TRUSTED_PROXY", value_name = "CIDR", value_delimiter = ',', value_parser = parse_network)]
    trusted_proxies: Vec<Network>,
    /// Remove the leading slashes of keys: store and serve /a.png as a.png
    #[arg(long, env = "STAR_S3_TRIM_LEADING_SLASHES", value_parser = BoolishValueParser::new())]
    trim_leading_slashes: bool,
    /// Append one line of JSON for each request to this file; `-` is stdout
    #[arg(long, env = "STAR_S3_ACCESS_LOG", value_name = "FILE")]
    access_log: Option<PathBuf>,
    /// The number of gateway threads; 0 is automatic
    #[arg(long, env = "STAR_S3_THREADS", value_name = "COUNT", default_value_t = 0, value_parser = clap::value_parser!(u16).range(..=256))]
    threads: u16,
    /// How to compute the entity tags of new objects
    #[arg(long, env = "STAR_S3_ETAG", value_name = "KIND", default_value = "md5")]
    etag: EtagArg,
    /// Close a connection that makes no progress for this long
    #[arg(long, env = "STAR_S3_IDLE_TIMEOUT", value_name = "TIME", default_value = "60s", value_parser = parse_duration)]
    idle_timeout: Duration,
    /// The length of a day in lifecycle rules, for tests
    #[arg(long, env = "STAR_S3_LIFECYCLE_DAY", value_name = "TIME", default_value = "24h", value_parser = parse_duration)]
    lifecycle_day: Duration,
    /// Stop when stdin is closed: for parent processes that must not leave gateways running
    #[arg(long, hide = true)]
    until_stdin_closes: bool,
}

#[derive(Debug, Subcommand)]
enum S3Command {
    /// List the buckets, with their usage and what is public
    Buckets(BucketsArgs),
    /// Show, set or remove the quota of a bucket
    Quota(QuotaArgs),
    /// Copy buckets from another S3 server, with their versions and settings
    Import(ImportArgs),
    /// Return a versioned bucket, or a prefix in it, to an earlier time
    Rollback(RollbackArgs),
    /// Remove a gateway that will not return from `star status`
    Forget(ForgetArgs),
    /// Print the secret of the admin key that a gateway has generated
    Secret(SecretArgs),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum EtagArg {
    /// The MD5 of the body, which tools such as rclone compare
    Md5,
    /// An opaque value that takes less CPU time
    Fast,
}

impl S3Args {
    /// Rejects flags that the chosen mode would ignore.
    fn check(&self, global: &GlobalArgs) -> Result<(), CliError> {
        if self.single {
            global.refuse_connect("s3 --single", "runs its own server")?;
            if global.config.is_some() || global.key_file.is_some() {
                let error = CliError::usage("`star s3 --single` takes neither --config nor --key-file");
                return Err(error.hint("change settings with --set, or omit --single to use a cluster"));
            }
        } else if self.data.is_some() {
            return Err(CliError::usage("--data needs --single, because a gateway to a cluster stores nothing")
                .hint("add --single, or omit --data"));
        }
        if self.temporary && (!self.single || self.data.is_some()) {
            return Err(CliError::usage("--temporary needs --single, and excludes --data").hint("omit --temporary"));
        }
        if (!self.single || self.temporary) && self.consent() > Consent::None {
            return Err(CliError::usage("--repair and --lose-objects need --single, and exclude --temporary")
                .hint("name the damaged directory with --data; for a cluster, see `star serve --help`"));
        }
        Ok(())
    }

    /// Returns the data directory of a durable `--single`.
    fn data_directory(&self) -> Result<Option<PathBuf>, CliError> {
        (self.single && !self.temporary).then(|| self.data.clone().map_or_else(default_data, Ok)).transpose()
    }

    fn consent(&self) -> Consent {
        match (self.lose_objects, self.repair) {
            (true, _) => Consent::LoseObjects,
            (false, true) => Consent::Repair,
            (false, false) => Consent::None,
        }
    }

    fn settings(&self) -> Settings {
        let mut settings = Settings::default();
        settings.region.clone_from(&self.region);
        settings.domains.extend(self.domains.iter().map(|domain| domain.trim_matches('.').to_ascii_lowercase()));
        settings.tls = self.tls_cert.clone().zip(self.tls_key.clone());
        settings.allows_plain_http = self.allow_plain_http;
        settings.threads = self.threads.into();
        settings.fast_etags = self.etag == EtagArg::Fast;
        settings.idle_timeout = self.idle_timeout;
        settings.lifecycle_day = self.lifecycle_day;
        settings.cors_origins.clone_from(&self.cors_origins);
        settings.enables_acls = self.acls;
        settings.trusted_proxies.clone_from(&self.trusted_proxies);
        settings.trims_leading_slashes = self.trim_leading_slashes;
        settings
    }
}

/// Returns the data directory of `--single` without `--data`. The container image names its volume in the variable.
fn default_data() -> Result<PathBuf, CliError> {
    let named = std::env::var_os("STAR_S3_DEFAULT_DATA").filter(|path| !path.is_empty());
    named.map_or_else(|| settings::on_disk(settings::state_directory()?.join("s3")), |path| Ok(path.into()))
}

fn parse_bucket(text: &str) -> Result<String, star_s3::S3Error> {
    let name = text.trim();
    star_s3::check_bucket_name(name).map(|()| name.to_owned())
}

fn parse_network(text: &str) -> Result<Network, &'static str> {
    text.trim().parse().map_err(|_| "expected an IP address, or a range such as 10.0.0.0/24")
}

fn parse_origin(text: &str) -> Result<String, &'static str> {
    let origin = text.trim().trim_end_matches('/');
    let is_origin = origin.split_once("://").is_some_and(|(_, host)| !host.is_empty() && !host.contains('/'));
    let is_valid = (origin == "*" || is_origin) && origin.matches('*').count() <= 1;
    is_valid
        .then(|| origin.to_owned())
        .ok_or("expected * or an origin such as https://app.example.com, with at most one *")
}

fn parse_name(text: &str) -> Result<String, &'static str> {
    let name = text.trim();
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let is_valid = !name.trim_matches('.').is_empty() && name.bytes().all(is_allowed);
    is_valid.then(|| name.to_owned()).ok_or("expected only letters, digits, '-', '_' and '.'")
}

fn parse_duration(text: &str) -> anyhow::Result<Duration> {
    let duration = star_core::config::units::parse_duration(text).map_err(anyhow::Error::msg)?;
    anyhow::ensure!((Duration::from_millis(1)..=DURATION_MAX).contains(&duration), "expected 1ms to 365d");
    Ok(duration)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_host_or_port_has_a_default() {
        for (text, address) in [
            ("0", "127.0.0.1:0"),
            (":80", "0.0.0.0:80"),
            ("localhost", "localhost:9000"),
            ("127.0.0.2:1", "127.0.0.2:1"),
            ("::", "[::]:9000"),
            ("[::1]", "[::1]:9000"),
            ("[::1]:80", "[::1]:80"),
        ] {
            assert_eq!(parse_listen(text).as_deref(), Ok(address));
        }
        for text in ["", ":", "65536", "localhost:http", "http://localhost:80"] {
            assert!(parse_listen(text).is_err(), "{text}");
        }
    }
}
