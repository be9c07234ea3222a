//! A temporary directory with the configuration of a cluster and the logs of its processes.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use serde_json::Value;
use tempfile::TempDir;

use crate::{
    LONG_LEASE, Process, Run, assert_timed, free_port_range, run, shell_command, star, times::test_duration, wait_until,
};

/// The number of lines of each log that a failed test prints.
const TAIL_LINES: usize = 20;

/// The directories of all places of this process.
static DIRECTORIES: Mutex<Vec<Weak<TempDir>>> = Mutex::new(Vec::new());

/// A temporary directory in which a test runs `star`. Clones share it, and the last one removes it.
///
/// If the test fails, the last lines of each log in it are printed.
#[derive(Clone, Debug)]
pub struct Place {
    directory: Arc<TempDir>,
    /// The names of the configured servers: `a`, `b`, …
    pub names: Vec<String>,
    /// The addresses of the configured servers, in the order of their names.
    pub addrs: Vec<String>,
}

impl Place {
    /// Creates a directory without a configuration.
    pub fn empty() -> Self {
        test_duration();
        let directory = Arc::new(tempfile::tempdir().expect("a directory"));
        DIRECTORIES.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::downgrade(&directory));
        Self { directory, names: Vec::new(), addrs: Vec::new() }
    }

    /// Creates a directory with the configuration of the cluster `test`, whose servers have consecutive free ports and a long lease.
    pub fn new(servers: u16) -> Self {
        let mut place = Self::empty();
        let first_port = free_port_range(servers);
        place.names = (0..servers).map(|number| char::from(b'a' + number as u8).to_string()).collect();
        place.addrs = (0..servers).map(|number| format!("127.0.0.1:{}", first_port + number)).collect();
        let entry = |(name, addr)| format!("{{ name = \"{name}\", addr = \"{addr}\" }}");
        let entries: Vec<String> = place.names.iter().zip(&place.addrs).map(entry).collect();
        let config = format!(
            "[cluster]\nname = \"test\"\nservers = [{}]\n\n[control]\n{}\n[store]\ndirectory = \"{}\"\ncapacity_bytes = \"64 MiB\"\n",
            entries.join(", "),
            lease_setting(LONG_LEASE),
            place.stores().display()
        );
        fs::write(place.config(), config).expect("a file");
        place
    }

    /// Appends sections to the configuration. If the first is `[control]`, its settings join the lease in that section.
    #[must_use]
    pub fn with(self, mut sections: &str) -> Self {
        if sections.starts_with("[control]\n") {
            let (control, others) = sections.split_at(sections.find("\n[").unwrap_or(sections.len()));
            self.edit_config("[control]\n", &format!("{control}\n"));
            sections = others;
        }
        let config = fs::read_to_string(self.config()).expect("the configuration");
        fs::write(self.config(), format!("{config}\n{sections}\n")).expect("a file");
        self
    }

    /// Adds settings to the section `[cluster]`.
    #[must_use]
    pub fn with_cluster(self, settings: &str) -> Self {
        self.edit_config("[cluster]\n", &format!("[cluster]\n{settings}\n"));
        self
    }

    /// Allows longer keys than the key index supports. So the servers have journals, and yet their stores can get full of keys.
    #[must_use]
    pub fn without_key_index(self) -> Self {
        let config = fs::read_to_string(self.config()).expect("the configuration");
        let place = if config.contains("[limits]\n") { self } else { self.with("[limits]") };
        place.edit_config("[limits]\n", "[limits]\nkey_bytes_max = \"64 KiB\"\n");
        place
    }

    /// Gives the servers the product's default lease. Only for a test in the group `timed`.
    #[must_use]
    #[track_caller]
    pub fn with_default_lease(self) -> Self {
        assert_timed();
        self.edit_config(&lease_setting(LONG_LEASE), "");
        self
    }

    /// Gives the servers another lease. Only for a test in the group `timed`.
    #[must_use]
    #[track_caller]
    pub fn with_lease(self, lease: Duration) -> Self {
        assert_timed();
        self.edit_config(&lease_setting(LONG_LEASE), &lease_setting(lease));
        self
    }

    /// Sets the capacity of each store, such as `1 MiB`.
    #[must_use]
    pub fn with_capacity(self, capacity: &str) -> Self {
        self.edit_config("capacity_bytes = \"64 MiB\"", &format!("capacity_bytes = \"{capacity}\""));
        self
    }

    /// Makes the servers keep objects in their stores only.
    #[must_use]
    pub fn without_journals(self) -> Self {
        self.with("[journal]\nsync = \"off\"")
    }

    /// Replaces each occurrence of `old` in the configuration. Panics if there is none.
    #[track_caller]
    pub fn edit_config(&self, old: &str, new: &str) {
        let config = fs::read_to_string(self.config()).expect("the configuration");
        assert!(config.contains(old), "{old:?} is not in {config}");
        fs::write(self.config(), config.replace(old, new)).expect("a file");
    }

    /// Returns the directory.
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the path of the configuration.
    pub fn config(&self) -> PathBuf {
        self.path().join("config.toml")
    }

    /// Returns the directory of the mapped stores.
    pub fn stores(&self) -> PathBuf {
        self.path().join("stores")
    }

    /// Returns all files and directories below the directory, except the configuration.
    pub fn left_behind(&self) -> Vec<PathBuf> {
        let mut left = Vec::new();
        let mut directories = vec![self.path().to_path_buf()];
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).expect("a directory") {
                let path = entry.expect("an entry").path();
                if path.is_dir() {
                    directories.push(path.clone());
                }
                left.push(path);
            }
        }
        left.retain(|path| path.file_name().is_none_or(|name| name != "config.toml"));
        left
    }

    /// Runs `star` until it exits.
    pub fn run(&self, args: &[&str]) -> Run {
        run(self.path(), args)
    }

    /// Runs a shell script with `star` first in `PATH`, and returns its stdout and stderr.
    pub fn shell(&self, script: &str) -> String {
        Run::of(&shell_command(self.path(), &format!("exec 2>&1; {script}")).output().expect("sh runs")).stdout
    }

    /// Returns the output of `star status --json`, or `null` if there is none.
    pub fn status(&self) -> Value {
        serde_json::from_str(self.run(&["status", "--json"]).stdout.trim()).unwrap_or_default()
    }

    /// Starts `star up --json` with further flags and with its output in files, and waits until it serves.
    /// Without `--data`, the cluster is temporary.
    pub fn up(&self, flags: &[&str]) -> Process {
        let create = |name: &str| File::create(self.path().join(name)).expect("a file");
        let mut command = star(self.path(), &["up", "--json"]);
        command.args((!flags.contains(&"--data")).then_some("--temporary"));
        let process = Process::spawn(command.args(flags).stdout(create("up.out")).stderr(create("up.log")));
        let output = self.path().join("up.out");
        wait_until("the cluster serves", || fs::read_to_string(&output).is_ok_and(|text| text.ends_with('\n')));
        process
    }

    /// Returns what `star up` printed when it was ready, and its stderr.
    pub fn up_output(&self) -> (Value, String) {
        let ready = fs::read_to_string(self.path().join("up.out")).expect("a file");
        (serde_json::from_str(&ready).expect("JSON"), self.log("up"))
    }

    /// Removes the output of `star up`, so that it does not count as left behind.
    pub fn remove_up_output(&self) {
        fs::remove_file(self.path().join("up.out")).expect("a file");
        self.remove_log("up");
    }

    /// Opens `NAME.log` for appending, and creates it if necessary.
    pub fn open_log(&self, name: &str) -> File {
        File::options().create(true).append(true).open(self.log_path(name)).expect("a log file")
    }

    /// Returns the content of `NAME.log`, which must exist.
    #[track_caller]
    pub fn log(&self, name: &str) -> String {
        fs::read_to_string(self.log_path(name)).expect("a log file")
    }

    /// Removes `NAME.log` if it exists, so that it shows only the next start.
    pub fn remove_log(&self, name: &str) {
        let _ = fs::remove_file(self.log_path(name));
    }

    /// Returns the last lines of each log.
    pub fn log_tails(&self) -> String {
        log_tails(self.path())
    }

    fn log_path(&self, name: &str) -> PathBuf {
        self.path().join(format!("{name}.log"))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if std::thread::panicking() && Arc::strong_count(&self.directory) == 1 {
            eprint!("{}", self.log_tails());
        }
    }
}

fn lease_setting(lease: Duration) -> String {
    format!("lease_ttl_ms = {}\n", lease.as_millis())
}

/// Returns the directories of all places that exist.
pub(crate) fn all_directories() -> Vec<PathBuf> {
    let directories = DIRECTORIES.lock().unwrap_or_else(PoisonError::into_inner);
    directories.iter().filter_map(Weak::upgrade).map(|directory| directory.path().to_owned()).collect()
}

/// Returns the last lines of each log of all places.
pub(crate) fn all_log_tails() -> String {
    all_directories().iter().map(|directory| log_tails(directory)).collect()
}

fn log_tails(directory: &Path) -> String {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut logs: Vec<PathBuf> = paths.filter(|path| path.extension().is_some_and(|end| end == "log")).collect();
    logs.sort();
    let mut tails = Vec::new();
    for path in logs {
        let log = fs::read_to_string(&path).unwrap_or_default();
        let skipped = log.lines().count().saturating_sub(TAIL_LINES);
        tails.push(format!("the end of {}:\n", path.display()));
        tails.extend(log.lines().skip(skipped).map(|line| format!("    {line:.300}\n")));
    }
    tails.concat()
}
