//! The access of `star keys` to a running cluster: its list of client keys, and what its servers report.

use serde_json::Value;
use star::Transport;
use star_control::{CasOutcome, ControlPlane, Plane, plane::Revision};
use star_core::{
    bounded::{self, SMALL_FILE_BYTES_MAX},
    security::{
        Certificates, FolderContents, KEY_USE_DOCUMENT, KEYS_DOCUMENT, KeyFile, KeyFolder, KeyRecord, Keyring,
        LastUses, SecurityStatus, Selection,
    },
};
use star_s3::buckets;

use super::{
    clients::{changed_keys, validate},
    report,
};
use crate::{commands::server::discovery, prelude::*, status::ServerLine};

const STATUS_WITHIN: Duration = Duration::from_secs(2);
/// How long a command waits for the control plane, and then for the servers to follow it.
const WAIT_MAX: Duration = Duration::from_secs(5);
const RETRY_AFTER: Duration = Duration::from_millis(50);

pub(crate) struct Admin<'a> {
    pub(super) global: &'a GlobalArgs,
    pub(super) config: Config,
    pub(crate) folder: KeyFolder,
    pub(crate) contents: FolderContents,
    pub(crate) certificates: Certificates,
    known: Vec<(String, String)>,
    plane: Plane,
}

/// Returns the configuration's key folder, or an error that says how to get one.
pub(super) fn existing_folder(config: &Config) -> Result<KeyFolder, CliError> {
    let folder = config.key_folder();
    if folder.exists() {
        return Ok(folder);
    }
    Err(CliError::usage(format!("there is no key folder at {}", folder.path().display())).hint(
        "name the cluster's configuration: with `star s3 --single`, add --config DATA/config.toml. \
         Or copy the folder from a server, or create the cluster's first one with `star keys init`",
    ))
}

impl<'a> Admin<'a> {
    pub(crate) async fn connect(global: &'a GlobalArgs, config: Config) -> Result<Self, CliError> {
        let folder = existing_folder(&config)?;
        let contents = folder.read()?;
        let certificates = Certificates::new(&contents, &[])?;
        let known = connection::servers(&global.connect, &config);
        let config = discovery::configuration(global, config).await?;
        let plane = star::control_plane(&config)?;
        Ok(Self { global, config, folder, contents, certificates, known, plane })
    }

    /// Returns all servers of the cluster, with a line for each write thread.
    pub(super) async fn servers(&self) -> Vec<ServerLine> {
        let mut cluster = status::gather_with(&self.known, STATUS_WITHIN, &self.config.admin_credentials()).await;
        cluster.take_out_strangers();
        cluster.servers
    }

    /// Returns the encrypted document, if there is one.
    pub(super) async fn document(&self) -> Result<(Revision, Option<Vec<u8>>), CliError> {
        self.get(KEYS_DOCUMENT).await
    }

    async fn get(&self, name: &str) -> Result<(Revision, Option<Vec<u8>>), CliError> {
        let deadline = Clock.now() + WAIT_MAX;
        loop {
            match self.plane.get(name).await {
                Ok(found) => {
                    return Ok(
                        found.map_or((Revision::ABSENT, None), |found| (found.revision, Some(found.value.into())))
                    );
                }
                Err(error) if error.retry() && Clock.now() < deadline => tokio::time::sleep(RETRY_AFTER).await,
                Err(error) => {
                    return Err(
                        CliError::from(error).hint("the cluster must be running; `star status` shows whether it is")
                    );
                }
            }
        }
    }

    pub(crate) async fn read(&self) -> Result<(Revision, Keyring), CliError> {
        let (revision, document) = self.document().await?;
        let keyring =
            document.map_or(Ok(Keyring::default()), |bytes| Keyring::decrypt(&bytes, &self.contents.secret))?;
        self.remember(&keyring);
        Ok((revision, keyring))
    }

