//! The configuration: `config.toml`, environment variables over it, command-line flags over both.
//!
//! Every key has a default, so that an empty file is a whole configuration. What each key means, with its unit, is
//! written once, in the fields of the sections; the project's `config.toml` is the sample.

mod admin;
mod check;
mod cluster_section;
mod discovery;
mod home;
mod journal;
mod layers;
mod level;
mod paths;
mod sections;
mod security;
mod stars;
mod text;
pub mod units;
mod warnings;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

pub use admin::AdminConfig;
pub use discovery::{FILE_VARIABLE, chosen_file, system_file, system_key_folder};
pub use home::expand_home;
pub use journal::{JournalConfig, KeyIndexMode, SyncMode, is_in_memory};
use layers::Layers;
pub use paths::Located;
use paths::Surroundings;
pub use sections::{
    Backend, ClientConfig, ClusterConfig, ControlConfig, FaultsConfig, GroupAccess, LimitsConfig, LogConfig, LogFormat,
    ReaderIo, ReplicationConfig, ServerConfig, ServiceConfig, StoreConfig, TritonConfig,
};
use serde::{Deserialize, Serialize};
pub use stars::StarsSetting;

use crate::security::KEY_FILE_VARIABLE;

/// The name of the configuration's file.
pub const FILE_NAME: &str = "config.toml";

/// How environment variables that set a key begin: `STAR_SECTION__KEY`.
pub const ENV_PREFIX: &str = "STAR_";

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
        security::resolve_paths(&mut config, path, &layers, false);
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
        security::resolve_paths(&mut located.config, path, &layers, true);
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
        let mut warnings = home::expand_settings(&mut config, path, &variables, &layers).map_err(error)?;
        if let Err((key, reason)) = config.check() {
            // The shortest part of the list that has this fault ends with the server at fault.
            let servers = &config.cluster.servers;
            let is_at_fault = |last: &usize| check::check_servers(&servers[..=*last]).err().as_ref() == Some(&reason);
            let element = (0..servers.len()).find(is_at_fault);
            return Err(layers.error_in(key, element, reason));
        }
        warnings.extend(config.warnings());
        Ok((config, layers, warnings))
    }

    /// Checks what no key can say by itself: that the values are in range and go together.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.check().map_err(|(key, reason)| Layers::default().error(key, reason))
    }
}
