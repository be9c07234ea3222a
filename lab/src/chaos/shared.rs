//! What all clients of a run share: the ways to the processes, the keys, the record, the source of chance.

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use star::{Options, StarClient, Transport};
use star_cli::{connection, error::CliError, status::ClusterStatus};
use star_core::{Clock, Key, Time, Version, config::Config, message::ResponseBody, network::ClientOptions};
use star_history::{Change, Done, Op, random::Random};
use star_objstore::Answer;

use super::{process_reader::ProcessReader, record::Record};

/// Objects of each star that are changed all the time.
const HOT_KEYS: usize = 32;
/// Objects of each star that are written once, before the first fault: their reads always meet a clean key.
const STILL_KEYS: usize = 2;
/// A writer goes to another server, with the same request id, if one says nothing for so long.
const WRITER_PATIENCE: Duration = Duration::from_millis(250);
/// After this the outcome of a write is unknown. Longer than any fault, so that few are.
const WRITER_GIVES_UP: Duration = Duration::from_secs(20);
/// So many wrong reads of unchanged objects are described. The others are only counted.
const DESCRIBED_MAX: u64 = 10;
/// The prefix of the keys that change all the time.
pub(super) const HOT_PREFIX: &str = "hot";
/// The prefix of the keys that are written once.
pub(super) const STILL_PREFIX: &str = "still";

/// See the module.
pub(super) struct Shared {
    /// One for each process.
    pub(super) servers: Vec<ProcessReader>,
    /// The servers' configuration, with the clients' key file if they need one.
    pub(super) config: Config,
    /// All servers; each write goes to any of them.
    writer: StarClient,
    pub(super) stars: u16,
    /// Keys by star.
    pub(super) hot: Vec<Vec<String>>,
    pub(super) still: Vec<String>,
    /// How many values of a hundred are large.
    pub(super) large_percent: usize,
    pub(super) record: RefCell<Record>,
    /// The latest version known of each hot key, for conditions.
    versions: RefCell<star_core::collections::Map<String, Version>>,
    clock: Clock,
    begin: Time,
    random: RefCell<Random>,
    writes: Cell<u64>,
    pub(super) is_over: Cell<bool>,
}

impl Shared {
    pub(super) async fn new(
        cluster: &ClusterStatus,
        config: &Config,
        large_percent: usize,
        time_scale: u32,
        seed: u64,
    ) -> Result<Self, CliError> {
        let stars = config.cluster.stars_of_new_cluster();
        let addrs: Vec<String> = config.cluster.servers.iter().map(|server| server.addr.clone()).collect();
        let network = ClientOptions { request_timeout: WRITER_PATIENCE * time_scale, ..config.client_options() };
        let options = Options { network, ..connection::options(config, WRITER_GIVES_UP * time_scale, Transport::Tcp) };
        let writer = StarClient::connect(&addrs, options).await?;
        let mut servers = Vec::new();
        for server in &config.cluster.servers {
            servers.push(ProcessReader::new(&server.name, cluster, config).await?);
        }
        let clock = Clock;
        let begin = clock.now();
        Ok(Self {
            record: RefCell::new(Record::new(usize::from(stars), servers.len())),
            servers,
            config: config.clone(),
            writer,
            stars,
            hot: keys(HOT_PREFIX, stars, HOT_KEYS),
            still: keys(STILL_PREFIX, stars, STILL_KEYS).concat(),
            large_percent,
            versions: RefCell::default(),
            clock,
            begin,
            random: RefCell::new(Random::new(seed)),
            writes: Cell::new(1),
            is_over: Cell::new(false),
        })
    }

    /// Time since the run began.
    pub(super) fn now(&self) -> Time {
        Time(self.clock.now().since(self.begin).as_nanos() as u64)
    }

    /// Goes on with the servers where they are now.
    pub(super) async fn follow(&self, cluster: &ClusterStatus) -> Result<(), CliError> {
        for server in &self.servers {
            server.update_addrs(cluster, &self.config).await?;
        }
        Ok(())
    }

    /// A number below `bound`.
    pub(super) fn below(&self, bound: usize) -> usize {
        self.random.borrow_mut().below(bound as u64) as usize
    }

    /// A number that no call returned before.
    pub(super) fn next_number(&self) -> u64 {
        self.writes.replace(self.writes.get() + 1)
    }

    /// The latest version known of a key; 0 where none is.
    pub(super) fn version(&self, key: &str) -> Version {
        self.versions.borrow().get(key).copied().unwrap_or(Version(0))
    }

