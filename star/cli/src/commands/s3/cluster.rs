//! Runs the gateway beside a cluster.

use bytes::Bytes;
use star::{ClientError, Condition, ErrorCode, Options};
use star_admin::health::{Level, judge};
use star_control::{ControlPlane, Plane, key_use};
use star_core::{
    Time, View,
    object::SYSTEM_PREFIX,
    security::{ClusterSecret, DenyRule, FolderContents, KEYS_DOCUMENT, Keyring},
};
use star_s3::{AccessKey, Keys, StartingGateway};
use tokio::{sync::watch, time::sleep};
use tracing::{info, warn};

use super::{
    AdminKey, AdminPort, Backend, DAMAGE_AFTER, DenyRules, Process, Report, S3Args, admin_options, connect_when_up,
    may_print_secret,
    single::{Consent, DataDirectory},
};
use crate::{
    commands::server::discovery,
    prelude::*,
    status::{ClusterStatus, UP},
};

const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_EVERY: Duration = Duration::from_millis(100);
const FOLDER_POLL_EVERY: Duration = Duration::from_millis(250);
const FOLDER_RETRY_AFTER: Duration = Duration::from_secs(2);
const LOG_EVERY: Duration = Duration::from_secs(10);
/// How long to wait for servers that are still joining, one of which may have this machine's mapped store.
const JOIN_WAIT: Duration = Duration::from_secs(2);
/// A new cluster refuses keys until it has loaded them, so only a refusal that lasts this long is an error.
const REFUSAL_WAIT: Duration = Duration::from_secs(2);
const RIGHTS_HINT: &str =
    "the gateway needs the cluster's key folder, or --key-file with a key of `star keys add --admin`";

pub(super) fn run(global: &GlobalArgs, args: &S3Args) -> CliResult {
    let located = settings::locate(global, &[])?;
    let mut process = Process::new(&located, args)?;
    let access_log = process.open_access_log(args)?;
    let mut config = located.config;
    // It has a generated key that must not be printed.
    let mut temporary = None;
    let has_folder = config.key_folder().is_readable();
    let key = if has_folder {
        // The shell's key file, like its AWS key, may have limited rights.
        config.client.key_file.clear();
        AdminKey::explicit()?
    } else {
        // A missing or damaged key file would otherwise look like a cluster that has not started.
        config.client_credentials().addresses()?;
        Some(match AdminKey::from_environment()? {
            Some(key) => key,
            None if may_print_secret() => AdminKey::generate()?,
            None => temporary.insert(DataDirectory::temporary()?).generated_key(Consent::None)?,
        })
    };
    let (listener, endpoint) = super::bind(args)?;
    let starting = StartingGateway::start(&listener, &args.settings(), "it is waiting for its cluster")?;
    // Without a key file, a folder that appears later gives the gateway all rights. Its key must not outlast the open cluster then.
    let awaits_folder = !has_folder && config.client.key_file.as_os_str().is_empty();
    let is_provisional = awaits_folder && AdminKey::explicit()?.is_none();
    let provisional = key.as_ref().filter(|_| is_provisional).map(|key| key.id.clone());
    let keys = Keys::fixed(key.iter().map(AdminKey::access_key).collect());
    let followers = Followers::new(keys.clone());
    let stored_rules = followers.deny_rules.subscribe();
    let deny_rules = DenyRules::new(global, &config);
    let later = awaits_folder.then(|| follow_later(global, config.clone(), followers.clone(), provisional));
    let mut admin = admin_options(global, args, &config, key.as_ref());
    admin.s3_endpoint = Some(endpoint.clone());
    admin.is_s3_key_provisional = is_provisional;
    admin.s3_access_log.clone_from(&access_log);
    let metrics = admin.s3_metrics.clone();
    let admin = AdminPort::start(admin)?;
    let start = async {
        let addrs = wait_until_served(global, &config, &starting).await?;
        let options = Options { network: config.client_options(), ..Options::default() };
        if has_folder {
            follow_keys(discovery::configuration(global, config).await?, followers, None).await?;
        } else if !config.client.key_file.as_os_str().is_empty() {
            check_admin(&connect_when_up(&addrs, options.clone()).await?).await?;
        }
        let region = args.region.clone();
        let buckets = args.buckets.clone();
        let backend = Backend { addrs, options, keys, metrics, access_log, deny_rules, stored_rules };
        let gateway = backend.start_gateway(listener, starting, args, &buckets).await?;
        let secret_directory = temporary.as_ref().map(|directory| directory.path().to_owned());
        let report = Report {
            endpoint,
            region,
            key,
            secret_directory,
            buckets,
            directory: None,
            is_temporary: false,
            is_ready: true,
        };
        Ok((gateway, report))
    };
    let background = async {
        if let Some(later) = later {
            later.await;
        }
        std::future::pending().await
    };
    process.serve(global.json, admin, start, background)
}

