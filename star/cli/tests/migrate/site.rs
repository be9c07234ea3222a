//! Unpacks a data set into a temporary directory, and runs the program on it.

use std::{
    fmt,
    fs::{self, File},
    net::TcpStream,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use star::{BlockingClient, Options, Transport};
use star_test_support::{Cluster, LONG_LEASE, Place, Signal, free_addr, star, time_limit, wait_until};

use super::{
    expected::{Expected, Gateway, INTERRUPTED_KEY},
    steps::Step,
};

pub(super) const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/releases");

/// The directory in which the releases have written the data.
const WRITTEN_IN: &str = "/srv/star-test-data";

/// The directory of the mapped stores.
pub(super) const STORES: &str = "memory/stores";

/// The offset of the boot id in a mapped store of format 3.
const BOOT_ID_AT: u64 = 17 * 8;

/// The name of the gateway's process.
const GATEWAY: &str = "s3";

/// One state of one archive.
#[derive(Clone, Copy, Debug)]
pub(super) struct DataSet {
    release: &'static str,
    name: &'static str,
    /// A directory of the archive, or `rebooted`: that is `killed` without the mapped stores.
    state: &'static str,
}

impl DataSet {
    pub(super) const fn new(release: &'static str, name: &'static str, state: &'static str) -> Self {
        Self { release, name, state }
    }

    fn extract(self, directory: &Path) -> Expected {
        let is_rebooted = self.state == "rebooted";
        let mut tar = Command::new("tar");
        tar.args(["--extract", "--no-same-owner", "--strip-components=1", "--file"]);
        tar.arg(format!("{RELEASES}/{}/{}.tar.xz", self.release, self.name));
        tar.args(is_rebooted.then(|| format!("--exclude={STORES}")));
        tar.arg(if is_rebooted { "killed" } else { self.state });
        assert!(tar.current_dir(directory).status().unwrap().success(), "cannot unpack {self}");
        for store in files_below(&directory.join(STORES)) {
            move_to_this_boot(&store);
        }
        serde_json::from_slice(&fs::read(directory.join("expected.json")).unwrap()).unwrap()
    }
}

impl fmt::Display for DataSet {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}/{}", self.release, self.name, self.state)
    }
}

/// Gives a store this machine's boot id. A store in memory is always of the current boot, and servers distrust any other.
fn move_to_this_boot(store: &Path) {
    let file = File::options().read(true).write(true).open(store).unwrap();
    let mut start = [0; 16];
    if file.read_exact_at(&mut start, 0).is_ok() && start.starts_with(b"STARSTOR") {
        assert_eq!(start[8], 3, "find the boot id in this format of {}", store.display());
        let text = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
        let id = u128::from_str_radix(&text.trim().replace('-', ""), 16).unwrap();
        file.write_all_at(&[(id >> 64) as u64, id as u64].map(u64::to_le_bytes).concat(), BOOT_ID_AT).unwrap();
    }
}