    /// A write through any server; tried again with the same request id until the outcome is known, or the time is up.
    pub(super) async fn write(&self, client: u32, key: &str, change: Change) {
        let (request, op, if_version) = change.request(key);
        let value = request.value.clone();
        let call = self.now();
        let answer = self.writer.call(request).await.map(|answer| answer.body);
        let ret = self.now();
        let (version, is_known, ok) = match &answer {
            Ok(ResponseBody::Written { version }) => (Some(*version), true, true),
            Ok(ResponseBody::Conflict { version }) => (Some(*version), true, false),
            Ok(ResponseBody::NotFound) => (None, true, true),
            Ok(_) | Err(_) => (None, false, false),
        };
        if is_known {
            let known = if op == Op::Delete { Version(0) } else { version.unwrap_or_default() };
            self.versions.borrow_mut().insert(key.to_owned(), known);
            self.record.borrow_mut().gaps.wrote(usize::from(Key::new(key).star(self.stars).0), ret);
        }
        self.record.borrow_mut().add(&Done {
            client,
            op,
            key,
            value: (op != Op::Delete).then_some(value.as_ref()),
            version,
            if_version,
            call,
            ret: is_known.then_some(ret),
            ok,
        });
        if let Ok(body @ (ResponseBody::Value { .. } | ResponseBody::Keys { .. } | ResponseBody::Many(_))) = answer {
            self.surprise(format!("a write of {key:?} got an unexpected response: {body:?}"));
        }
    }

    /// A read through this server, over TCP; false if it was not answered.
    pub(super) async fn read(&self, client: u32, server: usize, key: &str) -> bool {
        let call = self.now();
        let Some(found) = self.servers[server].get(key).await else { return false };
        self.record.borrow_mut().counts.reads += 1;
        let found = found.as_ref().map(|object| (object.value.as_ref(), object.version));
        self.saw(client, key, call, found);
        true
    }

    /// A read from the mapped store of this server; false if that could not answer.
    pub(super) fn read_mapped(&self, client: u32, server: usize, key: &str, buffer: &mut Vec<u8>) -> bool {
        let call = self.now();
        let found = match self.servers[server].get_mapped(key, buffer) {
            Answer::Found { version, .. } => Some((buffer.as_slice(), version)),
            Answer::NotFound => None,
            Answer::Ask(_) => return false,
        };
        self.record.borrow_mut().counts.mapped_reads += 1;
        self.saw(client, key, call, found);
        true
    }

    fn saw(&self, client: u32, key: &str, call: Time, found: Option<(&[u8], Version)>) {
        let ret = Some(self.now());
        let (value, version) = found.unzip();
        self.versions.borrow_mut().insert(key.to_owned(), version.unwrap_or_default());
        let done = Done { client, op: Op::Read, key, value, version, if_version: None, call, ret, ok: true };
        self.record.borrow_mut().add(&done);
    }

    /// Writes an object that nobody changes any more; it holds its own key.
    pub(super) async fn write_still(&self, key: &str) -> Result<(), CliError> {
        self.writer.set(key, key.to_owned()).await?;
        Ok(())
    }

    /// Reads an object that nobody changes, over TCP and from the mapped store, and compares it.
    pub(super) async fn probe(&self, server: usize, key: &str, buffer: &mut Vec<u8>) {
        let reader = &self.servers[server];
        match reader.get_mapped(key, buffer) {
            Answer::Found { version, .. } => drop(self.compare(server, key, Some((buffer.as_slice(), version)))),
            Answer::NotFound => drop(self.compare(server, key, None)),
            Answer::Ask(_) => {}
        }
        if let Some(found) = reader.probe(key).await {
            let now = self.now();
            self.record.borrow_mut().gaps.read(server, now);
            self.compare(server, key, found.as_ref().map(|object| (object.value.as_ref(), object.version)));
        }
    }

    /// Reads an object that nobody changes with patience. Says whether it is as it was written; `None` without an answer.
    pub(super) async fn read_still(&self, server: usize, key: &str) -> Option<bool> {
        let found = self.servers[server].get(key).await?;
        Some(self.compare(server, key, found.as_ref().map(|object| (object.value.as_ref(), object.version))))
    }

    fn compare(&self, server: usize, key: &str, found: Option<(&[u8], Version)>) -> bool {
        let is_right = found == Some((key.as_bytes(), Version(1)));
        let mut record = self.record.borrow_mut();
        record.counts.compared += 1;
        record.counts.wrong += u64::from(!is_right);
        let is_described = !is_right && record.counts.wrong <= DESCRIBED_MAX;
        drop(record);
        if is_described {
            let found = found.map(|(value, version)| (String::from_utf8_lossy(value).into_owned(), version));
            let (name, now) = (self.servers[server].name(), self.now());
            self.surprise(format!("at {now}, server {name} returned {found:?} for the constant object {key:?}"));
        }
        is_right
    }

    /// Closes all mapped stores: a machine that loses power has no processes that read there.
    pub(super) fn forget_mapped_stores(&self) {
        self.servers.iter().for_each(ProcessReader::close_stores);
    }

    /// Notes what must not happen.
    pub(super) fn surprise(&self, text: String) {
        self.record.borrow_mut().surprises.push(text);
    }
}

/// So many keys of each star.
pub(super) fn keys(prefix: &str, stars: u16, count: usize) -> Vec<Vec<String>> {
    let mut keys = vec![Vec::new(); usize::from(stars)];
    let mut number = 0_u64;
    while keys.iter().any(|of_star| of_star.len() < count) {
        let key = format!("{prefix}/{number}");
        let of_star: &mut Vec<String> = &mut keys[usize::from(Key::new(key.as_str()).star(stars).0)];
        if of_star.len() < count {
            of_star.push(key);
        }
        number += 1;
    }
    keys
}
