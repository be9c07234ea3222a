//! The data directory of `--single`. Nothing that the server reads in it depends on its path, so it can be moved or copied.

use std::{
    fs::{self, DirBuilder, File, Permissions, TryLockError},
    io::{self, ErrorKind, Write},
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::{Path, PathBuf},
    time::Duration,
};

use star_core::{Clock, security::KeyFolder};

use super::{AdminKey, TemporaryDirectory};
use crate::{atomic_file::AtomicFile, error::CliError};

pub(in crate::commands::s3) const KEY_FILE: &str = "client.key";
pub(in crate::commands::s3) const CONFIG_FILE: &str = "config.toml";
pub(super) const KEY_FOLDER: &str = "keys";
const NEW_KEY_FOLDER: &str = "keys.new";
const GENERATED_KEY: &str = "s3-key.json";
const JOURNAL: &str = "journal";
const CONTROL: &str = "control";
/// Marks the directory as one of `--single`, and carries the lock. It is empty until a start has created the first bucket.
const MARKER: &str = "star-s3";

/// A process that was just killed keeps its lock until the kernel has freed its memory.
const LOCK_WAIT: Duration = Duration::from_secs(2);

pub(super) struct DataDirectory {
    path: PathBuf,
    marker: File,
    _temporary: Option<TemporaryDirectory>,
}

impl DataDirectory {
    pub(super) fn temporary() -> Result<Self, CliError> {
        let temporary = TemporaryDirectory::create(&std::env::temp_dir())?;
        fs::set_permissions(temporary.path(), Permissions::from_mode(0o700))?;
        let opened = Self::open(temporary.path())?;
        Ok(Self { _temporary: Some(temporary), ..opened })
    }

    /// Creates the directory if necessary, and locks it.
    pub(super) fn open(path: &Path) -> Result<Self, CliError> {
        let failed = |error| {
            CliError::new(format!("cannot use the data directory {}: {error}", path.display()))
                .hint("give --data a directory that this user can write")
        };
        let path = std::path::absolute(path).map_err(failed)?;
        create_private(&path).map_err(failed)?;
        let has = |name: &&str| path.join(name).symlink_metadata().is_ok();
        let names = [CONFIG_FILE, KEY_FILE, KEY_FOLDER, NEW_KEY_FOLDER, GENERATED_KEY, JOURNAL, CONTROL, ".minio.sys"];
        if let Some(name) = names.into_iter().find(has).filter(|_| !has(&MARKER)) {
            let why = format!("{} exists, and `star s3 --single` did not create it", path.join(name).display());
            return Err(CliError::usage(why).hint("give --data a new or empty directory"));
        }
        let marker = File::options().append(true).create(true).open(path.join(MARKER)).map_err(failed)?;
        if !lock(&marker).map_err(failed)? {
            return Err(CliError::new(format!("{} is in use by another `star s3 --single`", path.display()))
                .hint("stop that process, or choose another directory"));
        }
        create_private(&path.join(JOURNAL)).map_err(failed)?;
        Ok(Self { path, marker, _temporary: None })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether an earlier start has created the first bucket.
    pub(super) fn is_initialized(&self) -> bool {
        self.marker.metadata().is_ok_and(|marker| marker.len() > 0)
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
        let new = self.path.join(NEW_KEY_FOLDER);
        if KeyFolder::new(&path).exists() {
            return Ok(path);
        }
        if self.is_initialized() {
            return Err(CliError::new(format!("the key folder {} is missing", path.display()))
                .hint("restore it from a copy of the data directory"));
        }
        if new.exists() {
            fs::remove_dir_all(&new)?;
        }
        KeyFolder::new(&new).create("s3.star.internal", None)?;
        fs::rename(new, &path)?;
        File::open(&self.path)?.sync_all()?;
        Ok(path)
    }

    /// Returns the S3 key that an earlier start has generated, or generates and saves one.
    pub(super) fn generated_key(&self) -> Result<AdminKey, CliError> {
        let path = self.path.join(GENERATED_KEY);
        match fs::read(&path) {
            // The parser's error is dropped, because it may quote the secret.
            Ok(bytes) => serde_json::from_slice(&bytes)
                .ok()
                .filter(|key: &AdminKey| !key.id.is_empty() && !key.secret.expose().is_empty())
                .ok_or_else(|| {
                    CliError::new(format!("{} is damaged", path.display())).hint("remove it to get a new key")
                }),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let key = AdminKey::generate()?;
                self.write(GENERATED_KEY, &serde_json::to_vec_pretty(&key)?)?;
                Ok(key)
            }
            Err(error) => Err(CliError::new(format!("cannot read {}: {error}", path.display()))),
        }
    }

    /// Replaces a file atomically. Only its owner can read it.
    pub(super) fn write(&self, name: &str, content: &[u8]) -> Result<(), CliError> {
        let path = self.path.join(name);
        let written =
            AtomicFile::create(&path).and_then(|mut file| file.write_all(content).and_then(|()| file.finish()));
        written.map_err(|error| CliError::new(format!("cannot write {}: {error}", path.display())))
    }
}

/// Creates a directory and its missing parents durably, with access only for this user.
fn create_private(path: &Path) -> io::Result<()> {
    let missing = path.ancestors().take_while(|directory| !directory.exists()).count();
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    path.ancestors().skip(1).take(missing).try_for_each(|parent| File::open(parent)?.sync_all())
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
