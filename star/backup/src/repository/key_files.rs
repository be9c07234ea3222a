//! Creates and opens a repository, whose key is stored under a passphrase.

use std::sync::Arc;

use age::{
    pq::Identity,
    scrypt,
    secrecy::{ExposeSecret, SecretString},
};
use bytes::Bytes;
use star_core::session::random_number;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Repository, RepositoryError, Result,
    cipher::Cipher,
    names::{HAS_TOMBSTONES, KEYS, RUNS, RunFile},
    storage::{Storage, StorageError, TEMPORARY_MARK},
};

/// The first line of a key file. It is a comment to `age`.
const FORMAT_LINE: &str = "# Star backup repository, format 1\n";
const COPIES: usize = 2;
/// Star writes about 300 bytes.
const KEY_FILE_BYTES_MAX: u64 = 4 << 10;
/// The logarithm of scrypt's cost. This takes 128 MiB.
const WORK_FACTOR: u8 = 17;
/// Every release writes [`WORK_FACTOR`]. Anyone who can write a key file chooses its cost.
const WORK_FACTOR_MAX: u8 = WORK_FACTOR + 1;

/// The files in `keys/`. A name has the checksum of its contents, which tells damage from a wrong passphrase.
#[derive(Default)]
pub(super) struct KeyFiles {
    intact: Vec<(String, Bytes)>,
    pub(super) damaged: Vec<String>,
}

fn name_prefix(contents: &[u8]) -> String {
    format!("{KEYS}{:016x}.", xxh3_64(contents))
}

fn has_runs(storage: &dyn Storage) -> Result<bool> {
    let mut is_found = false;
    storage.list(RUNS, &mut |file| {
        is_found = RunFile::parse(&file.name).is_some();
        !is_found
    })?;
    Ok(is_found)
}

impl KeyFiles {
    pub(super) fn read(storage: &dyn Storage) -> Result<Self> {
        let mut files = Self::default();
        let is_key_file =
            |name: &str| name.strip_suffix(".age").is_some_and(|stem| stem.len() == KEYS.len() + 16 + 1 + 8);
        for file in storage.list_all(KEYS)?.into_iter().filter(|file| is_key_file(&file.name)) {
            match storage.get(&file.name, 0..KEY_FILE_BYTES_MAX)? {
                Some(bytes) if file.name.starts_with(&name_prefix(&bytes)) => files.intact.push((file.name, bytes)),
                Some(_) => files.damaged.push(file.name),
                None => {}
            }
        }
        Ok(files)
    }

    fn is_empty(&self) -> bool {
        self.intact.is_empty() && self.damaged.is_empty()
    }

    pub(super) fn missing_copies(&self) -> usize {
        COPIES.saturating_sub(self.intact.len())
    }
}

/// Fails unless the storage returns and lists a test file as it was written. No key file exists yet, so no backup can follow.
fn check_storage(storage: &dyn Storage) -> Result<()> {
    const LENGTH: u64 = 100_000;
    let name = format!("{KEYS}test{TEMPORARY_MARK}{:016x}", random_number());
    let bytes: Bytes = (0..LENGTH / 8).flat_map(|index| xxh3_64(&index.to_le_bytes()).to_le_bytes()).collect();
    storage.put(&name, bytes.clone())?;
    let check = || {
        for range in [0..2 * LENGTH, 0..10, 1000..70_000, LENGTH - 10..LENGTH] {
            let expected = bytes.slice(range.start as usize..range.end.min(LENGTH) as usize);
            if storage.get(&name, range)? != Some(expected) {
                return Ok(false);
            }
        }
        Ok::<_, StorageError>(storage.list_all(KEYS)?.iter().any(|file| file.name == name && file.size == LENGTH))
    };
    let is_correct = check();
    // A key may lack the right to delete. A prune then removes the file.
    storage.delete(&name).ok();
    if is_correct? { Ok(()) } else { Err(RepositoryError::Unreliable(storage.location())) }
}