/// Returns the files below a directory, which need not exist.
pub(super) fn files_below(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

/// The processes on a data set. They have other addresses and directories than the release had.
pub(super) struct Site {
    pub(super) cluster: Cluster,
    data: DataSet,
    expected: Expected,
    gateway_addr: String,
    is_changed: bool,
}

impl Site {
    pub(super) fn unpack(data: DataSet) -> Self {
        let mut place = Place::empty();
        let expected = data.extract(place.path());
        place.names = expected.servers.keys().cloned().collect();
        place.addrs = place.names.iter().map(|_| free_addr()).collect();
        let site = Self { cluster: Cluster::new(&place), data, expected, gateway_addr: free_addr(), is_changed: false };
        site.adapt_config();
        site
    }

    /// Replaces all files by those of the archive. No process may run.
    pub(super) fn reset(&mut self) {
        for path in fs::read_dir(self.cluster.path()).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }.unwrap();
        }
        self.expected = self.data.extract(self.cluster.path());
        self.is_changed = false;
        self.adapt_config();
    }

    fn adapt_config(&self) {
        if !self.is_single() {
            self.cluster.edit_config(WRITTEN_IN, self.cluster.path().to_str().unwrap());
            for (old, new) in self.expected.servers.values().zip(&self.cluster.addrs) {
                self.cluster.edit_config(old, new);
            }
        }
    }

    fn is_single(&self) -> bool {
        self.expected.gateway == Some(Gateway::Single)
    }

    /// Returns the names of the processes that have data: the servers, or `star s3 --single`.
    pub(super) fn owners(&self) -> Vec<String> {
        if self.is_single() { vec![GATEWAY.to_owned()] } else { self.cluster.names.clone() }
    }

    /// Returns the command that runs a server or the gateway.
    pub(super) fn command(&self, name: &str) -> Command {
        let directory = self.cluster.path();
        let mut command = if name == GATEWAY {
            let mut command = star(directory, &["s3", "--json", "--listen", &self.gateway_addr]);
            command.env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY");
            command.stdout(File::create(self.gateway_output()).unwrap());
            command
        } else {
            let mut command = star(directory, &["serve", "--name", name]);
            command.stdout(Stdio::null());
            command
        };
        if self.is_single() {
            command.args(["--single", "--data", "data", "--set=store.capacity_bytes=128 MiB"]);
            command.env("STAR_STORE__DIRECTORY", directory.join(STORES));
        }
        command.env("STAR_ADMIN__LISTEN", "off").env("STAR_CONTROL__LEASE_TTL_MS", LONG_LEASE.as_millis().to_string());
        command
    }

    fn gateway_output(&self) -> PathBuf {
        self.cluster.path().join("s3-output.log")
    }

    fn is_gateway_ready(&self) -> bool {
        fs::read(self.gateway_output()).is_ok_and(|output| output.ends_with(b"\n"))
    }

    pub(super) fn spawn(&mut self, name: &str) {
        let command = self.command(name);
        self.cluster.spawn(name, command);
    }

    /// Starts all processes, and waits until they serve. The first start on a backup restores it.
    pub(super) fn start(&mut self) {
        let owners = self.owners();
        owners.iter().for_each(|name| self.spawn(name));
        wait_until("the servers serve", || {
            owners.iter().for_each(|name| assert!(!self.cluster.process(name).has_exited(), "{name} has exited"));
            self.is_serving()
        });
        let restore = std::mem::take(&mut self.expected.restore);
        if !restore.is_empty() {
            self.run(&restore);
            self.expected.adopt_restored(&self.client());
        }
        if self.expected.gateway == Some(Gateway::Cluster) {
            self.spawn(GATEWAY);
            wait_until("the gateway is ready", || self.is_gateway_ready());
        }
    }

    /// Returns whether all servers are up and every star is served. It does not wait for that.
    pub(super) fn is_serving(&self) -> bool {
        if self.is_single() {
            return self.is_gateway_ready();
        }
        if self.cluster.addrs.len() > 1 || !self.expected.restore.is_empty() {
            let is_up = |server: &serde_json::Value| server["state"] == "up";
            let status = self.cluster.status();
            return status["servers"].as_array().is_some_and(|all| !all.is_empty() && all.iter().all(is_up));
        }
        self.impatient_client().is_some_and(|client| client.list("", None, 1).is_ok())
    }

    /// Tries once to write [`INTERRUPTED_KEY`], and returns whether the write was acknowledged.
    pub(super) fn try_write(&self) -> bool {
        self.is_single() || self.impatient_client().is_some_and(|client| client.set(INTERRUPTED_KEY, "x").is_ok())
    }

    /// Panics unless the write of [`Self::try_write`] is there.
    pub(super) fn verify_write(&self) {
        assert!(self.is_single() || self.client().contains(INTERRUPTED_KEY).unwrap(), "an acknowledged write is lost");
    }

    fn options(&self, give_up_after: Duration) -> Options {
        let options = Options { give_up_after, ..Options::default() };
        let key_file = self.cluster.path().join("admin.key");
        if key_file.exists() { options.with_key_file(key_file) } else { options }
    }

    fn client(&self) -> BlockingClient {
        BlockingClient::connect(&self.cluster.addrs, self.options(time_limit())).unwrap()
    }

    fn impatient_client(&self) -> Option<BlockingClient> {
        TcpStream::connect(&self.cluster.addrs[0]).ok()?;
        let options = Options { transport: Transport::Tcp, ..self.options(Duration::from_secs(1)) };
        BlockingClient::connect(&self.cluster.addrs, options).ok()
    }

    fn run(&self, steps: &[Step]) {
        steps.iter().for_each(|step| step.run(&self.cluster, &self.gateway_addr));
    }

    /// Checks the objects through shared memory, and runs the checks of `expected.json`.
    pub(super) fn verify_once(&self) {
        if !self.is_single() {
            self.expected.verify(&self.client());
        }
        self.run(if self.is_changed { &self.expected.checks_after } else { &self.expected.checks_before });
    }

    /// Like [`Self::verify_once`], and checks each server's own copy over TCP.
    pub(super) fn verify(&self) {
        self.verify_once();
        for (name, addr) in self.cluster.names.iter().zip(&self.cluster.addrs) {
            if self.expected.complete.contains(name) {
                let options = Options { transport: Transport::Tcp, only_given: true, ..self.options(time_limit()) };
                self.expected.verify(&BlockingClient::connect(std::slice::from_ref(addr), options).unwrap());
            }
        }
    }

    pub(super) fn change(&mut self) {
        if !self.is_single() {
            self.expected.change(&self.client());
        }
        self.run(&self.expected.changes);
        self.is_changed = true;
    }

    /// Checks that a cluster of three has all objects and accepts writes without its first server.
    pub(super) fn fail_over(&mut self) {
        if self.cluster.names.len() == 3 {
            self.cluster.kill("a");
            let client = self.client();
            self.expected.change(&client);
            self.expected.verify(&client);
        }
    }

    /// Ends the gateway, and then all servers at once.
    pub(super) fn stop(&mut self, signal: Signal) {
        if self.cluster.is_started(GATEWAY) {
            self.cluster.stop(GATEWAY, signal);
        }
        self.cluster.stop_all(signal);
    }
}