    /// Returns when each secret was last used. That may be about a minute behind.
    pub(crate) async fn last_uses(&self) -> Result<LastUses, CliError> {
        let document = self.get(KEY_USE_DOCUMENT).await?.1;
        // A document that the secret cannot decrypt is from before a change of the key folder.
        Ok(document.and_then(|bytes| LastUses::decrypt(&bytes, &self.contents.secret)).unwrap_or_default())
    }

    /// Adds a key, unless its name is taken. A revoked secret needs `allows_revoked`.
    pub(crate) async fn insert(&self, key: &KeyRecord, allows_revoked: bool) -> Result<Keyring, CliError> {
        let insert = |keyring: &mut Keyring| {
            check_name(keyring, key)?;
            if allows_revoked {
                keyring.revoked.forget(&key.secret);
            }
            keyring.keys.extend((!keyring.keys.contains(key)).then(|| key.clone()));
            Ok(())
        };
        self.change_keys(insert).await
    }

    /// Connects a client with all rights, whose requests give up after `timeout`.
    pub(crate) async fn client(&self, timeout: Duration) -> Result<StarClient, CliError> {
        let mut options = connection::options(&self.config, timeout, Transport::Tcp);
        options.network.credentials = self.config.admin_credentials();
        let addrs: Vec<_> = self.known.iter().map(|(_, addr)| addr.clone()).collect();
        Ok(Box::pin(StarClient::connect(&addrs, options)).await?)
    }

    pub(crate) async fn remove(&self, id: &str) -> Result<Keyring, CliError> {
        let remove = |keyring: &mut Keyring| {
            keyring.keys.retain(|key| key.id != id);
            Ok(())
        };
        self.update(remove).await
    }

    /// Returns a key's file, with the current addresses of the servers.
    pub(crate) async fn key_file(&self, key: &KeyRecord) -> Result<KeyFile, CliError> {
        let servers = self.servers().await;
        if let Some(server) = servers.iter().find(|server| server.own.is_some() && security(server).is_none()) {
            output::note(format!(
                "warning: server {} has no key folder yet. Clients with a key need it on every server",
                server.name
            ));
        }
        // Clients discover further write threads.
        let is_thread = |name: &str, addr: &str| name != addr && name.contains('.');
        let addresses =
            servers.into_iter().filter(|server| !is_thread(&server.name, &server.addr)).map(|server| server.addr);
        Ok(self.contents.key_file(key, addresses.collect())?)
    }

    /// Changes the keyring, and waits until the servers enforce it. `change` may run several times, also on its own result.
    ///
    /// It records the secrets that the change revokes, and checks nothing. To add or change a key, use [`Self::change_keys`].
    pub(super) async fn update(
        &self,
        mut change: impl FnMut(&mut Keyring) -> Result<(), CliError>,
    ) -> Result<Keyring, CliError> {
        let deadline = Clock.now() + WAIT_MAX;
        loop {
            let (revision, before) = self.read().await?;
            if revision == Revision::ABSENT {
                self.check_same_folder().await?;
            }
            let mut after = before.clone();
            change(&mut after)?;
            after.revoked.record(&before.keys, &after.keys);
            if after == before {
                self.await_servers(revision).await;
                return Ok(after);
            }
            match self.write(revision, &after).await {
                Ok(true) => return Ok(after),
                Err(error) if !error.is_plane_unreachable() || Clock.now() >= deadline => return Err(error),
                Ok(false) | Err(_) => {}
            }
        }
    }

    /// Replaces the document if it has this revision, and waits until the servers enforce it.
    pub(crate) async fn write(&self, revision: Revision, keyring: &Keyring) -> Result<bool, CliError> {
        let document = keyring.encrypt(&self.contents.secret);
        let CasOutcome::Done(revision) =
            self.plane.compare_and_set(KEYS_DOCUMENT, revision, document.into(), &[]).await?
        else {
            return Ok(false);
        };
        self.remember(keyring);
        self.await_servers(revision).await;
        Ok(true)
    }

