//! Where a configuration's keys are, and the credentials that follow from them.

use std::path::{Path, PathBuf};

use super::{Config, expand_home, layers::Layers, paths::directory_of};
use crate::security::{Credentials, KeyError, KeyFolder, Trust};

pub(super) const FOLDER_NAME: &str = "keys";
/// The value of `keys_directory` for no folder at all.
const NO_FOLDER: &str = "/dev/null";

impl Config {
    /// Returns the key folder, which need not exist: `[cluster] keys_directory`, or `keys` in the directory of `[service]`.
    ///
    /// [`Self::locate`] sets an empty `keys_directory` to `keys` beside the configuration's file. [`Self::load`] does if that exists.
    pub fn key_folder(&self) -> KeyFolder {
        KeyFolder::new(self.or_in_service_directory(&self.cluster.keys_directory, FOLDER_NAME))
    }

    /// Returns what clients present: `[client] key_file`, or else [`Self::admin_credentials`].
    pub fn client_credentials(&self) -> Credentials {
        let file = &self.client.key_file;
        if file.as_os_str().is_empty() { self.admin_credentials() } else { Credentials::key_file(file) }
    }

    /// Returns the credentials of the key folder, which have all rights. They are none while this user cannot read it.
    pub fn admin_credentials(&self) -> Credentials {
        let markers = self.control_directory().join(&self.cluster.name);
        match self.check_key_folder() {
            Ok(()) => Credentials::folder(self.key_folder(), markers, self.cluster.open),
            Err(error) => Credentials::missing(error),
        }
    }

    /// Fails if `[cluster] keys_directory` names a folder that does not exist, unless the cluster is explicitly open.
    pub fn check_key_folder(&self) -> Result<(), KeyError> {
        let path = &self.cluster.keys_directory;
        let is_named = !self.cluster.has_default_keys_directory && !path.as_os_str().is_empty() && path != NO_FOLDER;
        if !is_named || self.cluster.open || self.key_folder().exists() {
            return Ok(());
        }
        Err(KeyError(format!(
            "[cluster] keys_directory names {}, and there is no key folder. Correct the path, or copy the folder there. \
             For a new cluster, `star keys init` creates it",
            path.display()
        )))
    }

    /// Returns the rule for connections without a key.
    pub fn trust(&self) -> Trust {
        Trust::new(self.cluster.open, self.store.group, &self.store.directory.join(&self.cluster.name))
    }

    /// Returns the configuration without the password in `[control] redis_url`.
    #[must_use]
    pub fn without_secrets(mut self) -> Self {
        let url = &mut self.control.redis_url;
        let start = url.find("://").map_or(0, |at| at + 3);
        if let Some(end) = url.rfind('@').filter(|end| *end >= start) {
            let password = url[start..end].find(':').map_or(start, |colon| start + colon + 1);
            url.replace_range(password..end, "***");
        }
        // The URL of a Unix socket has it in its query.
        if let Some(start) = ["?pass=", "&pass="].iter().find_map(|name| Some(url.find(name)? + name.len())) {
            let end = url[start..].find('&').map_or(url.len(), |end| start + end);
            url.replace_range(start..end, "***");
        }
        self
    }
}

/// Makes the paths of keys and passwords absolute. Those in the configuration's `file` are relative to its directory.
///
/// The default key folder is filled in if it exists, or if it `may_appear` beside the file later.
pub(super) fn resolve_paths(config: &mut Config, file: Option<&Path>, layers: &Layers, may_appear: bool) {
    let here = std::env::current_dir().unwrap_or_default();
    let beside_file = file.and_then(|file| directory_of(file, &here));
    let paths: [(&str, &mut PathBuf); 4] = [
        ("cluster.keys_directory", &mut config.cluster.keys_directory),
        ("client.key_file", &mut config.client.key_file),
        ("control.redis_password_file", &mut config.control.redis_password_file),
        ("control.redis_ca_file", &mut config.control.redis_ca_file),
    ];
    for (key, path) in paths.into_iter().filter(|(_, path)| !path.as_os_str().is_empty()) {
        let base = beside_file.as_ref().filter(|_| !layers.is_given_outside(key)).unwrap_or(&here);
        *path = base.join(expand_home(path.clone()));
    }
    let default = KeyFolder::new(beside_file.as_ref().unwrap_or(&here).join(FOLDER_NAME));
    if config.cluster.keys_directory.as_os_str().is_empty() && (may_appear && file.is_some() || default.exists()) {
        default.path().clone_into(&mut config.cluster.keys_directory);
        config.cluster.has_default_keys_directory = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_a_password_is_hidden() {
        for (url, shown) in [
            ("redis://127.0.0.1:6379/0", "redis://127.0.0.1:6379/0"),
            ("rediss://user:p@ss:w@host/0", "rediss://user:***@host/0"),
            ("redis://password@host", "redis://***@host"),
            ("redis+sentinel://:pw@a,b/main", "redis+sentinel://:***@a,b/main"),
            ("unix:///run/redis?db=1&pass=pw&user=u", "unix:///run/redis?db=1&pass=***&user=u"),
        ] {
            let mut config = Config::default();
            config.control.redis_url = url.to_owned();
            assert_eq!(config.without_secrets().control.redis_url, shown);
        }
    }
}