/// See [`Repository::create`].
pub(super) fn create(storage: Arc<dyn Storage>, passphrase: &str) -> Result<Repository> {
    let location = storage.location();
    if passphrase.is_empty() {
        return Err(RepositoryError::EmptyPassphrase);
    }
    if !KeyFiles::read(&*storage)?.is_empty() {
        return Err(RepositoryError::Exists(location));
    }
    let mut foreign = None;
    storage.list("", &mut |file| {
        foreign = Some(file.name).filter(|name| !(name.starts_with(KEYS) && name.contains(TEMPORARY_MARK)));
        foreign.is_none()
    })?;
    if let Some(name) = foreign {
        return Err(RepositoryError::NotEmpty { location, name });
    }
    check_storage(&*storage)?;
    let identity = Identity::generate();
    let mut recipient = scrypt::Recipient::new(SecretString::from(passphrase));
    recipient.set_work_factor(WORK_FACTOR);
    let text = format!("{FORMAT_LINE}{}\n", identity.to_string().expose_secret());
    let locked_key = age::encrypt(&recipient, text.as_bytes()).expect("writes to memory do not fail").into();
    let repository = Repository { storage, cipher: Arc::new(Cipher::new(identity)), locked_key };
    add_key_files(&repository, COPIES)?;
    let (own, others): (Vec<_>, Vec<_>) = KeyFiles::read(&*repository.storage)?
        .intact
        .into_iter()
        .partition(|(_, bytes)| **bytes == *repository.locked_key);
    if !others.is_empty() {
        // Another process has created one at the same time. Nothing is encrypted with this key yet.
        own.iter().try_for_each(|(name, _)| repository.storage.delete(name))?;
        return Err(RepositoryError::Exists(location));
    }
    if own.len() < COPIES {
        return Err(RepositoryError::Lost("its new key files".to_owned()));
    }
    repository.storage.put(HAS_TOMBSTONES, Bytes::new())?;
    Ok(repository)
}

/// See [`Repository::open`].
pub(super) fn open(storage: Arc<dyn Storage>, passphrase: &str) -> Result<Repository> {
    let location = storage.location();
    let files = KeyFiles::read(&*storage)?;
    if files.is_empty() && !has_runs(&*storage)? {
        return Err(RepositoryError::NotARepository(location));
    }
    let Some((_, locked_key)) = files.intact.first() else { return Err(RepositoryError::KeysDamaged(location)) };
    if files.intact.iter().any(|(_, other)| other != locked_key) {
        return Err(RepositoryError::SeveralKeys(location));
    }
    let mut secret = scrypt::Identity::new(SecretString::from(passphrase));
    secret.set_max_work_factor(WORK_FACTOR_MAX);
    let text = match age::decrypt(&secret, locked_key) {
        Ok(text) => text,
        Err(age::DecryptError::ExcessiveWork { .. }) => return Err(RepositoryError::CostlyKey(location)),
        Err(_) => return Err(RepositoryError::WrongPassphrase(location)),
    };
    let identity = str::from_utf8(&text).ok().and_then(|text| text.strip_prefix(FORMAT_LINE)?.trim().parse().ok());
    let identity = identity.ok_or(RepositoryError::NewerFormat(location))?;
    Ok(Repository { storage, cipher: Arc::new(Cipher::new(identity)), locked_key: locked_key.to_vec().into() })
}

/// Adds copies of the key file until two are intact.
pub(super) fn replace_lost_key_files(repository: &Repository) -> Result<()> {
    add_key_files(repository, KeyFiles::read(&*repository.storage)?.missing_copies())
}

fn add_key_files(repository: &Repository, count: usize) -> Result<()> {
    for _ in 0..count {
        let name = format!("{}{:08x}.age", name_prefix(&repository.locked_key), random_number() as u32);
        repository.storage.put(&name, Bytes::copy_from_slice(&repository.locked_key))?;
    }
    Ok(())
}
