//! Test fixture of the damage matrix: builds the files of a stopped cluster, with snapshots, several log files and values evicted to disk.
//! Each test case starts from a copy of them, and knows the latest value of each key.

use std::{collections::BTreeMap, fs, path::Path, path::PathBuf, process::Command, slice, time::Instant};

use serde_json::{Value, json};
use star_core::{Key, store::REFERENCED_BYTES_MIN};
use star_test_support::{Place, Signal, pause, wait_until};

use crate::damage_matrix::{
    cell::{Cell, When},
    cluster::{CellCluster, LARGE_SEGMENT_BYTES, STARS, TIMEOUT, directory, place_for},
    damage::numbered_files,
};

/// The last write of a key. Writes are numbered in the order of their acknowledgments.
#[derive(Clone, Debug)]
pub(crate) struct Latest {
    pub(crate) write: u32,
    /// `None` after a delete.
    pub(crate) value: Option<String>,
}

pub(crate) struct Template {
    pub(crate) place: Place,
    pub(crate) objects: BTreeMap<String, Latest>,
    /// The key of each write.
    pub(crate) writes: Vec<String>,
    /// The servers of each star.
    pub(crate) replicas: Vec<Vec<usize>>,
}

pub(crate) fn star_of(key: &str) -> usize {
    Key::new(key).star(STARS).0.into()
}

/// Builds a value that starts with the number of its write, so that it can be found in any file without knowing the format.
fn value(write: usize, bytes: usize) -> String {
    format!("<#{write:06}#>{}", ".".repeat(bytes))
}

/// Finds the writes whose values are in `bytes`, each with its offset.
pub(crate) fn writes_in(bytes: &[u8]) -> Vec<(usize, u32)> {
    let parse =
        |at: usize| Some((at, str::from_utf8(bytes.get(at + 2..at + 10)?.strip_suffix(b"#>")?).ok()?.parse().ok()?));
    memchr::memmem::find_iter(bytes, b"<#").filter_map(parse).collect()
}

pub(crate) fn copy_tree(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    assert!(Command::new("cp").arg("-a").args([from, to]).status().expect("cp runs").success());
}

impl Template {
    /// Builds the files again if a snapshot has replaced an older log file between the end of the load and the stop.
    ///
    /// That is common with cold keys, because so small a store needs a checkpoint every few writes.
    pub(crate) fn prepare(cell: Cell) -> Self {
        let has_older_logs = |template: &Self| {
            let stopped = template.place.path().join("stopped");
            let logs = |server| numbered_files(&directory(&stopped, "journal", server), "log-");
            (0..template.place.names.len()).all(|server| logs(server).len() > 1)
        };
        (0..30).map(|_| Self::build(cell)).find(has_older_logs).expect("every server has several log files")
    }

    fn build(cell: Cell) -> Self {
        let place = place_for(cell);
        let mut cluster = CellCluster::new(&place, cell);
        cluster.start_all();
        let replicas = cluster.await_replicas();
        let mut load = Load { cluster: &cluster, replicas, objects: BTreeMap::new(), writes: Vec::new() };
        if cell.has_large_files() {
            load.fill_large_files(&place);
        } else {
            load.fill_small_files(&place, cell);
        }
        let Load { objects, writes, .. } = load;
        let replicas = cluster.await_replicas();
        cluster.stop_all(if cell.when == When::Stopped { Signal::TERM } else { Signal::KILL });
        drop(cluster);
        copy_tree(&place.path().join(".star"), &place.path().join("stopped"));
        Self { place, objects, writes, replicas }
    }

    /// Returns the directory that the servers use.
    pub(crate) fn live(&self) -> PathBuf {
        self.place.path().join(".star")
    }

    /// Returns a copy of the servers' directory from the middle of the load.
    pub(crate) fn older(&self) -> PathBuf {
        self.place.path().join("older")
    }

    /// Puts back the files of the stopped cluster.
    pub(crate) fn reset(&self) {
        copy_tree(&self.place.path().join("stopped"), &self.live());
        self.place.names.iter().for_each(|name| self.place.remove_log(name));
    }
}

struct Load<'c> {
    cluster: &'c CellCluster,
    replicas: Vec<Vec<usize>>,
    objects: BTreeMap<String, Latest>,
    writes: Vec<String>,
}

