//! The configuration: `config.toml`, environment variables over it, command-line flags over both.
//!
//! Every key has a default, so that an empty file is a whole configuration. What each key means, with its unit, is
//! written once, in the fields of the sections; the project's `config.toml` is the sample.

mod check;
mod cluster_section;
mod layers;
mod level;
mod paths;
mod sections;
pub mod units;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use layers::Layers;
pub use paths::{FILE_VARIABLE, Located, chosen_file, expand_home, system_file, system_key_folder};
use paths::{FOLDER_NAME, Surroundings};
pub use sections::{
    AdminConfig, Backend, ClientConfig, ClusterConfig, ControlConfig, FaultsConfig, GroupAccess, JournalConfig,
    LimitsConfig, LogConfig, LogFormat, ReaderIo, ReplicationConfig, ServerConfig, ServiceConfig, StarsSetting,
    StoreConfig, SyncMode, TritonConfig, is_in_memory,
};
use serde::{Deserialize, Serialize};

use crate::{
    network::ClientOptions,
    security::{Credentials, KEY_FILE_VARIABLE, KeyError, KeyFolder, Trust},
};

/// The name of the configuration's file.
pub const FILE_NAME: &str = "config.toml";

/// How environment variables that set a key begin: `STAR_SECTION__KEY`.
pub const ENV_PREFIX: &str = "STAR_";

/// The value of `keys_directory` for no folder at all.
const NO_FOLDER: &str = "/dev/null";

/// All that can be configured, section by section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The cluster and its servers.
    #[serde(default = "cluster_section::absent")]
    pub cluster: ClusterConfig,
    /// How much a server takes.
    pub limits: LimitsConfig,
    /// The threads of a server.
    pub server: ServerConfig,
    /// How writes reach everybody, and how reads are answered.
    pub replication: ReplicationConfig,
    /// Where objects are kept.
    pub store: StoreConfig,
    /// What outlives the memory of the machines.
    pub journal: JournalConfig,
    /// Where views and leases are kept.
    pub control: ControlConfig,
    /// How clients connect.
    pub client: ClientConfig,
    /// The HTTP port for metrics, health checks and the web console.
    pub admin: AdminConfig,
    /// What is logged.
    pub log: LogConfig,
    /// How processes are managed.
    pub service: ServiceConfig,
    /// The Triton server that runs models.
    pub triton: TritonConfig,
    /// What may be broken on demand.
    pub faults: FaultsConfig,
}

/// Why a configuration cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration {}: {reason}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// What the system said.
        reason: String,
    },
    /// The file is no TOML.
    #[error("{}:{line}: {reason}", path.display())]
    Syntax {
        /// The file.
        path: PathBuf,
        /// The line, counted from 1.
        line: usize,
        /// What is wrong there.
        reason: String,
    },
    /// There is no such key, or it cannot have this value.
    #[error("{origin}: {key}: {reason}")]
    Entry {
        /// What said so: file and line, environment variable, or flag.
        origin: String,
        /// The key, as `section.key`.
        key: String,
        /// What is wrong, and what is allowed.
        reason: String,
    },
}

impl Config {
    /// The configuration of a file (`None`: of no file), the environment variables of `env` that begin with
    /// [`ENV_PREFIX`] and have `__` between section and key, and `overrides`: pairs of `section.key` and value, as
    /// flags give them. Later layers win. Values are written as in the file; quotes around strings may be left out.
    /// A leading `~` in a path is the home directory.
    pub fn load(
        path: Option<&Path>,
        env: impl Iterator<Item = (String, String)>,
        overrides: &[(String, String)],
    ) -> Result<Self, ConfigError> {
        Self::load_with_warnings(path, env, overrides).map(|(config, _)| config)
    }

    /// Loads a configuration like [`Self::load`], and adds a sentence for each setting that is valid but probably a mistake.
    pub fn load_with_warnings(
        path: Option<&Path>,
        env: impl Iterator<Item = (String, String)>,
        overrides: &[(String, String)],
    ) -> Result<(Self, Vec<String>), ConfigError> {
        let (mut config, layers, warnings) = Self::read(path, &env.collect::<Vec<_>>(), overrides)?;
        paths::resolve_paths(&mut config, path, &layers, false);
        Ok((config, warnings))
    }

