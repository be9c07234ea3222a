//! The data directory of `--single`. Nothing that the server reads in it depends on its path, so it can be moved or copied.

use std::{
    fs::{self, File, Permissions, TryLockError},
    io::{self, ErrorKind, Write},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use star_control::{CasOutcome, ControlPlane, Plane, plane::Revision};
use star_core::{
    Clock,
    config::Config,
    durable_file, git_ignore,
    security::{ClusterSecret, KEYS_DOCUMENT, KeyFile, KeyFolder, KeyRecord, Keyring, Secret},
};
use tracing::warn;

use super::{AdminKey, Consent};
use crate::{
    atomic_file::{AtomicFile, create_private_directory},
    commands::s3::admin_key::all_rights,
    error::CliError,
    private_files::SINGLE_ENTRIES,
    processes::OwnDirectory,
};

pub(in crate::commands::s3) const KEY_FILE: &str = "client.key";
pub(in crate::commands::s3) const CONFIG_FILE: &str = "config.toml";
pub(super) const KEY_FOLDER: &str = "keys";
const NEW_KEY_FOLDER: &str = "keys.new";
pub(in crate::commands::s3) const GENERATED_KEY: &str = "s3-key.json";
const JOURNAL: &str = "journal";
const CONTROL: &str = "control";
/// Marks the directory as one of `--single`, and carries the lock. It is empty until a start has created the first bucket.
const MARKER: &str = "star-s3";
/// Marks a directory that `star repo site` has written.
const FROM_REPOSITORY: &str = "from-repository";

/// A process that was just killed keeps its lock until the kernel has freed its memory.
const LOCK_WAIT: Duration = Duration::from_secs(2);

pub(in crate::commands::s3) struct DataDirectory {
    path: PathBuf,
    marker: File,
    _temporary: Option<OwnDirectory>,
}

impl DataDirectory {
    pub(in crate::commands::s3) fn temporary() -> Result<Self, CliError> {
        let temporary = create_temporary(&std::env::temp_dir())?;
        fs::set_permissions(temporary.path(), Permissions::from_mode(0o700))?;
        let opened = Self::open(temporary.path(), Consent::None)?;
        Ok(Self { _temporary: Some(temporary), ..opened })
    }

    /// Creates the directory if necessary, and locks it.
    pub(super) fn open(path: &Path, consent: Consent) -> Result<Self, CliError> {
        let failed = |error| {
            CliError::new(format!("cannot use the data directory {}: {error}", path.display()))
                .hint("give --data a directory that this user can write")
        };
        let path = std::path::absolute(path).map_err(failed)?;
        create_private_directory(&path).map_err(failed)?;
        let has = |name: &&str| path.join(name).symlink_metadata().is_ok();
        let names = [CONFIG_FILE, KEY_FILE, KEY_FOLDER, NEW_KEY_FOLDER, GENERATED_KEY, JOURNAL, CONTROL, ".minio.sys"];
        let has_lost_marker = !has(&MARKER) && is_single_directory(&path);
        if has_lost_marker && consent == Consent::None {
            return Err(CliError::new(format!("{} is missing", path.join(MARKER).display()))
                .hint_with_flag("if `star s3 --single` created this directory, start once with --repair", "--repair"));
        }
        if let Some(name) = names.into_iter().find(has).filter(|_| !has(&MARKER) && !has_lost_marker) {
            let why = format!("{} exists, and `star s3 --single` did not create it", path.join(name).display());
            return Err(CliError::usage(why).hint("give --data a new or empty directory"));
        }
        let marker = File::options().append(true).create(true).open(path.join(MARKER)).map_err(failed)?;
        if !lock(&marker).map_err(failed)? {
            return Err(CliError::new(format!("{} is in use by another `star s3 --single`", path.display()))
                .hint("stop that process, choose another directory with --data, or add --temporary"));
        }
        git_ignore::add(&path, &SINGLE_ENTRIES);
        create_private_directory(&path.join(JOURNAL)).map_err(failed)?;
        Ok(Self { path, marker, _temporary: None })
    }

    pub(in crate::commands::s3) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether an earlier start has created the first bucket.
    pub(super) fn is_initialized(&self) -> bool {
        self.marker.metadata().is_ok_and(|marker| marker.len() > 0)
    }

    /// Returns whether this is the first start in a directory that `star repo site` has written.
    pub(super) fn awaits_restore(&self) -> bool {
        !self.is_initialized() && self.path.join(FROM_REPOSITORY).exists()
    }

    pub(super) fn set_initialized(&self) -> io::Result<()> {
        if self.is_initialized() {
            return Ok(());
        }
        (&self.marker).write_all(b"This is a data directory of `star s3 --single`. Keep this file.\n")?;
        self.marker.sync_all()
    }

    /// Returns the path of the key folder. The first start creates it atomically.
    pub(super) fn key_folder(&self) -> Result<PathBuf, CliError> {
        let path = self.path.join(KEY_FOLDER);
        if !KeyFolder::new(&path).exists() {
            self.prepare_key_folder()?;
            self.install_key_folder()?;
        }
        Ok(path)
    }

    /// Creates a key folder under a temporary name, and returns its path.
    pub(super) fn prepare_key_folder(&self) -> Result<PathBuf, CliError> {
        let new = self.path.join(NEW_KEY_FOLDER);
        if new.exists() {
            fs::remove_dir_all(&new)?;
        }
        KeyFolder::new(&new).create("s3.star.internal", None)?;
        Ok(new)
    }

    /// Gives the prepared key folder its name.
    pub(super) fn install_key_folder(&self) -> io::Result<()> {
        durable_file::rename(&self.path.join(NEW_KEY_FOLDER), &self.path.join(KEY_FOLDER))
    }

    /// Moves a file or folder to `<name>.damaged-N` in this directory, and returns that path. `None` if it does not exist.
    pub(super) fn set_aside(&self, path: &Path, name: &str) -> Result<Option<PathBuf>, CliError> {
        let mut names = (1..u32::MAX).map(|number| self.path.join(format!("{name}.damaged-{number}")));
        let kept = names.find(|kept| kept.symlink_metadata().is_err()).filter(|_| path.symlink_metadata().is_ok());
        let Some(kept) = kept else { return Ok(None) };
        durable_file::rename(path, &kept).map_err(|error| {
            CliError::new(format!("cannot move {} to {}: {error}", path.display(), kept.display()))
                .hint("move it away yourself, and start again")
        })?;
        Ok(Some(kept))
    }

    /// Returns the S3 key that an earlier start has generated, or generates and saves one.
    pub(in crate::commands::s3) fn generated_key(&self, consent: Consent) -> Result<AdminKey, CliError> {
        let path = self.path.join(GENERATED_KEY);
        match fs::read(&path) {
            Ok(bytes) => {
                // The parser's error is dropped, because it may quote the secret.
                let key = serde_json::from_slice::<AdminKey>(&bytes).ok();
                if let Some(key) = key.filter(|key| !key.id.is_empty() && !key.secret.expose().is_empty()) {
                    return Ok(key);
                }
                if consent == Consent::None {
                    return Err(CliError::new(format!("{} is damaged", path.display())).hint_with_flag(
                        "restore it from a copy of the data directory, or start once with --repair to get a new key",
                        "--repair",
                    ));
                }
                self.set_aside(&path, GENERATED_KEY)?;
                warn!("{} was damaged: S3 clients need the new key", path.display());
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(CliError::new(format!("cannot read {}: {error}", path.display()))),
        }
        let key = AdminKey::generate()?;
        self.write(GENERATED_KEY, &serde_json::to_vec_pretty(&key)?)?;
        Ok(key)
    }

    /// Replaces a file atomically. Only its owner can read it.
    pub(super) fn write(&self, name: &str, content: &[u8]) -> Result<(), CliError> {
        let path = self.path.join(name);
        let written = AtomicFile::create(&path).and_then(|file| file.finish_with(content));
        written.map_err(|error| CliError::new(format!("cannot write {}: {error}", path.display())))
    }
}

/// Creates a directory that is removed at exit, or after a crash by the next run.
pub(super) fn create_temporary(parent: &Path) -> Result<OwnDirectory, CliError> {
    std::path::absolute(parent).and_then(|parent| OwnDirectory::make(&parent, "s3")).map_err(|error| {
        CliError::new(format!("cannot create a directory in {}: {error}", parent.display())).hint(
            "TMPDIR chooses the place of temporary files, and `--set store.directory=DIR` that of the mapped store",
        )
    })
}

/// Returns whether `star s3 --single` has created a directory.
pub(crate) fn is_single_directory(path: &Path) -> bool {
    let has = |name: &str| path.join(name).symlink_metadata().is_ok();
    // Another program's directory has no journal at this place.
    has(MARKER) || has("journal/s3/a") && has(KEY_FILE)
}

/// Returns whether the file could be locked within [`LOCK_WAIT`].
#[allow(clippy::disallowed_methods, reason = "nothing else runs on this thread yet")]
fn lock(file: &File) -> io::Result<bool> {
    let deadline = Clock.now() + LOCK_WAIT;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(true),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) if Clock.now() >= deadline => return Ok(false),
            Err(TryLockError::WouldBlock) => std::thread::sleep(Duration::from_millis(10)),
        }
    }
}