impl Load<'_> {
    /// Makes files of all kinds, and a copy of them in the middle of the load.
    fn fill_small_files(&mut self, place: &Place, cell: Cell) {
        let cluster = self.cluster;
        // Each server gets about twice as much as its store holds.
        let large = if cell.servers == 5 { 640 } else { 280 };
        self.set((0..200).map(|number| format!("small-{number}")), 200);
        self.set((0..large).map(|number| format!("large-{number}")), 8_000);

        cluster.0.signal_all(Signal::STOP);
        copy_tree(&place.path().join(".star"), &place.path().join("older"));
        cluster.0.signal_all(Signal::CONT);

        self.set((0..200).step_by(2).map(|number| format!("small-{number}")), 200);
        (0..large).step_by(29).for_each(|number| self.delete(&format!("large-{number}")));
        self.set((1..large).step_by(2).map(|number| format!("large-{number}")), 8_000);
        // The log only references these values. Other writes in between put them on both sides of any damage to it.
        for number in 0..12 {
            self.set([format!("referenced-{}", number % 9)].into_iter(), REFERENCED_BYTES_MIN - value(0, 0).len());
            self.set((0..3).map(|index| format!("large-{}", 6 * number + 2 * index)), 8_000);
        }
        // Single writes, until each newest log has several batches with values.
        wait_until("every server has files of all kinds", || {
            let number = self.writes.len();
            self.set([format!("small-{}", number % 200)].into_iter(), 200);
            let has_all_kinds = |server| {
                let journal = directory(&place.path().join(".star"), "journal", server);
                let logs = numbered_files(&journal, "log-");
                let newest = writes_in(&logs.last().and_then(|path| fs::read(path).ok()).unwrap_or_default());
                let is_single = |write: &&(usize, u32)| {
                    write.1 as usize + 60 > number && self.writes[write.1 as usize].starts_with("small")
                };
                logs.len() > 1 && newest.iter().filter(is_single).count() >= 6
            };
            cluster.servers().all(has_all_kinds)
        });
    }

    /// Makes one star's snapshot, a value file and an older log large enough for three holes of 1 MiB.
    fn fill_large_files(&mut self, place: &Place) {
        let keys = |prefix: &'static str, count| {
            (0..).map(move |number| format!("{prefix}-{number}")).filter(|key| star_of(key) == 0).take(count)
        };
        let servers = self.cluster.servers();
        let logs = |server| numbered_files(&directory(&place.path().join(".star"), "journal", server), "log-");
        self.set(keys("small", LARGE_SEGMENT_BYTES / 1_000), 1_000);
        self.set(keys("large", LARGE_SEGMENT_BYTES / 16_000), 16_000);
        wait_until("snapshots have replaced the first log file", || {
            self.set(keys("filler", 4), 60_000);
            servers.clone().all(|server| !logs(server)[0].ends_with("log-1"))
        });
        // These writes are only in the log. Small requests keep its batches small.
        keys("small", 3_000).step_by(100).for_each(|key| self.delete(&key));
        self.set(keys("small", 3_000).skip(1).step_by(10), 200);
        let newest: Vec<PathBuf> = servers.clone().filter_map(|server| logs(server).pop()).collect();
        let mut later = keys("later", usize::MAX);
        let is_sealed = |server: usize| logs(server).last() != Some(&newest[server]);
        for count in 0.. {
            if count * 32_000 > LARGE_SEGMENT_BYTES && servers.clone().all(is_sealed) {
                break;
            }
            self.set(later.by_ref().take(2), 16_000);
        }
    }

    /// Writes the keys in small requests, each for one star.
    fn set(&mut self, keys: impl Iterator<Item = String>, bytes: usize) {
        let keys: Vec<String> = keys.collect();
        for some in keys.chunks(32) {
            for star in 0..usize::from(STARS) {
                let mut entries = Vec::new();
                for key in some.iter().filter(|key| star_of(key) == star) {
                    let value = value(self.writes.len(), bytes);
                    entries.push(json!({"key": key, "value": value}));
                    self.record(key, Some(value));
                }
                if !entries.is_empty() {
                    self.retry_until_acknowledged(star, &json!({"type": "SET", "entries": entries}));
                }
            }
        }
    }

    fn delete(&mut self, key: &str) {
        self.record(key, None);
        self.retry_until_acknowledged(star_of(key), &json!({"type": "DELETE", "key": key}));
    }

    fn record(&mut self, key: &str, value: Option<String>) {
        self.objects.insert(key.to_owned(), Latest { write: self.writes.len() as u32, value });
        self.writes.push(key.to_owned());
    }

    /// Repeats a request until a server of the star has acknowledged all of it.
    fn retry_until_acknowledged(&self, star: usize, request: &Value) {
        let mut servers = self.replicas[star].iter().copied().chain(self.cluster.servers().cycle());
        let begin = Instant::now();
        loop {
            let answer = self.cluster.ask(servers.next().expect("a cycle"), request);
            let is_done = |result: &Value| result["status"] == "OK" || result["status"] == "NOT_FOUND";
            let results =
                answer.as_ref().map(|all| all["results"].as_array().map_or(slice::from_ref(all), Vec::as_slice));
            if results.is_ok_and(|results| results.iter().all(is_done)) {
                return;
            }
            let place = &self.cluster.0.place;
            assert!(begin.elapsed() < TIMEOUT, "write {} fails: {answer:?}\n{}", self.writes.len(), place.log_tails());
            pause();
        }
    }
}