    fn remember(&self, keyring: &Keyring) {
        // A read-only folder only lacks the protection against connections without TLS.
        self.folder.set_known_required(keyring.is_required == Some(true)).ok();
    }

    /// The first document fixes the secret, so it must not be written with a folder that the servers do not have.
    async fn check_same_folder(&self) -> Result<(), CliError> {
        let servers = self.servers().await;
        let is_foreign =
            |status: &SecurityStatus| !status.folder.is_empty() && status.folder != self.certificates.folder;
        if let Some(server) =
            servers.iter().find(|server| server.error.is_some() || security(server).is_some_and(is_foreign))
        {
            let why = server.error.as_deref().unwrap_or("it has another key folder");
            return Err(CliError::new(format!("server {}: {why}", server.name))
                .hint("all machines need copies of one key folder"));
        }
        Ok(())
    }

    async fn await_servers(&self, revision: Revision) {
        let deadline = Clock.now() + WAIT_MAX;
        loop {
            let servers = self.servers().await;
            let is_behind =
                |server: &&ServerLine| security(server).is_some_and(|status| status.keys_revision < revision.0);
            let behind: Vec<_> = servers.iter().filter(is_behind).map(|server| server.name.as_str()).collect();
            // A folder that was just copied is loaded within a second.
            let is_loading = servers.iter().any(|server| server.own.is_some() && security(server).is_none());
            let is_late = Clock.now() >= deadline;
            if behind.is_empty() && (!is_loading || is_late) {
                return;
            }
            if is_late {
                return output::note(format!(
                    "warning: {} did not apply the change yet; `star status` shows why",
                    behind.join(", ")
                ));
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    /// Waits a moment until every server responds and `problem` finds nothing in its status. Servers reload the folder every second.
    pub(super) async fn check_servers(
        &self,
        problem: impl Fn(&SecurityStatus) -> Option<&'static str>,
    ) -> Result<Vec<ServerLine>, CliError> {
        let deadline = Clock.now() + WAIT_MAX;
        loop {
            let servers = self.servers().await;
            let describe = |server: &ServerLine| {
                let why = match security(server) {
                    _ if server.own.is_none() => {
                        server.error.as_deref().unwrap_or("it does not respond: start it, or remove it")
                    }
                    None => "it has no key folder",
                    Some(SecurityStatus { note: Some(note), .. }) => note,
                    Some(status) if status.folder != self.certificates.folder => "it has another key folder",
                    Some(status) => problem(status)?,
                };
                Some(format!("server {}: {why}", server.name))
            };
            let problems: Vec<_> = servers.iter().filter_map(describe).collect();
            if problems.is_empty() {
                return Ok(servers);
            }
            if Clock.now() >= deadline {
                let hint = format!(
                    "nothing was changed. Copy {} to every server, and try again",
                    self.folder.path().display()
                );
                return Err(CliError::new(problems.join("; ")).hint(hint));
            }
            tokio::time::sleep(RETRY_AFTER * 4).await;
        }
    }

    /// Adds or changes keys with one write, and waits until the servers enforce it. `change` may run several times, also on its own result.
    pub(crate) async fn change_keys(
        &self,
        mut change: impl FnMut(&mut Keyring) -> Result<(), CliError>,
    ) -> Result<Keyring, CliError> {
        let before = self.read().await?.1;
        let mut planned = before.clone();
        change(&mut planned)?;
        Box::pin(self.check_change(&before, &planned)).await?;
        let apply = |keyring: &mut Keyring| {
            let current = keyring.clone();
            change(keyring)?;
            validate(&current, keyring)
        };
        Box::pin(self.update(apply)).await
    }

    /// Checks a change as [`Self::change_keys`] does, but writes nothing.
    pub(crate) async fn check_change(&self, before: &Keyring, after: &Keyring) -> Result<(), CliError> {
        validate(before, after)?;
        for (old, key) in changed_keys(before, after) {
            if key.rights.admin && old.is_some_and(|old| !old.rights.admin) {
                Box::pin(check_new_admin(self, before, key)).await?;
            }
        }
        Ok(())
    }
}

/// Fails if another key has this key's name or id.
pub(super) fn check_name(keyring: &Keyring, key: &KeyRecord) -> Result<(), CliError> {
    let KeyRecord { name, id, .. } = key;
    if let Some(other) = keyring.keys.iter().find(|other| other.id == *id && other.name != *name) {
        return Err(CliError::new(format!("the key {:?} has the id {id} already", other.name))
            .hint(format!("`star keys edit {}` changes its rights", other.name)));
    }
    if keyring.keys.iter().any(|other| other.name == *name && other != key) {
        return Err(CliError::new(format!("the key {name:?} exists already")).hint(format!(
            "`star keys file {name}` writes its file again. `star keys edit {name}` changes its rights"
        )));
    }
    Ok(())
}

pub(super) fn security(server: &ServerLine) -> Option<&SecurityStatus> {
    server.own.as_ref()?.security.as_ref()
}

/// Reads a small file; `-` is stdin.
pub(crate) fn read_small(path: &Path) -> Result<Vec<u8>, CliError> {
    let source = if path == Path::new("-") { Path::new("/dev/stdin") } else { path };
    bounded::read_file(source, SMALL_FILE_BYTES_MAX)
        .map_err(|error| CliError::usage(format!("cannot read {}: {error}", path.display())))
}

/// Reads and decodes a small file of text; `-` is stdin.
pub(crate) fn read_text(path: &Path) -> Result<String, CliError> {
    star_core::text::decode(&read_small(path)?)
        .map_err(|error| CliError::usage(format!("cannot read {}: {error}", path.display())))
}

// Finds the buckets whose policies have a deny that names a client key. Such a deny does not bind the key's replacement.

/// How long one request may take, and how long the search may continue after a bucket was unreadable.
const READ_WITHIN: Duration = Duration::from_secs(10);

/// The buckets whose denies name some keys.
pub(super) struct Denies {
    buckets: BTreeSet<String>,
    /// Those of them that are deleted, and have left their denies to the next bucket of that name.
    deleted: BTreeSet<String>,
    /// Why other buckets may have such denies too.
    failures: Vec<String>,
}

impl Denies {
    /// Reads the policies of all buckets. For those that it cannot read, it uses the servers' copy of the denies in `keyring`.
    pub(super) async fn find(admin: &Admin<'_>, keyring: &Keyring, is_wanted: impl Fn(&String) -> bool) -> Self {
        let mut found = Self { buckets: BTreeSet::new(), deleted: BTreeSet::new(), failures: Vec::new() };
        if let Err(error) = Box::pin(found.read_policies(admin, &is_wanted)).await {
            found.failures.push(format!("cannot read the buckets: {}", error.message()));
        }
        for rule in keyring.deny_rules.iter().filter(|_| !found.failures.is_empty()) {
            if matches!(&rule.key_ids, Selection::Only(ids) if ids.iter().any(&is_wanted)) {
                found.buckets.insert(rule.bucket.clone());
            }
        }
        found
    }

    async fn read_policies(&mut self, admin: &Admin<'_>, is_wanted: &impl Fn(&String) -> bool) -> Result<(), CliError> {
        let client = admin.client(READ_WITHIN).await?;
        let names = buckets::names_with_records(&client).await.map_err(CliError::of_s3)?;
        let mut deadline = None;
        for name in names {
            if deadline.is_some_and(|deadline| star_core::Clock.now() >= deadline) {
                return Err(CliError::new(format!("gave up before the bucket {name}")));
            }
            match buckets::denied_keys(&client, &name).await {
                Ok(ids) if ids.iter().any(is_wanted) => {
                    if matches!(buckets::exists(&client, &name).await, Ok(false)) {
                        self.deleted.insert(name.clone());
                    }
                    self.buckets.insert(name);
                }
                Ok(_) => {}
                Err(error) => {
                    self.failures.push(format!("cannot read the bucket {name}: {}", error.message()));
                    deadline.get_or_insert(star_core::Clock.now() + READ_WITHIN);
                }
            }
        }
        Ok(())
    }

    /// Returns what a line about a bucket ends with.
    fn remark(&self, bucket: &str) -> &'static str {
        if self.deleted.contains(bucket) {
            ". The bucket is deleted, but the Deny remains. To change it, create the bucket again with an admin key"
        } else {
            ""
        }
    }

    /// Adds the buckets to the fields of a JSON line.
    pub(super) fn extend_json(&self, mut fields: Value) -> Value {
        fields["denied_in"] = json!(self.buckets);
        fields["deleted_buckets"] = json!(self.deleted);
        fields["unread_buckets"] = json!(self.failures);
        fields
    }

    /// Warns after the revocation of the key with this id, or of all keys.
    pub(super) fn warn(&self, id: Option<&str>) {
        let key = id.map_or_else(|| "a revoked key".to_owned(), |id| format!("the revoked key {id}"));
        for bucket in &self.buckets {
            output::note(format!(
                "warning: the policy of the bucket {bucket} has a Deny for {key}. It does not bind a replacement until you add \
                 that one's id to the Deny{}",
                self.remark(bucket)
            ));
        }
        for why in &self.failures {
            output::note(format!(
                "warning: further policies may have a Deny for {key}: {why}. Check later with `star keys denies {}`",
                id.unwrap_or("ID")
            ));
        }
    }
}

/// Warns of the denies that name a revoked key, because they do not bind its replacement.
pub(crate) async fn warn_of_denies(admin: &Admin<'_>, keyring: &Keyring, id: &str) {
    Denies::find(admin, keyring, |named| named == id).await.warn(Some(id));
}

/// Fails if a deny names a key that is to become an admin key. The deny would no longer bind it.
async fn check_new_admin(admin: &Admin<'_>, keyring: &Keyring, key: &KeyRecord) -> Result<(), CliError> {
    let denies = Denies::find(admin, keyring, |named| *named == key.id).await;
    let why = match denies.failures.first() {
        _ if !denies.buckets.is_empty() => {
            format!("these buckets have a Deny for it: {}", denies.buckets.into_iter().collect::<Vec<_>>().join(", "))
        }
        Some(failure) => format!("a bucket may have a Deny for it: {failure}"),
        None => return Ok(()),
    };
    Err(CliError::new(format!("the key {:?} cannot become an admin key, because {why}", key.name))
        .hint("nothing was changed. No Deny binds an admin key. Remove the key from the Deny, or add another key"))
}

/// Lists the buckets that deny a key something. A revoked key has only its id.
pub(super) async fn list_denies(admin: &Admin<'_>, name: &str) -> Result<(), CliError> {
    let keyring = admin.read().await?.1;
    let key = keyring.keys.iter().find(|key| key.name == name || key.id == name);
    let id = key.map_or(name, |key| key.id.as_str());
    let denies = Denies::find(admin, &keyring, |named| named == id).await;
    if !denies.failures.is_empty() {
        return Err(CliError::new(denies.failures.join("; ")).hint("`star status` shows whether the cluster serves"));
    }
    if key.is_none() && denies.buckets.is_empty() {
        let error = CliError::new(format!("there is no key {name:?}, and no Deny names that id"));
        return Err(error.hint("`star keys list` shows the keys"));
    }
    let lines: Vec<_> = denies
        .buckets
        .iter()
        .map(|bucket| format!("the bucket {bucket} has a Deny for {id}{}", denies.remark(bucket)))
        .collect();
    let text = if lines.is_empty() { format!("no Deny names {id}") } else { lines.join("\n") };
    report(admin.global, json!({"id": id, "denied_in": denies.buckets, "deleted_buckets": denies.deleted}), &text)
}