// The key file with which Star's own clients reach the server of `--single`.

/// The key's name in `star keys list`. If it is revoked, the next start adds a new one.
pub(super) const NAME: &str = star_import::site::SINGLE_KEY;
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Writes the key file with the server's current address. Returns a revision of the keyring that has the key.
pub(super) async fn write_client_key(config: &Config, data: &DataDirectory) -> Result<Revision, CliError> {
    let folder = config.key_folder().read()?;
    let plane = star::control_plane(config)?;
    let restored = data.awaits_restore().then(|| KeyFile::read(&data.path().join(KEY_FILE)).ok()).flatten();
    let (revision, key) = loop {
        match find_or_add(&plane, &folder.secret, restored.as_ref()).await {
            Err(error) if error.is_plane_unreachable() => warn!(error = error.message(), "waiting for the server"),
            result => break result?,
        }
        tokio::time::sleep(RETRY_AFTER).await;
    };
    let file = folder.key_file(&key, vec![config.cluster.servers[0].addr.clone()])?;
    data.write(KEY_FILE, &serde_json::to_vec_pretty(&file)?)?;
    Ok(revision)
}

/// Returns the key with a revision that has it. If it must be added, it gets the id and the secret of a `restored` file.
async fn find_or_add(
    plane: &Plane,
    secret: &ClusterSecret,
    restored: Option<&KeyFile>,
) -> Result<(Revision, KeyRecord), CliError> {
    loop {
        let (revision, mut keyring) = match plane.get(KEYS_DOCUMENT).await? {
            Some(found) => (found.revision, Keyring::decrypt(&found.value, secret)?),
            None => (Revision::ABSENT, Keyring::default()),
        };
        if let Some(key) = keyring.keys.iter().find(|key| key.name == NAME) {
            return Ok((revision, key.clone()));
        }
        let mut key = KeyRecord::generate(NAME, all_rights())?;
        if let Some(file) = restored.filter(|file| !keyring.revoked.contains(&file.secret)) {
            key = key.with_credentials(file.id.clone(), file.secret.clone())?;
        }
        keyring.keys.push(key.clone());
        keyring.is_required = Some(true);
        let outcome = plane.compare_and_set(KEYS_DOCUMENT, revision, keyring.encrypt(secret).into(), &[]).await?;
        if let CasOutcome::Done(revision) = outcome {
            return Ok((revision, key));
        }
    }
}

