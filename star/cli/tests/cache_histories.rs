//! Tests that reads through a shared cache are linearizable under overwrites, deletes, evictions, killed readers and a failover.
//!
//! The history has a digest of each value, so the checkers also find a wrong or missing byte.

use std::{
    collections::BTreeSet,
    env,
    ffi::OsString,
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    process::Stdio,
};

use star::{
    BlockingClient, Cache, CasOutcome, ClientError, Condition, ErrorCode, Options, Transport, Version, WriteOptions,
};
use star_core::Clock;
use star_history::{
    Done, History, Op,
    linearizable::{Verdict, versions, wgl},
};
use star_test_support::{Cluster, Place, Process, Signal, child_process, pause, wait_until};

use crate::client::{client_options, connect};

const KEYS: usize = 8;
const READERS: usize = 3;
const CHUNK_BYTES: usize = 128 << 10;
/// Even keys have objects without chunks, and odd keys have objects with four.
const OBJECT_KIB: [usize; 2] = [100, 500];
/// Space for one large object per reader, but not for all keys.
const CACHE_BYTES: u64 = 1600 << 10;
/// The calls with which a reader reads each key.
const CALLS: [Call; 4] = [Call::GetRef, Call::Get, Call::Reader, Call::GetRef];

/// Files that grow by one byte for each read that found its entry, and for each that had to fetch an evicted entry again.
const HITS: &str = "hits";
const REFETCHES: &str = "refetches";

#[derive(Clone, Copy)]
enum Call {
    GetRef,
    Get,
    Reader,
}

fn key(number: usize) -> String {
    format!("key-{}", number % KEYS)
}

fn cache(directory: &Path) -> Cache {
    Cache::in_directory(directory.join("cache")).with_bytes_max(CACHE_BYTES)
}

fn history_file(directory: &Path, client: u32) -> PathBuf {
    directory.join(format!("reads-{client}.jsonl"))
}

fn append(path: &Path, bytes: &[u8]) {
    File::options().create(true).append(true).open(path).and_then(|mut file| file.write_all(bytes)).expect("a file");
}

/// Returns the name of the file that this process maps at the address of `bytes`.
fn mapped_file(bytes: &[u8]) -> Option<OsString> {
    let maps = fs::read_to_string("/proc/self/maps").expect("the mappings");
    let address = |text: &str| usize::from_str_radix(text, 16).expect("an address");
    maps.lines().find_map(|line| {
        let (start, end) = line.split(' ').next()?.split_once('-')?;
        let path = line.split_whitespace().nth(5).filter(|path| path.starts_with('/'))?;
        let name = Path::new(path).file_name()?;
        (address(start)..address(end)).contains(&bytes.as_ptr().addr()).then(|| name.to_owned())
    })
}

/// The state of a reader process.
struct Reader {
    client: BlockingClient,
    directory: PathBuf,
    /// The entries that it has mapped so far.
    seen: BTreeSet<OsString>,
}

impl Reader {
    fn entries(&self) -> BTreeSet<OsString> {
        let objects = self.directory.join(format!("cache/user-{}/objects", rustix::process::geteuid().as_raw()));
        fs::read_dir(objects).into_iter().flatten().flatten().map(|entry| entry.file_name()).collect()
    }

    fn read(&mut self, key: &str, call: Call) -> Result<Option<(Version, Vec<u8>)>, ClientError> {
        match call {
            Call::Get => Ok(self.client.get(key)?.map(|object| (object.version, object.value.to_vec()))),
            Call::Reader => {
                let Some(reader) = self.client.reader(key, ..)? else { return Ok(None) };
                let version = reader.info().version;
                Ok(Some((version, reader.read_all()?.to_vec())))
            }
            Call::GetRef => {
                let before = self.entries();
                let Some(object) = self.client.get_ref(key)? else { return Ok(None) };
                if let Some(name) = mapped_file(&object) {
                    if before.contains(&name) {
                        append(&self.directory.join(HITS), b".");
                    } else if self.seen.contains(&name) {
                        append(&self.directory.join(REFETCHES), b".");
                    }
                    self.seen.insert(name);
                }
                Ok(Some((object.version(), object.to_vec())))
            }
        }
    }
}

