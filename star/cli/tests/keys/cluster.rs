//! A cluster of `star serve` processes, with or without a key folder.
#![allow(dead_code, reason = "every test takes what it needs")]

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Stdio},
};

use serde_json::Value;
use star::{BlockingClient, Options, Transport};
use star_core::security::{KeyFile, Refusal, SecurityStatus};

use crate::support::{Place, Run, star, wait_until};

/// The arguments with which a command does not use the key folder.
pub(crate) const WITHOUT_FOLDER: [&str; 2] = ["--set", "cluster.keys_directory=/nonexistent"];

/// All servers and commands share one directory, and so one key folder. Dropping this kills the servers.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) place: Place,
    processes: BTreeMap<String, Child>,
}

impl Cluster {
    /// Starts servers `a`, `b`, … with a key folder, so they require keys. `settings` are further sections of the configuration.
    pub(crate) fn closed(servers: u16, settings: &str) -> Self {
        let cluster = Self::stopped(servers, settings);
        cluster.keys(&["init"]);
        cluster.started()
    }

    /// Starts servers without a key folder.
    pub(crate) fn open(servers: u16, settings: &str) -> Self {
        Self::stopped(servers, settings).started()
    }

    /// Writes only the configuration.
    pub(crate) fn stopped(servers: u16, settings: &str) -> Self {
        Self { place: Place::new(servers).with(settings), processes: BTreeMap::new() }
    }

    /// Starts all servers, and waits until they serve.
    pub(crate) fn started(mut self) -> Self {
        for name in self.place.names.clone() {
            self.start(&name, &[]);
        }
        self.wait_until_up();
        self
    }

    /// Starts a server with further arguments, without waiting for it. Its log is appended to `NAME.log`.
    pub(crate) fn start(&mut self, name: &str, args: &[&str]) {
        assert!(!self.processes.contains_key(name), "{name} runs already");
        let log = File::options().create(true).append(true).open(self.path().join(format!("{name}.log")));
        let mut command = star(self.path(), &[&["serve", "--name", name], args].concat());
        let child = command.stdout(Stdio::null()).stderr(log.expect("a file")).spawn().expect("the program runs");
        self.processes.insert(name.to_owned(), child);
    }

    /// Kills a server without warning.
    pub(crate) fn kill(&mut self, name: &str) {
        let mut child = self.processes.remove(name).expect("a server that was started");
        // It may have ended already.
        let _ = child.kill();
        child.wait().expect("it ends");
    }

    /// Kills a server, starts it again, and waits until all serve.
    pub(crate) fn restart(&mut self, name: &str) {
        self.kill(name);
        self.start(name, &[]);
        self.wait_until_up();
    }

    pub(crate) fn process(&mut self, name: &str) -> &mut Child {
        self.processes.get_mut(name).expect("a server that was started")
    }

    pub(crate) fn wait_until_up(&self) {
        wait_until("all servers are up", || {
            let status = self.status();
            let is_up = |server: &Value| server["state"] == "up";
            status["servers"].as_array().is_some_and(|all| all.len() >= self.processes.len() && all.iter().all(is_up))
        });
    }

    pub(crate) fn path(&self) -> &Path {
        self.place.path()
    }

    pub(crate) fn folder(&self) -> PathBuf {
        self.path().join("keys")
    }

    pub(crate) fn log(&self, name: &str) -> String {
        fs::read_to_string(self.path().join(format!("{name}.log"))).expect("a log")
    }

    /// Runs a command. It uses the key folder if there is one.
    pub(crate) fn run(&self, args: &[&str]) -> Run {
        self.place.run(args)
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
        let options = Options { transport: Transport::Tcp, ..Options::default() };
        let options = key.into_iter().fold(options, Options::with_key_file);
        BlockingClient::connect(&self.place.addrs, options).expect("a client")
    }

    /// Returns `star status --json`; `null` if it printed nothing.
    pub(crate) fn status(&self) -> Value {
        serde_json::from_str(self.run(&["status", "--json"]).stdout.trim()).unwrap_or_default()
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

impl Drop for Cluster {
    fn drop(&mut self) {
        for (name, mut child) in std::mem::take(&mut self.processes) {
            // It may have ended already.
            let _ = child.kill();
            let _ = child.wait();
            if std::thread::panicking() {
                let log = fs::read_to_string(self.path().join(format!("{name}.log"))).unwrap_or_default();
                let lines: Vec<_> = log.lines().collect();
                eprintln!("the end of {name}.log:\n{}", lines[lines.len().saturating_sub(15)..].join("\n"));
            }
        }
    }
}