    /// Like [`Self::load`], with absolute paths, as the programs `star` and `service_manager` need them: a start from another
    /// directory finds the same files. A relative path is relative to the directory of the configuration file that has it,
    /// or, in a variable or a flag, to the working directory. Without a file, and with no other `service.directory`, that is
    /// `$XDG_STATE_HOME/star` or `~/.local/state/star`, as `env` has these variables.
    pub fn locate(
        path: Option<&Path>,
        env: impl Iterator<Item = (String, String)>,
        overrides: &[(String, String)],
    ) -> Result<Located, ConfigError> {
        let env: BTreeMap<_, _> = env.collect();
        let (config, layers, warnings) = Self::read(path, &Vec::from_iter(env.clone()), overrides)?;
        let surroundings = Surroundings {
            file: path,
            working_directory: &paths::working_directory()?,
            env: &env,
            is_given_outside: &|key| layers.is_given_outside(key),
        };
        let mut located = surroundings.locate(config);
        paths::resolve_paths(&mut located.config, path, &layers, true);
        located.notes.extend(warnings);
        Ok(located)
    }

    /// Returns the checked configuration, the origins of its keys, and warnings.
    fn read(
        path: Option<&Path>,
        env: &[(String, String)],
        overrides: &[(String, String)],
    ) -> Result<(Self, Layers, Vec<String>), ConfigError> {
        let mut layers = Layers::default();
        let variables: BTreeMap<_, _> = env.iter().cloned().collect();
        if let Some(path) = path {
            let is_from_variable = variables.get(FILE_VARIABLE).is_some_and(|named| expand_home(named.into()) == path);
            layers.add_file(path).map_err(|error| match error {
                ConfigError::Unreadable { path, reason } if is_from_variable => {
                    ConfigError::Unreadable { path, reason: format!("{reason}; {FILE_VARIABLE} names this file") }
                }
                other => other,
            })?;
        }
        if let Some(file) = variables.get(KEY_FILE_VARIABLE).filter(|file| !file.is_empty()) {
            layers.add_variable("STAR_CLIENT__KEY_FILE", &toml::Value::from(file.as_str()).to_string())?;
        }
        for (name, value) in env {
            layers.add_variable(name, value)?;
        }
        for (key, value) in overrides {
            layers.add_override(key, value)?;
        }
        let mut config = layers.config()?;
        let error = |(key, reason): check::Fault| layers.error(key, reason);
        let mut warnings = paths::expand_settings(&mut config, path, &variables, &layers).map_err(error)?;
        if let Err((key, reason)) = check::check(&config) {
            // The shortest part of the list that has this fault ends with the server at fault.
            let servers = &config.cluster.servers;
            let is_at_fault = |last: &usize| check::check_servers(&servers[..=*last]).err().as_ref() == Some(&reason);
            let element = (0..servers.len()).find(is_at_fault);
            return Err(layers.error_in(key, element, reason));
        }
        warnings.extend(check::warnings(&config));
        Ok((config, layers, warnings))
    }

    /// Checks what no key can say by itself: that the values are in range and go together.
    pub fn validate(&self) -> Result<(), ConfigError> {
        check::check(self).map_err(|(key, reason)| Layers::default().error(key, reason))
    }

    /// Where the parts of the embedded control plane are, those of each cluster in a directory of its own.
    pub fn control_directory(&self) -> PathBuf {
        self.or_in_service_directory(&self.control.directory, "control")
    }

    /// Where the journals are, those of each cluster in a directory of its own.
    pub fn journal_directory(&self) -> PathBuf {
        self.or_in_service_directory(&self.journal.directory, "journal")
    }

    /// Returns the path of a setting, or `name` in the directory of `[service]` if it is empty.
    fn or_in_service_directory(&self, setting: &Path, name: &str) -> PathBuf {
        if setting.as_os_str().is_empty() { self.service.directory.join(name) } else { setting.to_owned() }
    }

    /// How clients of this cluster connect.
    pub fn client_options(&self) -> ClientOptions {
        ClientOptions {
            pool_size: self.client.pool_size,
            connect_timeout: Duration::from_millis(self.client.connect_timeout_ms),
            request_timeout: Duration::from_millis(self.client.request_timeout_ms),
            frame_bytes_max: self.limits.frame_bytes_max(),
            credentials: self.client_credentials(),
        }
    }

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
