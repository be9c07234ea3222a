//! `star s3 --single`: runs the gateway with one server in the same process.

mod directory;
mod repair;

use std::{
    net::{SocketAddr, TcpListener},
    path::Path,
    time::Duration,
};

use star::{Options, ServerFailure, ServerOptions, StarServer};
use star_control::AgentError;
use star_core::{
    Clock,
    config::{Config, Located, SyncMode},
    damage::start_command,
    network::TcpClient,
    security::KeyFile,
    status::{Readiness, ServerStatus, WarningKind},
};
use star_s3::{Keys, StartingGateway};
use tracing::warn;

pub(crate) use self::directory::{SingleSite, is_single_directory};
use self::repair::{LOSE_OBJECTS_HINT, REPAIR_HINT};
pub(super) use self::{
    directory::{CONFIG_FILE, DataDirectory, GENERATED_KEY, KEY_FILE},
    repair::Consent,
};
use super::{
    AdminKey, AdminPort, Backend, DAMAGE_AFTER, DenyRules, Process, Report, S3Args, admin_options,
    cluster_keys::{self, Followers},
    may_print_secret,
};
use crate::{
    args::GlobalArgs,
    error::{CliError, CliResult},
    processes::place_for_stores,
    restart::{self, FailureFile, path_word},
    settings, status,
};

const DEFAULT_BUCKET: &str = "star";
/// There is no other server to try, so a request waits this long for a stalled one.
const GIVE_UP_AFTER: Duration = Duration::from_mins(2);
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn run(global: &GlobalArgs, args: &S3Args) -> CliResult {
    let Some(data) = &args.data_directory()? else { return serve(global, args, None) };
    restart::remember(&format!("--single --data {}", restart::path_word(data)));
    let failure = FailureFile::new(data, CLUSTER_NAME, SERVER_NAME);
    // Nothing is written to another program's directory.
    serve(global, args, Some(&failure))
        .map_err(|error| if is_single_directory(data) { failure.record(error) } else { error })
}

