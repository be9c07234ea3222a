//! `star s3 --single`: runs the gateway with one server in the same process.

mod client_key;
mod config;
mod directory;
mod readiness;
mod repair;
mod site;

use std::{
    net::{SocketAddr, TcpListener},
    path::Path,
    time::Duration,
};

use star::{Options, ServerFailure, ServerOptions, StarServer};
use star_control::AgentError;
use star_core::{
    security::KeyFile,
    status::{Readiness, ServerStatus},
};
use star_s3::{Keys, StartingGateway};
use tracing::warn;

pub(super) use self::directory::DataDirectory;
pub(crate) use self::{directory::is_single_directory, site::SingleSite};
pub(super) use self::{
    directory::{CONFIG_FILE, GENERATED_KEY, KEY_FILE},
    repair::Consent,
};
use self::{readiness::wait_for, repair::LOSE_OBJECTS_HINT};
use super::{
    AdminKey, AdminPort, Backend, DenyRules, Process, Report, S3Args, admin_options,
    cluster_keys::{self, Followers},
    listen,
    report::may_print_secret,
};
use crate::{
    args::GlobalArgs,
    error::{CliError, CliResult},
    processes::place_for_stores,
    restart::{self, FailureFile},
    status,
};

const DEFAULT_BUCKET: &str = "star";
/// There is no other server to try, so a request waits this long for a stalled one.
const GIVE_UP_AFTER: Duration = Duration::from_mins(2);
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn run(global: &GlobalArgs, args: &S3Args) -> CliResult {
    let Some(data) = &args.data_directory()? else { return serve(global, args, None) };
    restart::remember(&format!("--single --data {}", restart::path_word(data)));
    let failure = FailureFile::new(data, config::CLUSTER_NAME, config::SERVER_NAME);
    // Nothing is written to another program's directory.
    serve(global, args, Some(&failure))
        .map_err(|error| if is_single_directory(data) { failure.record(error) } else { error })
}

fn serve(global: &GlobalArgs, args: &S3Args, earlier_failure: Option<&FailureFile>) -> CliResult {
    let path = args.data_directory()?;
    let is_temporary = path.is_none();
    let server_listener = bind_server(path.as_deref())?;
    let addr = server_listener.local_addr()?.to_string();
    let located = config::load(global, &addr, is_temporary)?;
    let mut process = Process::new(&located, args)?;
    let given_key = AdminKey::from_environment()?;
    let (listener, endpoint) = listen::bind(args)?;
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
    admin.own_servers.push((config::SERVER_NAME.to_owned(), addr.clone()));
    admin.s3_access_log.clone_from(&access_log);
    let metrics = admin.s3_metrics.clone();
    let admin = AdminPort::start(admin)?;
    let lose_objects = consent == Consent::LoseObjects;
    let mut options = ServerOptions { lose_objects, ..ServerOptions::from_config(&config, config::SERVER_NAME)? };
    options.node.is_temporary = is_temporary;
    options.keeps_store = !is_temporary;
    options.set_stars(config::stars(&config));
    let server = StarServer::start_on(server_listener, options).map_err(|error| with_settings_hint(error.into()))?;

    let start = async {
        let revision = client_key::write(&config, &data).await?;
        data.write(CONFIG_FILE, config::for_commands(&config).as_bytes())?;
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
