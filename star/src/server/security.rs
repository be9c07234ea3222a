//! Keeps a server's [`Security`] current: reloads the key folder, and polls the client keys in the control plane.

use std::{cell::RefCell, net::SocketAddr, path::PathBuf, sync::Arc, thread::JoinHandle, time::Duration};

use bytes::Bytes;
use star_control::{
    ControlPlane, Plane, PlaneError,
    clock::{PlaneClock, PollTimer},
    document::CLUSTER_KEY,
    key_use,
    plane::Revision,
};
use star_core::{
    Clock, Time,
    security::{
        Certificates, ClusterSecret, EXPIRY_WARNING, FolderContents, KEYS_DOCUMENT, KeyError, KeyFolder, Keyring,
        Security, ServerMode, Trust,
    },
};
use star_host::{ControlOptions, ServerFailure};
use tokio::{
    sync::{Notify, oneshot, watch},
    time::sleep,
};
use tracing::{Instrument, debug, error, info, info_span, warn};

use super::options::{ServerOptions, StartError};

const RELOAD_EVERY: Duration = Duration::from_secs(1);
/// How often a server signs a new certificate for itself, or checks the given one. It counts dates, as certificates do, so a
/// step of the clock in either direction renews it too.
const RENEW_EVERY_MS: u64 = 24 * 3600 * 1000;

/// The keys are polled, because a watch would not show that they are still current. The polls coincide with default renewals.
const POLL_EVERY: Duration = Duration::from_millis(200);
/// A poll confirms the keys for this much longer than a lease.
const VALID_BEYOND_LEASE: Duration = Duration::from_millis(250);
const POLL_WHILE_UNDECIDED: Duration = Duration::from_millis(20);
const POLL_WITHOUT_FOLDER: Duration = Duration::from_secs(5);
/// How long a poll confirms the keys, if the lease is shorter.
const VALID_FOR_MIN: Duration = Duration::from_secs(1);

/// The reason why a running server does not apply its key folder.
#[derive(Debug, thiserror::Error)]
enum ReloadError {
    #[error(transparent)]
    Unusable(#[from] KeyError),
    #[error("{} now has another cluster.secret, which only a restart applies", .0.display())]
    SecretChanged(PathBuf),
    #[error("{} now has another server-name, which only a restart applies", .0.display())]
    ServerNameChanged(PathBuf),
}

/// A server's keys, before their thread runs.
pub(super) struct ServerKeys {
    pub(super) security: Arc<Security>,
    name: String,
    folder: KeyFolder,
    /// The hosts of the servers, as further names in the certificate.
    hosts: Vec<String>,
    mode_file: Option<PathBuf>,
    valid_for: Duration,
    /// A server without a key folder cannot reach an embedded control plane that requires keys, but it can reach Redis.
    uses_redis: bool,
    state: RefCell<State>,
    /// Notified after each attempt to reload the folder.
    reloaded: Notify,
}

#[derive(Default)]
struct State {
    mode: ServerMode,
    saved_mode: ServerMode,
    /// The contents in use, and the wall-clock time at which their certificate was made, in milliseconds.
    loaded: Option<(FolderContents, u64)>,
    /// The document in use, which is empty if the control plane has none. With one, the folder's secret must not change.
    document: Option<Bytes>,
    /// What is wrong with the folder, and with the document.
    problems: [Option<String>; 2],
}

/// The thread that keeps the keys current. Dropping this stops it.
#[derive(Debug)]
pub(super) struct KeyThread(Option<(oneshot::Sender<()>, JoinHandle<()>)>);

/// Returns the hosts of the servers, which are further names in a server's certificate.
pub(super) fn hosts(options: &ServerOptions) -> Vec<String> {
    let host = |addr: &String| Some(addr.rsplit_once(':')?.0.trim_matches(['[', ']']).to_owned());
    let hosts = [&options.addr].into_iter().chain(options.seeds.iter().map(|server| &server.addr)).filter_map(host);
    hosts.collect::<std::collections::BTreeSet<_>>().into_iter().collect()
}

impl ServerKeys {
    /// Loads the key folder and the saved mode. Must run before the server creates any file.
    pub(super) fn load(options: &ServerOptions, bound: SocketAddr) -> Result<Self, StartError> {
        let folder = options.key_folder.clone();
        let saved_mode = options.key_mode_file.as_deref().map_or(Ok(ServerMode::Open), ServerMode::load);
        let saved_mode = saved_mode.map_err(|error| StartError::Keys(error.to_string()))?;
        let control =
            if let ControlOptions::Embedded { directory, .. } = &options.control { Some(directory) } else { None };
        let mut data = [control, options.journal.as_ref(), options.unused_journal.as_ref(), Some(&options.store_path)]
            .into_iter()
            .flatten();
        // The mode is saved beside the control plane's data, so the loss of that does not mean that the cluster is open.
        let has_lost_mode = options.key_mode_file.is_some() && control.is_some_and(|directory| !directory.exists());
        let mode = match (saved_mode, folder.exists()) {
            (ServerMode::Required, false) => {
                return Err(StartError::KeyFolderMissing { path: folder.path().to_owned() });
            }
            (ServerMode::Open, true) if has_lost_mode || !data.any(|path| path.exists()) => ServerMode::Undecided,
            (_, false) if !options.is_open && !bound.ip().to_canonical().is_loopback() => {
                return Err(StartError::NeedsKeys { bound, folder: folder.path().to_owned() });
            }
            (_, false) => ServerMode::Open,
            (mode, true) => mode,
        };
        if mode == ServerMode::Open && options.is_open {
            warn!("[cluster] open is set: any client that reaches {bound} can read, overwrite and delete every object");
        } else if !folder.exists() {
            info!(folder = %folder.path().display(), "there is no key folder, so other users and machines are refused");
        }
        let stores = options.store_path.parent().unwrap_or(&options.store_path);
        let keys = Self {
            security: Arc::new(Security::new(Trust::new(options.is_open, options.store_group, stores))),
            name: options.name.clone(),
            folder,
            hosts: hosts(options),
            mode_file: options.key_mode_file.clone(),
            valid_for: (options.lease.ttl + VALID_BEYOND_LEASE).max(VALID_FOR_MIN),
            uses_redis: control.is_none(),
            state: RefCell::new(State { saved_mode, ..State::default() }),
            reloaded: Notify::new(),
        };
        keys.reload().map_err(|error| StartError::Keys(error.to_string()))?;
        keys.set_mode(mode).map_err(|error| StartError::Keys(error.to_string()))?;
        Ok(keys)
    }

