//! A small installation with a key index: `star s3 --single`, or servers with a gateway. Its operator pastes commands into a shell.

use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::LazyLock,
};

use bytes::Bytes;
use star::{BlockingClient, Options};
use star_core::{Key, config::Config, object::SYSTEM_PREFIX};
use star_test_support::{
    Cluster, LONG_LEASE, Place, Process, Run, Signal, free_addr, shell_command, star, time_limit, wait_until,
};

use crate::client::client_options;

pub(super) const KEYS: usize = 6_000;
/// A bucket whose record is in star 1, which the tests do not damage.
static BUCKET: LazyLock<String> = LazyLock::new(|| {
    let mut names = (0..100).map(|number| format!("files-{number}"));
    names.find(|name| Key::new(format!("{SYSTEM_PREFIX}{name}/#bucket")).star(2).0 == 1).unwrap()
});
const DATA: &str = "it's data";
const S3_KEY: [(&str, &str); 2] = [("STAR_S3_ACCESS_KEY", "operator"), ("STAR_S3_SECRET_KEY", "password")];
const SMALL_FILES: (&str, &str) = ("TEST_STAR_SEGMENT_BYTES", "131072");

pub(super) fn name(number: usize) -> String {
    format!("{}/key-{number:05}", *BUCKET)
}

pub(super) fn value(number: usize) -> String {
    format!("<{number}>").repeat(20)
}

/// Returns the commands in the first line of a status.
pub(super) fn next_commands(status: &str) -> Vec<String> {
    let quoted = status.lines().next().unwrap_or_default().split('`').skip(1).step_by(2);
    quoted.filter(|text| text.starts_with("star ")).map(str::to_owned).collect()
}

/// Returns a process's command as a shell in another directory runs it.
pub(super) fn pasted(command: &str) -> Command {
    let mut shell = shell_command(Path::new("/"), &format!("exec {command} --until-stdin-closes"));
    shell.stdin(Stdio::piped()).stdout(Stdio::null()).envs(S3_KEY);
    shell
}

pub(super) fn overwrite_block(table: &Path) {
    let file = fs::File::options().write(true).open(table).unwrap();
    file.write_all_at(b"damaged", file.metadata().unwrap().len() / 4).unwrap();
}

pub(super) struct Site {
    gateway: Option<Process>,
    /// With `--single`, that process is server a.
    pub(super) servers: Cluster,
    is_single: bool,
    endpoint: String,
    pub(super) place: Place,
}

impl Site {
    fn new(servers: u16, is_single: bool) -> Self {
        let place = Place::new(servers).with_cluster("stars = 2");
        place.edit_config("[store]\n", "[store]\nentries_max = 2000\n");
        Self { gateway: None, servers: Cluster::new(&place), is_single, endpoint: free_addr(), place }
    }

    pub(super) fn empty(is_single: bool) -> Self {
        Self::new(1, is_single)
    }

    pub(super) fn single() -> Self {
        Self::empty(true).filled()
    }

    pub(super) fn with_gateway() -> Self {
        Self::with_servers(1)
    }

    pub(super) fn with_servers(count: u16) -> Self {
        Self::new(count, false).filled()
    }

    /// Returns it running, once its indexes have keys that its log has no more.
    fn filled(mut self) -> Self {
        self.start();
        self.wait_for_gateway();
        self.wait_until_well();
        let client = self.client();
        let objects: Vec<_> = (0..KEYS).map(|number| (name(number), Bytes::from(value(number)))).collect();
        for batch in objects.chunks(100) {
            let batch: Vec<_> = batch.iter().map(|(key, value)| (key.as_str(), value.clone())).collect();
            client.set_many(&batch).unwrap();
        }
        wait_until("the first log file is freed", || !self.journal().join("log-1").exists());
        self
    }