/// Follows the cluster's client keys once this user can read the key folder.
async fn follow_later(global: &GlobalArgs, config: Config, followers: Followers, provisional: Option<String>) {
    loop {
        tokio::time::sleep(FOLDER_POLL_EVERY).await;
        if !config.key_folder().is_readable() {
            continue;
        }
        let follow = async {
            let config = discovery::configuration(global, config.clone()).await?;
            follow_keys(config, followers.clone(), provisional.clone()).await
        };
        match follow.await {
            Ok(()) => return,
            Err(error) => warn!(error = error.message(), "cannot use the new key folder yet"),
        }
        tokio::time::sleep(FOLDER_RETRY_AFTER).await;
    }
}

/// Waits until every star is served or blocked by damage. Returns the addresses of the servers, beginning with those that are up.
async fn wait_until_served(
    global: &GlobalArgs,
    config: &Config,
    starting: &StartingGateway,
) -> Result<Vec<String>, CliError> {
    let known = connection::servers(&global.connect, config);
    let credentials = config.client_credentials();
    let mut log_at = Time::ZERO;
    let mut served_since = None;
    let mut refused_since = None;
    let mut damaged_since = None;
    loop {
        let mut cluster = status::gather_with(&known, STATUS_TIMEOUT, &credentials).await;
        let now = Clock.now();
        let refusal = cluster.servers.iter().find_map(|server| server.error.as_ref());
        match refusal.filter(|_| cluster.statuses().next().is_none()) {
            Some(why) if now.since(*refused_since.get_or_insert(now)) >= REFUSAL_WAIT => {
                return Err(CliError::new(why).hint(RIGHTS_HINT));
            }
            Some(_) => {}
            None => refused_since = None,
        }
        damaged_since = serves_all_intact_stars(&cluster).then(|| damaged_since.unwrap_or(now));
        if serves_all_stars(&cluster) || damaged_since.is_some_and(|since| now.since(since) >= DAMAGE_AFTER) {
            let have_joined = cluster.servers.iter().all(|server| server.own.is_none() || server.state == UP);
            if have_joined || now.since(*served_since.get_or_insert(now)) >= JOIN_WAIT {
                cluster.servers.sort_by_key(|server| server.state != UP);
                return Ok(cluster.servers.into_iter().map(|server| server.addr).collect());
            }
        } else if now >= log_at {
            log_at = now + LOG_EVERY;
            let states: Vec<_> =
                cluster.servers.iter().map(|server| format!("{} ({})", server.addr, server.state)).collect();
            info!("waiting for the cluster: {}. `star s3 --single` runs without one", states.join(", "));
        }
        if let Some(problem) = judge(&cluster).problems.first().filter(|it| it.kind.level() == Level::Unavailable) {
            starting.set_reason(&format!("it is waiting for its cluster, where {}", problem.cause));
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

/// Returns whether only damaged journals keep stars from being served.
fn serves_all_intact_stars(cluster: &ClusterStatus) -> bool {
    status::newest(&cluster.servers).is_some_and(|state| {
        let is_settled = |view: &View| state.why_blocked(view).is_some() || cluster.is_served(view.star.0);
        !state.stars.is_empty() && state.stars.iter().all(is_settled)
    })
}

fn serves_all_stars(cluster: &ClusterStatus) -> bool {
    !cluster.stars.is_empty() && cluster.stars.iter().all(|star| cluster.is_served(star.id))
}

/// Deletes a system key that never exists, which only an admin may do.
pub(crate) async fn check_admin(client: &StarClient) -> Result<(), CliError> {
    match client.delete(SYSTEM_PREFIX, Condition::Always).await {
        Err(ClientError::Refused(failure)) if failure.code == ErrorCode::Forbidden => {
            Err(CliError::new("the key in the key file is not an admin key").hint(RIGHTS_HINT))
        }
        _ => Ok(()),
    }
}

// Copies the cluster's client keys from the control plane to the gateway, and publishes when they were last used.
//
// The times equal those of a server, so a revoked key stops working at both within the same bound.

const KEYS_POLL_EVERY: Duration = Duration::from_millis(250);
const RELOAD_EVERY: Duration = Duration::from_secs(1);
/// How long a poll confirms the keys, if the lease is shorter.
const VALID_FOR_MIN: Duration = Duration::from_secs(1);

/// Where the contents of the keys' document go.
#[derive(Clone)]
pub(super) struct Followers {
    pub(super) keys: Keys,
    pub(super) deny_rules: watch::Sender<Vec<DenyRule>>,
}

impl Followers {
    pub(super) fn new(keys: Keys) -> Self {
        Self { keys, deny_rules: watch::Sender::default() }
    }
}

/// Loads the keys, and spawns the tasks that keep them current and publish their uses.
///
/// The fixed key `provisional` ends when the cluster requires keys.
pub(super) async fn follow_keys(
    config: Config,
    followers: Followers,
    provisional: Option<String>,
) -> Result<(), CliError> {
    let Followers { keys, deny_rules } = followers;
    let folder = config.key_folder().read()?;
    let plane = star::control_plane(&config)?;
    let reload_at = Clock.now() + RELOAD_EVERY;
    let (for_uses, connection) = watch::channel((star::control_plane(&config)?, folder.secret.clone()));
    let uses = keys.uses();
    let mut poller =
        Poller { config, keys, deny_rules, provisional, folder, plane, for_uses, document: None, reload_at };
    while let Err(error) = poller.poll().await {
        if !error.is_plane_unreachable() {
            return Err(error);
        }
        info!(error = error.message(), "waiting for the client keys");
        sleep(RELOAD_EVERY).await;
    }
    tokio::spawn(poller.run());
    tokio::spawn(async move { Box::pin(key_use::publish(&uses, || Some(connection.borrow().clone()))).await });
    Ok(())
}

struct Poller {
    config: Config,
    keys: Keys,
    deny_rules: watch::Sender<Vec<DenyRule>>,
    provisional: Option<String>,
    folder: FolderContents,
    plane: Plane,
    /// The connection and the secret with which the uses are published. A slow write on `plane` could delay a poll.
    for_uses: watch::Sender<(Plane, ClusterSecret)>,
    /// The document in use, which is empty if the control plane has none.
    document: Option<Bytes>,
    reload_at: Time,
}

impl Poller {
    async fn run(mut self) {
        let mut was_failing = false;
        loop {
            let next = Clock.now() + KEYS_POLL_EVERY;
            self.reload_folder();
            let result = self.poll().await;
            match &result {
                Err(error) if !was_failing => {
                    warn!(error = error.message(), "cannot confirm the client keys: requests with them will get 503");
                }
                Ok(()) if was_failing => info!("the client keys are confirmed again"),
                _ => {}
            }
            was_failing = result.is_err();
            sleep(next.since(Clock.now())).await;
        }
    }

    /// Reconnects if the folder has changed, because the open connection may rely on a CA that is no longer trusted.
    fn reload_folder(&mut self) {
        if Clock.now() < self.reload_at {
            return;
        }
        self.reload_at = Clock.now() + RELOAD_EVERY;
        // A folder that is being replaced may be unreadable for a moment.
        if let Ok(folder) = self.config.key_folder().read()
            && folder != self.folder
            && let Ok(plane) = star::control_plane(&self.config)
            && let Ok(for_uses) = star::control_plane(&self.config)
        {
            info!("reloaded the key folder");
            self.for_uses.send_replace((for_uses, folder.secret.clone()));
            self.folder = folder;
            self.plane = plane;
        }
    }

    async fn poll(&mut self) -> Result<(), CliError> {
        let began = Clock.now();
        let document = self.plane.get(KEYS_DOCUMENT).await?.map_or_default(|found| found.value);
        if self.document.as_ref() != Some(&document) {
            let keyring = if document.is_empty() {
                Keyring::default()
            } else {
                Keyring::decrypt(&document, &self.folder.secret)?
            };
            if let Some(id) = self.provisional.take_if(|_| keyring.is_required == Some(true)) {
                warn!(id, "the cluster now requires keys, so the key from this gateway's start is no longer accepted");
                self.keys.remove_fixed(&id);
            }
            for id in self.keys.remove_revoked(&keyring.revoked) {
                warn!(id, "the cluster has revoked the secret of this gateway's admin key. Start it with another one");
            }
            self.deny_rules.send_replace(keyring.deny_rules);
            let records = keyring.keys;
            info!(count = records.len(), "loaded the client keys");
            self.keys.replace(records.iter().map(AccessKey::from_record).collect());
            self.document = Some(document);
        }
        let lease = Duration::from_millis(self.config.control.lease_ttl_ms);
        self.keys.confirm(began + (lease + KEYS_POLL_EVERY).max(VALID_FOR_MIN));
        Ok(())
    }
}
