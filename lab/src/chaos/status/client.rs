//! The independent client. It uses every star and gateway, and records its trouble beside the output of `star status --check`.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::Duration,
};

use star::{StarClient, Transport};
use star_cli::{connection, error::CliError, status::ClusterStatus};
use star_core::{Clock, Time, Version, config::Config};
use tokio::{
    process::Command,
    task::{JoinSet, spawn_blocking},
    time::{sleep, timeout},
};

use super::verdict::{Check, Observations, Symptom, Trouble, Verdict, Write};
use crate::chaos::{process_reader::ProcessReader, s3::Http, shared::keys};

/// Below 1 KiB, so that a full store cannot evict it.
pub(super) const VALUE: &[u8] = &[b'v'; 900];
/// Fills several packets.
pub(super) const MEDIUM_VALUE: &[u8] = &[b'v'; 4000];
/// Twenty of these in a second are 16 Mbit, which a thin link cannot carry.
pub(super) const LARGE_VALUE: &[u8] = &[b'v'; 100_000];
/// A request that takes longer has failed.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const WRITE_INTERVAL_MAX: Duration = Duration::from_millis(50);
const GATEWAY_INTERVAL: Duration = Duration::from_millis(250);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
const GATEWAYS_READY_WITHIN: Duration = Duration::from_secs(45);
const BUCKET: &str = "/probes";

pub(super) struct Client {
    pub(super) observations: RefCell<Observations>,
    /// What it writes to the stars now.
    pub(super) value: Cell<&'static [u8]>,
    writer: StarClient,
    /// One for each process. Each process is a replica of every star.
    readers: Vec<ProcessReader>,
    /// One for each star.
    keys: Vec<String>,
    http: Http,
}

impl Client {
    /// Connects to a healthy cluster, and waits for its gateways. Only addresses are taken from `cluster`.
    pub(super) async fn connect(cluster: &ClusterStatus, config: &Config, http: Http) -> Result<Self, CliError> {
        let addrs: Vec<String> = config.cluster.servers.iter().map(|server| server.addr.clone()).collect();
        let writer = StarClient::connect(&addrs, connection::options(config, REQUEST_TIMEOUT, Transport::Tcp)).await?;
        let mut readers = Vec::new();
        for server in &config.cluster.servers {
            readers.push(ProcessReader::new(&server.name, cluster, config).await?);
        }
        let keys = keys("probe", config.cluster.stars_of_new_cluster(), 1).concat();
        let client = Self { observations: RefCell::default(), value: Cell::new(VALUE), writer, readers, keys, http };
        let deadline = Clock.now() + GATEWAYS_READY_WITHIN;
        for gateway in 0..client.http.hosts.len() {
            let method = if gateway == 0 { "PUT" } else { "HEAD" };
            while let Err(why) = client.send(gateway, method, BUCKET.to_owned(), b"").await {
                if Clock.now() > deadline {
                    return Err(CliError::new(why));
                }
                sleep(GATEWAY_INTERVAL).await;
            }
        }
        Ok(client)
    }