fn serve(global: &GlobalArgs, args: &S3Args, earlier_failure: Option<&FailureFile>) -> CliResult {
    let path = args.data_directory()?;
    let is_temporary = path.is_none();
    let server_listener = bind_server(path.as_deref())?;
    let addr = server_listener.local_addr()?.to_string();
    let located = load_config(global, &addr, is_temporary)?;
    let mut process = Process::new(&located, args)?;
    let given_key = AdminKey::from_environment()?;
    let (listener, endpoint) = super::bind(args)?;
    let starting = StartingGateway::start(&listener, &args.settings(), "its server is starting")?;

    // The directories are declared before the server, so that they are dropped after it has stopped.
    let mut config = located.config;
    let consent = args.consent();
    let data = path.as_deref().map_or_else(DataDirectory::temporary, |path| DataDirectory::open(path, consent))?;
    earlier_failure.into_iter().for_each(FailureFile::remove);
    // The file may be in the data directory, which exists only now.
    let access_log = process.open_access_log(args)?;
    let store = directory::create_temporary(&place_for_stores(&config))?;
    data.path().clone_into(&mut config.service.directory);
    store.path().clone_into(&mut config.store.directory);
    repair::check(&config, &data, consent)?;
    config.cluster.keys_directory = data.key_folder()?;
    if is_temporary {
        // In memory, the lease does not depend on the speed of a disk.
        config.control.directory = store.path().join("control");
    }
    let given_key = given_key.map_or(Ok(None), |key| key.unless_revoked(&repair::revoked_secrets(&config)?))?;
    let key = given_key.map_or_else(|| data.generated_key(consent), Ok)?;
    let mut admin = admin_options(global, args, &config, Some(&key));
    admin.s3_endpoint = Some(endpoint.clone());
    admin.own_servers.push((SERVER_NAME.to_owned(), addr.clone()));
    admin.s3_access_log.clone_from(&access_log);
    let metrics = admin.s3_metrics.clone();
    let admin = AdminPort::start(admin)?;
    let lose_objects = consent == Consent::LoseObjects;
    let mut options = ServerOptions { lose_objects, ..ServerOptions::from_config(&config, SERVER_NAME)? };
    options.node.is_temporary = is_temporary;
    options.keeps_store = !is_temporary;
    options.set_stars(stars(&config));
    let server = StarServer::start_on(server_listener, options).map_err(|error| with_settings_hint(error.into()))?;

    let start = async {
        let revision = directory::write_client_key(&config, &data).await?;
        data.write(CONFIG_FILE, config_for_commands(&config).as_bytes())?;
        let keys = Keys::fixed(vec![key.access_key()]);
        let followers = Followers::new(keys.clone());
        let stored_rules = followers.deny_rules.subscribe();
        cluster_keys::follow(config.clone(), followers, None).await?;
        let client = status::single_client(&addr, STATUS_TIMEOUT, &config.admin_credentials());
        let is_ready = |status: &ServerStatus| matches!(status.readiness(), Readiness::Ready { .. });
        let is_ready = wait_for(&client, data.path(), consent, Some(&starting), is_ready).await;

        let mut buckets = args.buckets.clone();
        // A restore would leave the settings of an existing bucket as they are.
        if buckets.is_empty() && !data.is_initialized() && !data.awaits_restore() {
            buckets.push(DEFAULT_BUCKET.to_owned());
        }
        let options = Options { network: config.client_options(), give_up_after: GIVE_UP_AFTER, ..Options::default() };
        let deny_rules = DenyRules::new(global, &config);
        let backend = Backend { addrs: vec![addr], options, keys, metrics, access_log, deny_rules, stored_rules };
        let gateway = backend.start_gateway(listener, starting, args, &buckets).await?;
        data.set_initialized()?;
        // The report names the key file, so the server must accept that by then.
        wait_for(&client, data.path(), consent, None, |status| {
            status.security.as_ref().is_some_and(|it| it.keys_revision >= revision.0)
        })
        .await;
        if lose_objects {
            warn!(
                "omit --lose-objects at the next start. If a bucket's record was lost, `--bucket NAME` shows its objects again"
            );
        }
        let region = args.region.clone();
        let directory = Some(data.path().to_owned());
        let secret_directory = directory.clone().filter(|_| !may_print_secret());
        let key = Some(key);
        Ok((gateway, Report { endpoint, region, key, secret_directory, buckets, directory, is_temporary, is_ready }))
    };
    process.serve(global.json, admin, start, failure(&server, data.path()))
}

/// Binds the server's port of the previous start if it is free, so that running clients find the server again.
fn bind_server(data: Option<&Path>) -> Result<TcpListener, CliError> {
    let key_file = data.and_then(|data| KeyFile::read(&data.join(KEY_FILE)).ok());
    let previous = key_file.and_then(|file| file.addresses.first()?.parse::<SocketAddr>().ok());
    let bound = previous.and_then(|addr| star_core::server::bind(&format!("127.0.0.1:{}", addr.port())).ok());
    Ok(bound.map_or_else(|| star_core::server::bind("127.0.0.1:0"), Ok)?)
}

/// Explains how to change a setting that an error names as `[section] key`.
fn with_settings_hint(error: CliError) -> CliError {
    if !error.message().contains("] ") {
        return error;
    }
    error.hint("`star s3 --single` reads no configuration file: change a setting with `--set SECTION.KEY=VALUE`")
}

async fn failure(server: &StarServer, data: &Path) -> CliError {
    let why = server.failure().wait_for(Option::is_some).await.ok().and_then(|why| why.clone());
    // The mapped store of each start has a new path, so the server takes an outdated journal for another machine's.
    if matches!(why, Some(ServerFailure::Agent(AgentError::Elsewhere { .. }))) {
        let why = format!("{}/journal is an older copy, or has lost its end", data.display());
        return CliError::new(why).hint_with_flag(LOSE_OBJECTS_HINT, "--lose-objects");
    }
    let why = why.map_or_else(|| "its thread exited unexpectedly".to_owned(), |why| why.to_string());
    with_settings_hint(CliError::new(format!("the server failed: {why}")))
}

