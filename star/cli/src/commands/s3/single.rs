//! `star s3 --single`: runs the gateway with one server in the same process.

mod client_key;
mod config;
mod directory;
mod temporary;

use std::time::Duration;

use star::{Options, ServerOptions, StarServer};
use star_core::{
    Clock,
    network::TcpClient,
    status::{Readiness, ServerStatus},
};
use star_s3::Keys;
use tracing::warn;

pub(super) use self::directory::{CONFIG_FILE, KEY_FILE};
use self::{directory::DataDirectory, temporary::TemporaryDirectory};
use super::{AdminKey, AdminPort, Backend, Process, Report, S3Args, admin_options, cluster_keys, listen};
use crate::{
    args::GlobalArgs,
    error::{CliError, CliResult},
    processes::place_for_stores,
    status,
};

const DEFAULT_BUCKET: &str = "star";
/// There is no other server to try, so a request waits this long for a stalled one.
const GIVE_UP_AFTER: Duration = Duration::from_mins(2);
const POLL_EVERY: Duration = Duration::from_millis(5);
const LOG_EVERY: Duration = Duration::from_secs(10);

pub(super) fn run(global: &GlobalArgs, args: &S3Args) -> CliResult {
    let is_temporary = args.data.is_none();
    let server_listener = star_core::server::bind("127.0.0.1:0")?;
    let addr = server_listener.local_addr()?.to_string();
    let located = config::load(global, &addr, is_temporary)?;
    let process = Process::new(&located, args)?;
    let given_key = AdminKey::from_environment()?;
    let (listener, endpoint) = listen::bind(args)?;

    // The directories are declared before the server, so that they are dropped after it has stopped.
    let mut config = located.config;
    let data = args.data.as_deref().map_or_else(DataDirectory::temporary, DataDirectory::open)?;
    let store = TemporaryDirectory::create(&place_for_stores(&config))?;
    data.path().clone_into(&mut config.service.directory);
    store.path().clone_into(&mut config.store.directory);
    config.cluster.keys_directory = data.key_folder()?;
    if is_temporary {
        // In memory, the lease does not depend on the speed of a disk.
        config.control.directory = store.path().join("control");
    }
    let key = given_key.map_or_else(|| data.generated_key(), Ok)?;
    let mut admin = admin_options(global, args, &config, Some(&key));
    admin.own_servers.push((config::SERVER_NAME.to_owned(), addr.clone()));
    let metrics = admin.s3_metrics.clone();
    let admin = AdminPort::start(admin)?;
    let server = StarServer::start_on(server_listener, ServerOptions::from_config(&config, config::SERVER_NAME)?)?;

    let start = async {
        let revision = client_key::write(&config, &data).await?;
        data.write(CONFIG_FILE, config::for_commands(&config).as_bytes())?;
        let keys = Keys::fixed(vec![key.access_key()]);
        cluster_keys::follow(config.clone(), keys.clone()).await?;
        let client = status::single_client(&addr, LOG_EVERY, &config.admin_credentials());
        wait_for(&client, |status| matches!(status.readiness(), Readiness::Ready { .. })).await;

        let mut buckets = args.buckets.clone();
        if buckets.is_empty() && !data.is_initialized() {
            buckets.push(DEFAULT_BUCKET.to_owned());
        }
        let options = Options { network: config.client_options(), give_up_after: GIVE_UP_AFTER, ..Options::default() };
        let gateway =
            Backend { addrs: vec![addr], options, keys, metrics }.start_gateway(listener, args, &buckets).await?;
        data.set_initialized()?;
        // The report names the key file, so the server must accept that by then.
        wait_for(&client, |status| status.security.as_ref().is_some_and(|it| it.keys_revision >= revision.0)).await;
        let region = args.region.clone();
        let directory = Some(data.path().to_owned());
        Ok((gateway, Report { endpoint, region, key: Some(key), buckets, directory, is_temporary }))
    };
    process.serve(global.json, admin, start, failure(&server))
}

/// Polls the server's status until it meets a condition.
async fn wait_for(client: &TcpClient, condition: impl Fn(&ServerStatus) -> bool) {
    let mut log_at = Clock.now() + LOG_EVERY;
    while !status::ask_through(client).await.is_ok_and(|status| condition(&status)) {
        if Clock.now() >= log_at {
            log_at = Clock.now() + LOG_EVERY;
            warn!("the server is not ready yet; `star --config DIR/{CONFIG_FILE} status` shows why");
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

async fn failure(server: &StarServer) -> CliError {
    let why = server.failure().wait_for(Option::is_some).await.ok().and_then(|why| why.clone());
    CliError::new(format!("the server failed: {}", why.as_deref().unwrap_or("its thread exited unexpectedly")))
}