    /// Writes until the indexes have all earlier writes.
    pub(super) fn shorten_log(&self) {
        let files = fs::read_dir(self.journal()).unwrap().map(|entry| entry.unwrap().file_name());
        let last = files.filter_map(|name| name.to_str()?.strip_prefix("log-")?.parse::<u32>().ok()).max().unwrap();
        let client = self.client();
        let keys: Vec<String> = (0..100).map(|number| format!("filler-{number}")).collect();
        let batch: Vec<_> = keys.iter().map(|key| (key.as_str(), Bytes::from(vec![1; 900]))).collect();
        wait_until("the log file is freed", || {
            client.set_many(&batch).unwrap();
            !self.journal().join(format!("log-{last}")).exists()
        });
    }

    fn gateway_command(&self, flags: &[&str]) -> Command {
        let args = ["s3", "--listen", &self.endpoint, "--bucket", &BUCKET, "--threads", "1", "--until-stdin-closes"];
        let mut command = star(self.place.path(), &args);
        command.args(flags).envs(S3_KEY).stdin(Stdio::piped()).stdout(Stdio::null());
        command
    }

    pub(super) fn start_gateway(&mut self) {
        self.gateway = Some(Process::spawn(self.gateway_command(&[]).stderr(self.place.open_log("gateway"))));
        self.wait_for_port();
    }

    fn wait_for_port(&self) {
        wait_until("the port is bound", || std::net::TcpStream::connect(&self.endpoint).is_ok());
    }

    pub(super) fn start(&mut self) {
        self.place.open_log("a").set_len(0).unwrap();
        if self.is_single {
            let lease = format!("--set=control.lease_ttl_ms={}", LONG_LEASE.as_millis());
            let stores = format!("--set=store.directory={}", self.place.stores().display());
            let sizes = ["--set=store.entries_max=2000", "--set=store.capacity_bytes=64MiB"];
            let mut command = self.gateway_command(&["--single", "--data", DATA, &lease, &stores]);
            self.servers.spawn("a", command.args(sizes).envs([SMALL_FILES]));
        } else {
            for name in &self.place.names {
                self.servers.start_with(name, |command| _ = command.envs([SMALL_FILES]));
            }
            self.start_gateway();
        }
    }

    pub(super) fn stop(&mut self) {
        self.gateway = None;
        self.servers.stop_all(Signal::TERM);
    }

    /// Stops server a, and starts it with a command from the advice.
    pub(super) fn follow(&mut self, command: &str, bug: &str) {
        if self.servers.process("a").has_exited() {
            self.servers.wait_for_exit("a");
        } else {
            self.servers.stop("a", Signal::TERM);
        }
        self.servers.spawn("a", pasted(command).env("STAR_PLANTED_BUG", bug));
        self.wait_until_well();
        self.wait_for_gateway();
    }

    /// Runs a client's command from the advice.
    pub(super) fn run(&self, command: &str) {
        Run::of(&shell_command(self.place.path(), command).output().unwrap()).expect(0);
    }

    fn config(&self) -> PathBuf {
        if self.is_single { self.place.path().join(DATA).join("config.toml") } else { self.place.config() }
    }

    fn star(&self, args: &[&str]) -> Run {
        let mut command = star(self.place.path(), args);
        Run::of(&command.arg("--config").arg(self.config()).output().unwrap())
    }

    pub(super) fn status(&self) -> String {
        self.star(&["status"]).stdout
    }

    pub(super) fn log(&self) -> String {
        self.place.log("a")
    }

    fn wait_until_well(&self) {
        wait_until("all is well", || self.status().starts_with("All is well"));
    }

    /// Waits until the first command in the status has a word, and returns that command.
    pub(super) fn wait_for_command(&self, word: &str) -> String {
        let mut command = None;
        wait_until(&format!("the status names a command with {word}"), || {
            command = next_commands(&self.status()).into_iter().next().filter(|command| command.contains(word));
            command.is_some()
        });
        command.unwrap()
    }

    /// Waits until the gateway has started. Each request before that must get an answer too.
    pub(super) fn wait_for_gateway(&self) {
        self.wait_for_port();
        wait_until("the gateway has started", || !self.probe("/readyz").1.contains("does not serve yet"));
    }

    pub(super) fn client(&self) -> BlockingClient {
        let config = Config::locate(Some(&self.config()), std::iter::empty(), &[]).unwrap().config;
        let mut options: Options = client_options();
        options.network.credentials = config.client_credentials();
        BlockingClient::connect(&[config.cluster.servers[0].addr.clone()], options).unwrap()
    }