    /// Starts the requests, and runs `status` again and again. Dropping the result ends both.
    pub(super) fn start(self: &Rc<Self>, status: Command) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        tasks.spawn_local(Rc::clone(self).use_stars());
        for gateway in 0..self.http.hosts.len() {
            tasks.spawn_local(Rc::clone(self).use_gateway(gateway));
        }
        tasks.spawn_local(Rc::clone(self).watch_status(status));
        tasks
    }

    pub(super) fn verdict(&self) -> Verdict {
        Verdict::of(&self.observations.borrow())
    }

    /// Follows write threads that listen on new ports after a restart.
    pub(super) async fn update_addrs(&self, cluster: &ClusterStatus, config: &Config) -> Result<(), CliError> {
        for reader in &self.readers {
            reader.update_addrs(cluster, config).await?;
        }
        Ok(())
    }

    /// Writes at each server in turn, without end. Otherwise only the leader would send large packets. A faulty server may fail these
    /// writes, so they are not judged.
    pub(super) async fn write_at_each_server(&self) {
        for server in self.readers.iter().cycle() {
            server.try_set("unjudged", MEDIUM_VALUE).await;
            sleep(WRITE_INTERVAL_MAX).await;
        }
    }

    /// Writes to each star at least once a second. A write waits for no other, because it would then begin only when a pause ends.
    async fn use_stars(self: Rc<Self>) {
        let interval = WRITE_INTERVAL_MAX.min(Duration::from_secs(1) / self.keys.len() as u32);
        let mut writes = JoinSet::new();
        for star in (0..self.keys.len()).cycle() {
            let due = Clock.now() + interval;
            sleep(interval).await;
            writes.spawn_local(Rc::clone(&self).write_and_count(star, due));
            while writes.try_join_next().is_some() {}
        }
    }

    async fn write_and_count(self: Rc<Self>, star: usize, due: Time) {
        let begin = Clock.now();
        let version = match self.writer.set(&self.keys[star], self.value.get()).await {
            Ok(version) => version,
            Err(error) => {
                return self.record(Symptom::FailedWrite, begin, format!("a write to shard {star}: {error}"));
            }
        };
        let write = Write { begin, end: Clock.now(), client_delay: begin.since(due) };
        self.observations.borrow_mut().writes.push(write);
        let mut reads = JoinSet::new();
        for server in 0..self.readers.len() {
            reads.spawn_local(Rc::clone(&self).has_copy(server, star, version));
        }
        let copies = reads.join_all().await.into_iter().filter(|has_copy| *has_copy).count();
        let replicas = self.readers.len();
        if copies < replicas {
            self.record(Symptom::MissingCopy, begin, format!("shard {star} has {copies} of {replicas} copies"));
        }
    }

    /// Returns whether a server itself serves this version of the star's key, or a later one.
    async fn has_copy(self: Rc<Self>, server: usize, star: usize, version: Version) -> bool {
        let found = timeout(REQUEST_TIMEOUT, self.readers[server].get(&self.keys[star])).await;
        let Ok(Some(Some(object))) = found else { return false };
        object.version >= version && [VALUE, MEDIUM_VALUE, LARGE_VALUE].into_iter().any(|value| object.value == value)
    }

    async fn use_gateway(self: Rc<Self>, gateway: usize) {
        for (method, body) in [("PUT", VALUE), ("GET", &[][..])].into_iter().cycle() {
            let begin = Clock.now();
            if let Err(why) = self.send(gateway, method, format!("{BUCKET}/{gateway}"), body).await {
                self.record(Symptom::FailedRequest, begin, why);
            }
            sleep(GATEWAY_INTERVAL).await;
        }
    }

    async fn send(
        &self,
        gateway: usize,
        method: &'static str,
        path: String,
        body: &'static [u8],
    ) -> Result<(), String> {
        let http = self.http.clone();
        let why = match spawn_blocking(move || http.send(gateway, method, &path, None, body)).await {
            Ok(Ok(response)) if response.status == 200 => return Ok(()),
            Ok(Ok(response)) => format!("status {}", response.status),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        Err(format!("a {method} at gateway {gateway}: {why}"))
    }

    async fn watch_status(self: Rc<Self>, mut command: Command) {
        loop {
            let begin = Clock.now();
            let output = timeout(CHECK_TIMEOUT, command.output()).await;
            let has_succeeded = matches!(&output, Ok(Ok(output)) if output.status.success());
            let first_line = match output {
                Ok(Ok(output)) => {
                    let text = if output.stdout.is_empty() { output.stderr } else { output.stdout };
                    String::from_utf8_lossy(&text).lines().next().unwrap_or_default().to_owned()
                }
                Ok(Err(error)) => format!("cannot run `star status`: {error}"),
                Err(_) => format!("`star status` did not end within {} s", CHECK_TIMEOUT.as_secs()),
            };
            self.observations.borrow_mut().checks.push(Check { begin, end: Clock.now(), has_succeeded, first_line });
            sleep((begin + CHECK_INTERVAL).since(Clock.now())).await;
        }
    }

    pub(super) fn record(&self, symptom: Symptom, begin: Time, text: String) {
        self.observations.borrow_mut().troubles.push(Trouble { symptom, begin, end: Clock.now(), text });
    }
}