    fn secret(&self) -> Option<ClusterSecret> {
        self.state.borrow().loaded.as_ref().map(|(contents, _)| contents.secret.clone())
    }

    fn is_undecided(&self) -> bool {
        self.state.borrow().mode == ServerMode::Undecided
    }

    /// Starts the thread. It reports to `failure` if the server must stop.
    pub(super) fn start(
        self,
        plane: Plane,
        failure: watch::Sender<Option<ServerFailure>>,
    ) -> std::io::Result<KeyThread> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (stop, stopped) = oneshot::channel();
        let span = info_span!("keys", name = %self.name);
        let thread = std::thread::Builder::new().name(format!("keys-{}", self.name)).spawn(move || {
            PlaneClock::use_kernel_timers();
            let work = async {
                tokio::select! {
                    _ = stopped => {}
                    () = self.follow_folder() => {}
                    () = key_use::publish(self.security.uses(), || self.secret().map(|secret| (plane.clone(), secret))) => {}
                    why = self.follow_plane(&plane) => {
                        error!(why, "the server must stop");
                        failure.send_replace(Some(ServerFailure::Other(why)));
                    }
                }
            };
            runtime.block_on(work.instrument(span));
            // A lookup of Redis's name may still wait for DNS.
            runtime.shutdown_background();
        })?;
        Ok(KeyThread(Some((stop, thread))))
    }

    async fn follow_folder(&self) {
        let mut exposed = None;
        let mut timer = PollTimer::new(RELOAD_EVERY);
        let path = self.folder.path().display();
        loop {
            if std::mem::replace(&mut exposed, self.folder.exposed_file()) != exposed
                && let Some(file) = &exposed
            {
                warn!(file = %file.display(), "every user of this machine can read a secret: run `chmod -R go= {path}`");
            }
            timer.wait().await;
            let problem = self.reload().and_then(|()| Ok(self.folder.check_not_nested()?)).err();
            self.reloaded.notify_waiters();
            let kept =
                if self.state.borrow().loaded.is_some() { ". The server keeps the key files that it had" } else { "" };
            self.report(0, problem.map(|why| format!("{why}{kept}")));
        }
    }

    /// Loads the folder if it has changed. After an error, the previous certificates stay in use.
    fn reload(&self) -> Result<(), ReloadError> {
        let mut state = self.state.borrow_mut();
        let path = self.folder.path().display();
        if state.loaded.is_none() && !self.folder.exists() {
            return Ok(());
        }
        let contents = self.folder.read()?;
        match &state.loaded {
            Some((old, at)) if *old == contents && Clock.unix_ms().abs_diff(*at) < RENEW_EVERY_MS => return Ok(()),
            Some((old, _))
                if old.secret != contents.secret
                    && state.document.as_ref().is_some_and(|document| !document.is_empty()) =>
            {
                return Err(ReloadError::SecretChanged(self.folder.path().to_owned()));
            }
            // Its open connections would still work and new ones not, so it could lead a control plane that nobody reaches.
            Some((old, _)) if old.server_name != contents.server_name => {
                return Err(ReloadError::ServerNameChanged(self.folder.path().to_owned()));
            }
            _ => {}
        }
        let certificates = Certificates::new(&contents, &self.hosts)?;
        info!(%path, issuer = certificates.issuer, trusted = certificates.trusted.join(" "), "loaded the key folder");
        let left = Duration::from_secs(certificates.expires_s.saturating_sub(Clock.unix_ms() / 1000));
        if left < EXPIRY_WARNING {
            warn!(%path, days = left.as_secs() / (24 * 3600), "the server's certificate expires soon, or one of its intermediates or its CA: replace it");
        }
        self.security.set_certificates(certificates);
        state.loaded = Some((contents, Clock.unix_ms()));
        Ok(())
    }