    fn agent() -> ureq::Agent {
        let config = ureq::Agent::config_builder().http_status_as_error(false).proxy(None);
        config.timeout_global(Some(time_limit())).build().into()
    }

    /// Sends a GET without a signature, and returns the status and the body.
    pub(super) fn probe(&self, path: &str) -> (u16, String) {
        let mut response = Self::agent().get(format!("http://{}{path}", self.endpoint)).call().unwrap();
        (response.status().as_u16(), response.body_mut().read_to_string().unwrap())
    }

    fn signed(&self, method: &str, key: &str) -> String {
        star_s3::presign(method, &self.endpoint, &format!("/{key}"), S3_KEY[0].1, S3_KEY[1].1)
    }

    pub(super) fn s3_get(&self, key: &str) -> (u16, String) {
        self.probe(&self.signed("GET", key))
    }

    pub(super) fn s3_put(&self, key: &str, body: &[u8]) -> u16 {
        let url = format!("http://{}{}", self.endpoint, self.signed("PUT", key));
        Self::agent().put(url).send(body).unwrap().status().as_u16()
    }

    pub(super) fn journal(&self) -> PathBuf {
        let path = self.place.path();
        if self.is_single { path.join(DATA).join("journal/s3/a") } else { path.join(".star/journal/test/a") }
    }

    /// Returns the index of star 0.
    pub(super) fn index(&self) -> PathBuf {
        let files = fs::read_dir(self.journal()).unwrap().map(|entry| entry.unwrap());
        files.filter(|file| file.file_name().to_string_lossy().starts_with("index-0-")).last().unwrap().path()
    }

    pub(super) fn pause_compaction(&self) {
        fs::write(self.place.path().join("pause-index-compaction"), "").unwrap();
        wait_until("compaction has paused", || self.place.path().join("paused-index-compaction").exists());
    }

    /// Damages the largest table of star 0 that the stopped server uses.
    pub(super) fn damage_table(&self, damage: impl Fn(&Path)) {
        let mut tables: Vec<_> =
            fs::read_dir(self.index().join("tables")).unwrap().map(|it| it.unwrap().path()).collect();
        tables.sort_by_key(|table| table.metadata().unwrap().len());
        // A stop during a compaction or a checkpoint leaves tables that the manifest does not have.
        let is_used = |table: &PathBuf| {
            damage(table);
            self.star(&["store", "verify", self.journal().to_str().unwrap()]).code == Some(1)
        };
        assert!(tables.iter().rev().any(is_used));
    }

    /// Returns how many objects a salvage finds in the stopped server's journal.
    pub(super) fn salvaged_objects(&self) -> u64 {
        let salvage = self.star(&["store", "salvage", "--json", self.journal().to_str().unwrap(), "salvaged.bak"]);
        salvage.json()["objects"].as_u64().unwrap()
    }

    /// Reads all keys, and returns those without an object. The others must have their values.
    pub(super) fn missing_keys(&self) -> Vec<usize> {
        let names: Vec<String> = (0..KEYS).map(name).collect();
        let found = self.client().get_many(&names.iter().map(String::as_str).collect::<Vec<_>>()).unwrap();
        let is_missing = |number: &usize| {
            found[*number].as_ref().inspect(|object| assert_eq!(*object.value, *value(*number).as_bytes())).is_none()
        };
        (0..KEYS).filter(is_missing).collect()
    }

    /// Checks that the cluster has all that a salvage has found, that S3 works, and that the damaged journal is kept.
    pub(super) fn check_recovered(&self, salvaged: u64) {
        let objects = self.star(&["backup", "--json", "recovered.bak"]).expect(0).json()["objects"].as_u64().unwrap();
        assert!(objects >= salvaged, "{objects} of {salvaged} objects");
        assert!(self.missing_keys().len() < KEYS / 2);
        wait_until("S3 accepts writes", || self.s3_put(&name(KEYS), b"value") == 200);
        assert!(self.journal().with_extension("damaged-1").exists());
    }
}