// The files of a data directory that a backup repository saves beside the key folder.

/// The part of a site record that only `star s3 --single` has.
#[derive(Serialize, Deserialize)]
pub(crate) struct SingleSite {
    /// The gateway's generated admin key. One from the environment is not in the directory.
    s3_key: Option<AdminKey>,
    /// The key file for Star's own clients, unless its key is revoked. It also has the server's port.
    client_key: Option<KeyFile>,
}

impl SingleSite {
    pub(crate) const DEFAULT_STARS: u16 = super::STARS;
    /// The name of the client key that each start adds, if it is missing.
    pub(crate) const KEY_NAME: &str = NAME;

    /// Reads the data directory that contains this key folder. Returns `None` if the folder is elsewhere.
    pub(crate) fn read(folder: &KeyFolder, keyring: &Keyring) -> Result<Option<Self>, CliError> {
        let Some(directory) = folder.path().parent().filter(|path| is_single_directory(path)) else { return Ok(None) };
        let path = directory.join(GENERATED_KEY);
        let s3_key = match fs::read(&path) {
            // The parser's error is dropped, because it may quote the secret.
            Ok(bytes) => Some(
                serde_json::from_slice(&bytes).map_err(|_| CliError::new(format!("{} is damaged", path.display())))?,
            ),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(CliError::new(format!("cannot read {}: {error}", path.display()))),
        };
        let file = KeyFile::read(&directory.join(KEY_FILE))?;
        let is_valid = keyring.keys.iter().any(|key| key.name == Self::KEY_NAME && key.id == file.id);
        Ok(Some(Self { s3_key, client_key: is_valid.then_some(file) }))
    }

    /// Removes the keys with revoked secrets, so that the first start generates others.
    pub(crate) fn remove_keys(&mut self, is_revoked: impl Fn(&Secret) -> bool) {
        self.s3_key.take_if(|key| is_revoked(&key.secret));
        self.client_key.take_if(|file| is_revoked(&file.secret));
    }

    /// Returns the names and contents of the files that make a new data directory. The marker is last, so a start refuses a partial one.
    pub(crate) fn files(&self) -> Result<Vec<(&'static str, String)>, CliError> {
        let mut files = Vec::new();
        if let Some(key) = &self.s3_key {
            files.push((GENERATED_KEY, serde_json::to_string_pretty(key)?));
        }
        if let Some(file) = &self.client_key {
            files.push((KEY_FILE, serde_json::to_string_pretty(file)?));
        }
        files.push((FROM_REPOSITORY, "`star repo site` wrote this directory for a restore.\n".to_owned()));
        files.push((MARKER, String::new()));
        Ok(files)
    }

    /// Names the keys that work from the first start, before a restore lists the others.
    pub(crate) fn describe_admin_keys(&self) -> String {
        let ids = self.s3_key.iter().map(|key| &*key.id).chain(self.client_key.iter().map(|file| &*file.id));
        let ids: Vec<_> = ids.collect();
        let environment = "If the environment had the admin key, set it again.";
        if ids.is_empty() {
            return environment.to_owned();
        }
        format!(
            "These admin keys work again, even if you have replaced them since the last backup: {}. {environment}",
            ids.join(" ")
        )
    }
}
