//! The files of a data directory that a backup repository saves beside the key folder.

use std::{fs, io::ErrorKind};

use serde::{Deserialize, Serialize};
use star_core::security::{KeyFile, KeyFolder, Keyring, Secret};

use super::{
    AdminKey, KEY_FILE, client_key, config,
    directory::{FROM_REPOSITORY, GENERATED_KEY, MARKER, is_single_directory},
};
use crate::error::CliError;

/// The part of a site record that only `star s3 --single` has.
#[derive(Serialize, Deserialize)]
pub(crate) struct SingleSite {
    /// The gateway's generated admin key. One from the environment is not in the directory.
    s3_key: Option<AdminKey>,
    /// The key file for Star's own clients, unless its key is revoked. It also has the server's port.
    client_key: Option<KeyFile>,
}

impl SingleSite {
    pub(crate) const DEFAULT_STARS: u16 = config::STARS;
    /// The name of the client key that each start adds, if it is missing.
    pub(crate) const KEY_NAME: &str = client_key::NAME;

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