#[test]
#[ignore = "child process"]
fn reads_until_it_is_killed() {
    let variable = |name: &str| env::var(name).expect(name);
    let directory = PathBuf::from(variable("STAR_TEST_PLACE"));
    let client: u32 = variable("STAR_TEST_CLIENT").parse().expect("a number");
    let addrs: Vec<String> = variable("STAR_TEST_ADDRS").split(',').map(str::to_owned).collect();
    let options = Options { transport: Transport::Tcp, cache: Some(cache(&directory)), ..client_options() };
    let file = history_file(&directory, client);
    let connected = BlockingClient::connect(&addrs, options).expect("a server answers");
    let mut reader = Reader { client: connected, directory, seen: BTreeSet::new() };
    for number in client as usize..usize::MAX {
        let key = key(number);
        for kind in CALLS {
            let call = Clock.now();
            let found = match reader.read(&key, kind) {
                Err(ClientError::Refused(failure)) if failure.code == ErrorCode::Replaced => continue,
                result => result.expect("a read"),
            };
            let ret = Some(Clock.now());
            let version = found.as_ref().map(|(version, _)| *version);
            let value = found.as_ref().map(|(_, value)| value.as_slice());
            let mut read = History::new();
            read.add(&Done { client, op: Op::Read, key: &key, value, version, if_version: None, call, ret, ok: true });
            let mut line = Vec::new();
            read.write(&mut line).expect("JSON");
            append(&file, &line);
        }
        if number.is_multiple_of(KEYS) {
            pause();
        }
    }
}

/// Returns whether a process has the exclusive lock of a download.
fn is_downloading(pid: u32) -> bool {
    fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten().any(|entry| {
        let info = format!("/proc/{pid}/fdinfo/{}", entry.file_name().display());
        fs::read_link(entry.path()).is_ok_and(|path| path.parent().is_some_and(|parent| parent.ends_with("downloads")))
            && fs::read_to_string(info).is_ok_and(|info| info.contains("WRITE"))
    })
}

/// One writer, and reader processes that share a cache.
struct Workload {
    place: Place,
    bug: &'static str,
    writer: BlockingClient,
    history: History,
    changes: usize,
    /// The running readers, each with its number in the history. The writer has the number 0.
    readers: Vec<(u32, Process)>,
    started_readers: u32,
}

impl Workload {
    fn start(bug: &'static str) -> (Cluster, Self) {
        let place = Place::new(3).with(&format!("[limits]\nvalue_bytes_max = {CHUNK_BYTES}"));
        let servers = Cluster::serve(&place);
        let writer = connect(&place);
        let mut workload =
            Self { place, bug, writer, history: History::new(), changes: 0, readers: Vec::new(), started_readers: 0 };
        workload.write_all_keys();
        (0..READERS).for_each(|_| workload.start_reader());
        workload.wait_until_all_keys_are_read();
        (servers, workload)
    }

    fn start_reader(&mut self) {
        self.started_readers += 1;
        let mut command = child_process("cache_histories::reads_until_it_is_killed");
        command.env("STAR_TEST_PLACE", self.place.path()).env("STAR_TEST_ADDRS", self.place.addrs.join(","));
        command.env("STAR_TEST_CLIENT", self.started_readers.to_string()).env("STAR_PLANTED_BUG", self.bug);
        command.stdout(Stdio::null()).stderr(self.place.open_log("readers"));
        self.readers.push((self.started_readers, Process::spawn(command)));
    }

    fn assert_that_readers_run(&mut self) {
        assert!(self.readers.iter_mut().all(|(_, process)| !process.has_exited()), "a reader has failed");
    }

    /// Writes bytes that differ from those of every other write and offset, or deletes the object.
    fn change(&mut self, number: usize, op: Op) {
        self.changes += 1;
        let key = key(number);
        let kibibyte = |index: usize| format!("{:08}{index:08}", self.changes).repeat(64);
        let value: Option<String> = (op == Op::Write).then(|| (0..OBJECT_KIB[number % 2]).map(kibibyte).collect());
        let call = Clock.now();
        let outcome = match &value {
            Some(value) => self.writer.put(&key, value.clone(), WriteOptions::default(), Condition::Always).map(Some),
            None => self.writer.delete(&key, Condition::Always),
        };
        let ret = Some(Clock.now());
        let version = match outcome.expect("the cluster accepts it") {
            Some(CasOutcome::Written(version)) => Some(version),
            Some(CasOutcome::Conflict(_)) => panic!("a conflict without a condition"),
            None => None,
        };
        let value = value.as_deref().map(str::as_bytes);
        self.history.add(&Done { client: 0, op, key: &key, value, version, if_version: None, call, ret, ok: true });
    }