// The configuration of the server of `--single`.

const CLUSTER_NAME: &str = "s3";
const SERVER_NAME: &str = "a";

/// The stars of a new data directory.
const STARS: u16 = 2;

/// Defaults that the user's variables and `--set` override.
const DEFAULTS: [(&str, &str); 5] = [
    // The gateway reads the mapped store.
    ("STAR_SERVER__READER_IO", "off"),
    ("STAR_CLIENT__CONNECT_TIMEOUT_MS", "60 s"),
    ("STAR_CLIENT__REQUEST_TIMEOUT_MS", "60 s"),
    ("STAR_LIMITS__PARTIAL_AGE_MS_MAX", "2 min"),
    ("STAR_LOG__LEVEL", "warn,star_cli=info,star_s3=info"),
];

/// Returns the configuration of a server at `addr`. The caller fills in its directories.
fn load_config(global: &GlobalArgs, addr: &str, is_temporary: bool) -> Result<Located, CliError> {
    let servers = servers(addr);
    let fixed = [
        ("cluster.name", CLUSTER_NAME),
        ("cluster.servers", servers.as_str()),
        ("cluster.listen", ""),
        ("cluster.replicas", "0"),
        ("cluster.keys_directory", ""),
        ("client.key_file", ""),
        ("control.backend", "embedded"),
        ("control.bootstrap_wait_ms", "0"),
        ("control.directory", ""),
        ("journal.directory", ""),
        ("service.directory", "."),
    ];
    if let Some((key, _)) = fixed.iter().find(|(key, _)| global.overrides.iter().any(|(given, _)| given == key)) {
        return Err(CliError::usage(format!("`star s3 --single` chooses {key} itself"))
            .hint("omit this setting, or run `star serve` and `star s3` separately"));
    }
    let owned = |(key, value): (&str, &str)| (key.to_owned(), value.to_owned());
    let sync = ("STAR_JOURNAL__SYNC", if is_temporary { "soon" } else { "always" });
    // A first start waits a sixth of the lease, and a start after a crash all of it. An expired lease only delays requests: no other
    // server takes over, and the gateway retries until the server has acquired it again. With --data, that takes a sync.
    let lease = ("STAR_CONTROL__LEASE_TTL_MS", if is_temporary { "600 ms" } else { "900 ms" });
    let variables = DEFAULTS.into_iter().chain([sync, lease]).map(owned).chain(settings::variables());
    let overrides: Vec<_> = global.overrides.iter().cloned().chain(fixed.map(owned)).collect();
    let located = Config::locate(None, variables, &overrides)?;
    // The number of stars limits the write threads.
    let mut with_stars = located.config.clone();
    with_stars.cluster.stars = stars(&with_stars);
    with_stars.validate()?;
    if !is_temporary && located.config.journal.sync != SyncMode::Always {
        return Err(CliError::usage("a durable store syncs every write, but journal.sync is not \"always\"")
            .hint("omit `--set journal.sync` and unset STAR_JOURNAL__SYNC, or add --temporary"));
    }
    Ok(located)
}

/// Returns the number of stars, unless the data directory has another.
fn stars(config: &Config) -> u16 {
    config.cluster.fixed_stars().unwrap_or(STARS)
}