    /// Returns only if the server must stop.
    async fn follow_plane(&self, plane: &Plane) -> String {
        let mut next_check = Time::ZERO;
        let mut timer = PollTimer::new(POLL_EVERY);
        loop {
            let began = Clock.now();
            let has_folder = self.state.borrow().loaded.is_some();
            if has_folder {
                match self.poll(plane).await {
                    Ok(true) => self.security.confirm_keys(began + self.valid_for),
                    Ok(false) => {}
                    // The agent reports problems of the control plane, but it does not run before the mode is decided.
                    Err(error) if self.is_undecided() && !error.retry() => return error.to_string(),
                    Err(error) if self.is_undecided() && self.uses_redis => self.report(1, Some(error.to_string())),
                    Err(error) => debug!(%error, "cannot read the client keys"),
                }
            } else if self.uses_redis
                && began >= next_check
                && let Ok(found) = plane.get(KEYS_DOCUMENT).await
            {
                next_check = began + POLL_WITHOUT_FOLDER;
                if found.is_some_and(|found| Keyring::claims_required(&found.value)) && !self.folder.exists() {
                    self.security.set_mode(ServerMode::Required);
                    return StartError::KeyFolderMissing { path: self.folder.path().to_owned() }.to_string();
                }
            }
            if self.is_undecided() {
                sleep(POLL_WHILE_UNDECIDED).await;
            } else if self.state.borrow().loaded.is_none() && (!self.uses_redis || began < next_check) {
                self.reloaded.notified().await;
            } else {
                timer.wait_since(began).await;
            }
        }
    }

    /// Applies the control plane's document, and returns whether the keys are current now.
    async fn poll(&self, plane: &Plane) -> Result<bool, PlaneError> {
        let mode = self.state.borrow().mode;
        // Servers that found a cluster with keys write the keys' document first, so the other one is read first.
        let is_founding = mode == ServerMode::Undecided && plane.get(CLUSTER_KEY).await?.is_none();
        let found = plane.get(KEYS_DOCUMENT).await?;
        let (revision, document) = found.map_or((Revision::ABSENT, None), |found| (found.revision, Some(found.value)));
        let secret = match &*self.state.borrow() {
            state if state.document == Some(document.clone().unwrap_or_default()) && state.mode == state.saved_mode => {
                return Ok(true);
            }
            State { loaded: Some((contents, _)), .. } => contents.secret.clone(),
            _ => return Ok(false),
        };
        let mut keyring =
            match document.as_ref().map_or(Ok(Keyring::default()), |bytes| Keyring::decrypt(bytes, &secret)) {
                Ok(keyring) => keyring,
                Err(error) => {
                    self.report(1, Some(error.to_string()));
                    // An unverified claim may close the server, and never opens it.
                    if document.is_some_and(|bytes| Keyring::claims_required(&bytes)) {
                        self.set_mode(ServerMode::Required).ok();
                    }
                    return Ok(false);
                }
            };
        if keyring.is_required.is_none() && (is_founding || mode == ServerMode::Required) {
            keyring.is_required = Some(true);
            plane.compare_and_set(KEYS_DOCUMENT, revision, keyring.encrypt(&secret).into(), &[]).await?;
            return Ok(false);
        }
        let saved =
            self.set_mode(if keyring.is_required == Some(true) { ServerMode::Required } else { ServerMode::Open });
        self.report(1, saved.err().map(|error| error.to_string()));
        self.security.set_deny_rules(keyring.deny_rules);
        self.security.set_keys(keyring.keys, revision.0);
        self.state.borrow_mut().document = Some(document.unwrap_or_default());
        Ok(true)
    }

    /// Applies a mode, and saves it. It is applied even if that fails.
    fn set_mode(&self, mode: ServerMode) -> Result<(), KeyError> {
        let mut state = self.state.borrow_mut();
        if std::mem::replace(&mut state.mode, mode) != mode {
            self.security.set_mode(mode);
            match mode {
                ServerMode::Required => info!("keys are required: connections without one are refused"),
                ServerMode::Open => warn!("keys are not required, until `star keys require`"),
                ServerMode::Undecided => {
                    info!("connections without a key are refused, unless the cluster turns out not to require one");
                }
            }
        }
        if let Some(path) = self.mode_file.as_ref().filter(|_| state.saved_mode != mode) {
            mode.save(path)?;
        }
        state.saved_mode = mode;
        Ok(())
    }

    /// Logs a problem once, and shows it in the status while it lasts.
    fn report(&self, index: usize, problem: Option<String>) {
        let problems = &mut self.state.borrow_mut().problems;
        if problems[index] != problem {
            problem.iter().for_each(|problem| warn!("{problem}"));
            problems[index] = problem;
            self.security.set_note(problems.iter().flatten().cloned().reduce(|one, other| format!("{one}; {other}")));
        }
    }
}

impl Drop for KeyThread {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take() {
            drop(stop);
            if thread.join().is_err() {
                error!("the thread that follows the keys panicked");
            }
        }
    }
}