    fn write_all_keys(&mut self) {
        (0..KEYS).for_each(|number| self.change(number, Op::Write));
    }

    /// Changes one key after another until `condition` holds. Every fifth change is a delete.
    fn change_until(&mut self, what: &str, mut condition: impl FnMut(&mut Self) -> bool) {
        wait_until(what, || {
            self.assert_that_readers_run();
            self.change(self.changes, if self.changes.is_multiple_of(5) { Op::Delete } else { Op::Write });
            condition(self)
        });
    }

    /// Returns the complete lines of a reader's history. A kill may have cut the last one.
    fn reads(&self, client: u32) -> String {
        let mut text = fs::read_to_string(history_file(self.place.path(), client)).unwrap_or_default();
        text.truncate(text.rfind('\n').map_or(0, |end| end + 1));
        text
    }

    fn read_counts(&self) -> Vec<usize> {
        self.readers.iter().map(|(client, _)| self.reads(*client).lines().count()).collect()
    }

    fn wait_until_all_keys_are_read(&mut self) {
        let before = self.read_counts();
        wait_until("each reader reads all keys", || {
            self.assert_that_readers_run();
            self.read_counts().iter().zip(&before).all(|(now, before)| now - before > KEYS * CALLS.len())
        });
    }

    /// Kills and replaces a reader that is downloading. Returns whether there was one.
    fn kill_downloader(&mut self) -> bool {
        let found = self.readers.iter().position(|(_, process)| {
            // A stopped reader cannot finish its download between the check and the kill.
            process.signal(Signal::STOP);
            let is_found = is_downloading(process.id());
            process.signal(if is_found { Signal::KILL } else { Signal::CONT });
            is_found
        });
        let Some(index) = found else { return false };
        self.readers.remove(index).1.kill();
        self.start_reader();
        true
    }

    /// Changes objects until readers were killed in downloads, found entries, and fetched evicted ones again.
    fn run_faults(&mut self) {
        let events = |workload: &Self| {
            [HITS, REFETCHES].map(|name| fs::metadata(workload.place.path().join(name)).map_or(0, |file| file.len()))
        };
        let [hits_before, refetches_before] = events(self);
        for _ in 0..4 {
            self.change_until("a reader is killed in a download", Self::kill_downloader);
        }
        let end = self.changes + 2 * KEYS;
        self.change_until("reads hit and miss the cache", |workload| {
            let [hits, refetches] = events(workload);
            workload.changes >= end && hits >= hits_before + 50 && refetches >= refetches_before + 10
        });
    }

    /// Ends the readers, and returns the verdicts of both checkers.
    fn check(mut self) -> [Verdict; 2] {
        self.assert_that_readers_run();
        self.readers.clear();
        let usage = cache(self.place.path()).usage().expect("a readable cache");
        assert!(usage.bytes <= CACHE_BYTES && usage.files_in_use == 0, "{usage:?}");
        let mut lines = Vec::new();
        self.history.write(&mut lines).expect("JSON");
        lines.extend((1..=self.started_readers).flat_map(|client| self.reads(client).into_bytes()));
        let history = History::read(lines.as_slice()).expect("a history");
        [versions::check(&history), wgl::check(&history, wgl::STATES_MAX)]
    }
}

#[test]
fn cached_reads_are_linearizable_through_faults() {
    let (mut servers, mut workload) = Workload::start("");
    workload.run_faults();
    servers.kill("a");
    // These writes wait for views without that server.
    workload.write_all_keys();
    workload.run_faults();
    (0..KEYS).for_each(|number| workload.change(number, Op::Delete));
    workload.wait_until_all_keys_are_read();
    workload.write_all_keys();
    workload.wait_until_all_keys_are_read();
    assert_eq!(workload.check(), [Verdict::Linearizable, Verdict::Linearizable]);
}

#[test]
fn both_checkers_catch_a_cache_that_skips_the_server() {
    let (_servers, mut workload) = Workload::start("cache-skips-server");
    workload.write_all_keys();
    workload.wait_until_all_keys_are_read();
    let verdicts = workload.check();
    assert!(verdicts.iter().all(Verdict::is_violation), "{verdicts:?}");
}