/// Returns the file with which other commands find the server, its key folder and its journal.
fn config_for_commands(config: &Config) -> String {
    let Config { cluster, limits, control, service, .. } = config;
    // Relative paths stay valid in a copy of the directory, but a configuration under /dev cannot have them.
    let directory = if service.directory.starts_with("/dev") { &service.directory } else { Path::new(".") };
    let quoted = |path: &Path| serde_json::Value::from(path.to_string_lossy());
    format!(
        "# For `star --config FILE status` and other commands. `star s3 --single` rewrites this file at each start, and never reads it.\n\n\
         [cluster]\nname = {:?}\nservers = {}\nkeys_directory = {}\n\n\
         [limits]\nkey_bytes_max = {}\nvalue_bytes_max = {}\n\n\
         [control]\nlease_ttl_ms = {}\nlease_drift_margin_ms = {}\n\n\
         [service]\ndirectory = {}\n",
        cluster.name,
        servers(&cluster.servers[0].addr),
        quoted(&directory.join(directory::KEY_FOLDER)),
        limits.key_bytes_max,
        limits.value_bytes_max,
        control.lease_ttl_ms,
        control.lease_drift_margin_ms,
        quoted(directory),
    )
}

fn servers(addr: &str) -> String {
    format!("[{{ name = {SERVER_NAME:?}, addr = {addr:?} }}]")
}

// Waits for the server of `--single`, and tells the operator what to do if it does not become ready.

const POLL_EVERY: Duration = Duration::from_millis(5);
const SLOW_AFTER: Duration = Duration::from_secs(10);
const LOG_EVERY: Duration = Duration::from_mins(1);

/// What keeps the server from serving.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Damage {
    /// No star is served.
    OlderControl,
    /// The other stars are served.
    Journal,
}

/// Polls the server's status until it meets a condition. A `starting` gateway also ends its wait if a damaged journal blocks stars.
///
/// Returns whether the condition is met.
async fn wait_for(
    client: &TcpClient,
    data: &Path,
    consent: Consent,
    starting: Option<&StartingGateway>,
    condition: impl Fn(&ServerStatus) -> bool,
) -> bool {
    let mut damage = None;
    let mut log_at = Clock.now() + SLOW_AFTER;
    loop {
        let status = status::ask_through(client).await.ok();
        if status.as_ref().is_some_and(&condition) {
            return true;
        }
        if let Some(found) = status.map(|status| Damage::of(&status)).filter(|found| *found != damage) {
            damage = found;
            log_at = Clock.now() + if damage.is_some() { DAMAGE_AFTER } else { SLOW_AFTER };
            starting.into_iter().for_each(|starting| starting.set_reason(Damage::reason(damage)));
        }
        if Clock.now() >= log_at {
            log_at = Clock.now() + LOG_EVERY;
            match damage.filter(|_| consent < Consent::LoseObjects) {
                Some(damage) => {
                    warn!("{}", damage.advice(data));
                    if damage == Damage::Journal && starting.is_some() {
                        return false;
                    }
                }
                None => {
                    let config = path_word(&data.join(CONFIG_FILE));
                    warn!("the server is not ready yet; `star --config {config} status` shows why");
                }
            }
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

impl Damage {
    fn of(status: &ServerStatus) -> Option<Self> {
        if status.plane.as_ref().is_some_and(|plane| plane.warns_of(WarningKind::LostState)) {
            return Some(Self::OlderControl);
        }
        let cluster = status.cluster.as_ref()?;
        cluster.stars.iter().any(|view| cluster.why_blocked(view).is_some()).then_some(Self::Journal)
    }

    /// Returns what S3 clients are told.
    fn reason(damage: Option<Self>) -> &'static str {
        match damage {
            None => "its server is starting",
            Some(Self::OlderControl) => "its control directory is older than its journal",
            Some(Self::Journal) => "its journal is damaged",
        }
    }

    fn advice(self, data: &Path) -> String {
        let data = data.display();
        let (what, hint, flag) = match self {
            Self::OlderControl => (
                format!("nothing is served, because {data}/control is older than the journal"),
                REPAIR_HINT,
                "--repair",
            ),
            Self::Journal => (
                format!("some keys are not served, because {data}/journal is damaged"),
                LOSE_OBJECTS_HINT,
                "--lose-objects",
            ),
        };
        let command = start_command().map(|command| format!(". The command with {flag} is `{command} {flag}`"));
        format!("{what}. Stop this process, and {hint}{}", command.unwrap_or_default())
    }
}
