//! A cluster of `star serve` processes, with or without a key folder.

use std::{
    collections::BTreeMap,
    ops::{Deref, DerefMut},
    path::{Path, PathBuf},
};

use star::{BlockingClient, Options, Transport};
use star_core::security::{KeyFile, Refusal, SecurityStatus};
use star_test_support::{Cluster, Place, Run};

use crate::client::client_options;

/// The arguments with which a command does not use the key folder.
pub(crate) const WITHOUT_FOLDER: [&str; 2] = ["--set", "cluster.keys_directory=/dev/null"];

/// All servers and commands share one directory, and so one key folder.
#[derive(Debug)]
pub(crate) struct KeysCluster(Cluster);

impl KeysCluster {
    /// Starts servers `a`, `b`, … with a key folder, so they require keys. `settings` are further sections of the configuration.
    pub(crate) fn closed(servers: u16, settings: &str) -> Self {
        let cluster = Self::stopped(servers, settings);
        cluster.keys(&["init"]);
        cluster.started()
    }

    /// Writes only the configuration.
    pub(crate) fn stopped(servers: u16, settings: &str) -> Self {
        Self(Cluster::new(&Place::new(servers).with(settings)))
    }

    /// Starts all servers, and waits until they serve.
    pub(crate) fn started(mut self) -> Self {
        for name in self.place.names.clone() {
            self.start(&name, &[]);
        }
        self.wait_until_up();
        self
    }

    pub(crate) fn folder(&self) -> PathBuf {
        self.path().join("keys")
    }

    /// Runs a command as a client that has only this key file, or nothing.
    pub(crate) fn run_as(&self, key: Option<&Path>, args: &[&str]) -> Run {
        let key = key.map_or(Vec::new(), |key| vec!["--key-file", key.to_str().expect("UTF-8")]);
        self.run(&[&WITHOUT_FOLDER[..], &key, args].concat())
    }

    /// Runs `star keys`, which must succeed.
    #[track_caller]
    pub(crate) fn keys(&self, args: &[&str]) -> Run {
        self.run(&[&["keys"], args].concat()).expect(0)
    }

    /// Adds a key with rights such as `["--write", "shop/"]`, and returns the path of its file.
    #[track_caller]
    pub(crate) fn add_key(&self, name: &str, rights: &[&str]) -> PathBuf {
        self.keys(&[&["add", name], rights].concat());
        self.path().join(format!("{name}.key"))
    }

    /// Like [`Self::add_key`], but returns the file's content.
    #[track_caller]
    pub(crate) fn new_key(&self, name: &str, rights: &[&str]) -> KeyFile {
        KeyFile::read(&self.add_key(name, rights)).expect("a key file")
    }

    /// Returns a client that uses only TCP, with a key file or without a key.
    #[track_caller]
    pub(crate) fn client(&self, key: Option<&Path>) -> BlockingClient {
        let options = Options { transport: Transport::Tcp, ..client_options() };
        let options = key.into_iter().fold(options, Options::with_key_file);
        BlockingClient::connect(&self.place.addrs, options).expect("a client")
    }

    /// Returns what the responding servers with a key folder report, by name.
    pub(crate) fn security(&self) -> BTreeMap<String, SecurityStatus> {
        serde_json::from_value(self.status()["security"]["servers"].take()).unwrap_or_default()
    }

    /// Returns how often the responding servers have refused something for this reason.
    pub(crate) fn refused(&self, reason: Refusal) -> u64 {
        self.security().values().filter_map(|status| status.refused.get(reason.name())).sum()
    }
}

impl Deref for KeysCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.0
    }
}

impl DerefMut for KeysCluster {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.0
    }
}
