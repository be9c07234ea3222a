//! The cells of the damage matrix in which servers with two data disks start with older copies of their directories, alone and together.
//! No file that the newest journal needs may change, and with the right directories back every object must be served.

use std::{
    collections::BTreeMap,
    fmt, fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use serde_json::json;
use star_core::store::REFERENCED_BYTES_MIN;
use star_test_support::{Place, Signal, wait_until};

use crate::damage_matrix::{
    cell::{Cell, Extent, Fault, File, SyncMode, When},
    cluster::{CellCluster, STARS},
    damage::numbered_files,
    template::copy_tree,
};

const DIRECTORIES: [&str; 4] = ["journal", "control", "disk1", "disk2"];
const DISKS: [&str; 2] = ["disk1", "disk2"];

/// How long servers that have registered, and whose stars must wait, are watched.
const WATCHED_FOR: Duration = Duration::from_secs(2);

/// What happens after the starts with the older copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Variant {
    /// The right directories come back.
    Back,
    /// They come back, and all data is as a release without generations has left it.
    Released,
    /// They are gone, and the operator accepts that.
    Gone,
}

#[derive(Clone, Debug)]
pub(crate) struct OlderCell {
    /// With `When::Running`, the copies are from the servers' last start. Otherwise they were made between two starts.
    base: Cell,
    older: Vec<&'static str>,
    variant: Variant,
}

impl fmt::Display for OlderCell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Cell { servers, sync, when, extent, .. } = self.base;
        let fault = match self.variant {
            Variant::Back => "older-directories",
            Variant::Released => "older-released",
            Variant::Gone => "older-for-good",
        };
        write!(f, "{servers}/{}/{}/{}/{fault}/{}", sync.label(), when.label(), self.older.join("+"), extent.label())
    }
}

impl OlderCell {
    pub(crate) fn all() -> Vec<Self> {
        let mut cells = Vec::new();
        let modes =
            [(SyncMode::Always, When::Stopped), (SyncMode::Always, When::Running), (SyncMode::Soon, When::Running)];
        for (servers, extent) in [(1, Extent::One), (3, Extent::One), (3, Extent::AllSame)] {
            for ((sync, when), set) in modes.into_iter().flat_map(|mode| (1..16_u8).map(move |set| (mode, set))) {
                let base = Cell { servers, sync, when, file: File::Directory, fault: Fault::OlderCopy, extent };
                let older: Vec<_> =
                    (0..4_usize).filter(|bit| (set >> *bit) & 1 == 1).map(|bit| DIRECTORIES[bit]).collect();
                let variants = [Variant::Back, Variant::Released, Variant::Gone];
                cells.extend(variants.map(|variant| Self { base, older: older.clone(), variant }));
            }
        }
        cells.retain(Self::exists);
        cells
    }

    fn exists(&self) -> bool {
        let is_running = self.base.when == When::Running;
        // Within one start, the control plane has recorded nothing that the journal depends on. The disks only matter together.
        if is_running && self.has("control") && !self.has("journal") || self.has("disk2") && !self.has("disk1") {
            return false;
        }
        match self.variant {
            Variant::Back => true,
            Variant::Released => !is_running && self.older == ["journal"],
            Variant::Gone => !self.others_are_intact() && (self.older == ["journal"] || self.older == DISKS),
        }
    }

    fn has(&self, directory: &str) -> bool {
        self.older.contains(&directory)
    }

    fn others_are_intact(&self) -> bool {
        self.base.servers > 1 && self.base.extent == Extent::One
    }

    /// Returns whether nothing that is present shows a later write.
    fn is_undetectable(&self) -> bool {
        ["journal", "disk1", "disk2"].iter().all(|directory| self.has(directory))
            && (self.has("control") || self.base.when == When::Running)
            && !self.others_are_intact()
    }

    /// Runs the cell, and returns why it failed. `bug` is planted in the starts with the older copies.
    pub(crate) fn run(&self, bug: Option<&str>) -> Result<(), String> {
        let place = Place::new(self.base.servers).with_cluster(&format!("stars = {STARS}")).with_capacity("1 MiB");
        let [live, older, newest] = [".star", "older", "newest"].map(|name| place.path().join(name));
        let disks = DISKS.map(|disk| live.join(disk));
        disks.iter().for_each(|disk| fs::create_dir_all(disk).expect("a disk"));
        let place = place.with(&format!(
            "[journal]\nsync = \"{}\"\ndata_directories = {disks:?}\n[limits]\nvalue_bytes_max = \"64 KiB\"\n[server]\nreaders = 1",
            self.base.sync.label()
        ));
        let mut run = Run { cluster: CellCluster::new(&place, self.base), objects: BTreeMap::new() };
        self.write_both_states(&mut run, &live, &older);
        copy_tree(&live, &newest);
        self.put_in_place(&place, &older);

        // A second start finds what the first has written.
        let outcome = (0..2).try_for_each(|_| {
            let outcome = self.watch_older_copies(&mut run, &newest, bug);
            run.cluster.stop_all(Signal::KILL);
            outcome
        });
        let outcome = outcome.and_then(|()| {
            if self.variant == Variant::Gone {
                run.cluster.start_accepting_loss_everywhere();
                if self.has("disk1") {
                    // Other values may have been evicted to the disks that are gone.
                    return run.await_objects(run.cluster.servers(), |key| key == "kept-0" || key == "replaced-1");
                }
                return run.await_objects(run.cluster.servers(), |key| key.starts_with("kept"));
            }
            self.put_in_place(&place, &newest);
            if self.is_undetectable() && !self.has("control") {
                // The cluster has continued from the older copies.
                run.cluster.start_all_accepting_loss();
            } else {
                run.cluster.start_all();
            }
            run.await_objects(run.cluster.servers(), |_| true).map_err(|why| format!("with the right ones back: {why}"))
        });
        outcome.map_err(|why| format!("{why}\n{}", place.log_tails()))
    }

    /// Writes objects, copies all directories to `older`, and writes again. The servers are stopped afterwards.
    fn write_both_states(&self, run: &mut Run, live: &Path, older: &Path) {
        run.cluster.start_all();
        run.cluster.await_replicas();
        ["kept", "replaced", "deleted"].iter().for_each(|group| run.write(group, Some("old")));
        if self.base.when == When::Running {
            run.cluster.0.signal_all(Signal::STOP);
            copy_tree(live, older);
            run.cluster.0.signal_all(Signal::CONT);
        } else {
            run.cluster.stop_all(Signal::TERM);
            copy_tree(live, older);
            run.cluster.start_all();
            run.cluster.await_replicas();
        }
        run.write("deleted", None);
        ["replaced", "added"].iter().for_each(|group| run.write(group, Some("new")));
        // After a kill, a disk shows its age only if it is a second behind. After an orderly stop, any server may be a last holder.
        let is_orderly = (self.base.when == When::Stopped || self.has("disk1")) && !self.others_are_intact();
        run.cluster.stop_all(if is_orderly { Signal::TERM } else { Signal::KILL });
        if self.variant == Variant::Released {
            [live, older].into_iter().for_each(remove_generations);
        }
    }

    /// Replaces the cell's directories by those under `source`.
    fn put_in_place(&self, place: &Place, source: &Path) {
        let names = if self.base.extent == Extent::One { &place.names[..1] } else { &place.names[..] };
        for (directory, name) in self.older.iter().flat_map(|directory| names.iter().map(move |name| (directory, name)))
        {
            let path = Path::new(directory).join("test").join(name);
            copy_tree(&source.join(&path), &place.path().join(".star").join(&path));
        }
    }

    fn watch_older_copies(&self, run: &mut Run, newest: &Path, bug: Option<&str>) -> Result<(), String> {
        let place = run.cluster.0.place.clone();
        place.names.iter().for_each(|name| place.remove_log(name));
        run.cluster.start_all_with_bug(bug);
        if self.others_are_intact() {
            return run.await_objects(run.cluster.servers(), |_| true);
        } else if self.is_undetectable() {
            return run.await_objects(0..1, |key| key.starts_with("kept"));
        }
        let live = place.path().join(".star");
        let current_disks = DISKS.iter().filter(|disk| self.has("journal") && !self.has(disk));
        let needed: Vec<PathBuf> = current_disks.flat_map(|disk| value_files(&newest.join(disk))).collect();
        let check_file = |original: &PathBuf| {
            let path = live.join(original.strip_prefix(newest).expect("a file of the copy"));
            let is_same = fs::read(&path).ok() == fs::read(original).ok();
            is_same.then_some(()).ok_or_else(|| format!("{} was removed or changed", path.display()))
        };
        let (mut outcome, mut settled_at) = (Ok(()), None::<Instant>);
        wait_until("the servers have registered or given up, and a planted bug has shown", || {
            let has_settled =
                |log: String| log.contains("serving addr=") || log.contains("the control plane lost its state");
            if place.names.iter().map(|name| place.log(name)).all(has_settled)
                || run.cluster.servers().any(|server| run.cluster.take_exit(server).is_some())
            {
                settled_at.get_or_insert_with(Instant::now);
            }
            let answers = run.cluster.servers().try_for_each(|server| run.read(server, |_| true).map(drop));
            outcome = answers.and_then(|()| needed.iter().try_for_each(check_file));
            outcome.is_err() || bug.is_none() && settled_at.is_some_and(|at| at.elapsed() >= WATCHED_FOR)
        });
        outcome
    }
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Lists the value files of all servers on a disk.
fn value_files(disk: &Path) -> Vec<PathBuf> {
    let directories = entries(&disk.join("test")).flat_map(|server| entries(&server));
    directories.flat_map(|directory| numbered_files(&directory, "values-")).collect()
}

fn remove_generations(directory: &Path) {
    for path in entries(directory) {
        if path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("generation-")) {
            fs::remove_file(path).expect("a generation");
        } else {
            remove_generations(&path);
        }
    }
}

struct Run {
    cluster: CellCluster,
    /// The latest value of each key; `None` after a delete.
    objects: BTreeMap<String, Option<String>>,
}

impl Run {
    /// Writes or deletes a group of keys: values that the log references, values that are evicted later, and small ones.
    fn write(&mut self, group: &str, age: Option<&str>) {
        for (number, bytes) in
            [REFERENCED_BYTES_MIN, 100, 40_000, REFERENCED_BYTES_MIN].repeat(5).into_iter().enumerate()
        {
            let key = format!("{group}-{number}");
            let value = age.map(|age| format!("{age} {key} ").chars().cycle().take(bytes).collect::<String>());
            let request = value.as_ref().map_or_else(
                || json!({"type": "DELETE", "key": key}),
                |value| json!({"type": "SET", "key": key, "value": value}),
            );
            wait_until("the write is acknowledged", || {
                self.cluster
                    .ask(0, &request)
                    .is_ok_and(|answer| answer["status"] == "OK" || answer["status"] == "NOT_FOUND")
            });
            self.objects.insert(key, value);
        }
    }

    /// Reads the selected keys at a server, and returns whether it serves them all. An outdated answer is an error.
    fn read(&self, server: usize, is_selected: fn(&str) -> bool) -> Result<bool, String> {
        let keys: Vec<&String> = self.objects.keys().filter(|key| is_selected(key)).collect();
        let mut serves_all = true;
        for some in keys.chunks(8) {
            let Ok(answer) = self.cluster.ask(server, &json!({"type": "GET", "keys": some})) else {
                return Ok(false);
            };
            for (index, key) in some.iter().enumerate() {
                let result = answer["results"].get(index).unwrap_or(&answer);
                if result["status"] == "ERROR" {
                    serves_all = false;
                } else if result["value"].as_str() != self.objects[*key].as_deref() {
                    return Err(format!("server {server} answers {:.60} for {key}", result["value"].to_string()));
                }
            }
        }
        Ok(serves_all)
    }

    /// Waits until each of these servers serves the latest values of the selected keys.
    fn await_objects(&self, servers: std::ops::Range<usize>, is_selected: fn(&str) -> bool) -> Result<(), String> {
        for server in servers {
            let mut outcome = Ok(false);
            wait_until(&format!("server {server} serves the objects"), || {
                outcome = self.read(server, is_selected);
                outcome != Ok(false)
            });
            outcome?;
        }
        Ok(())
    }
}

fn cell(name: &str) -> OlderCell {
    OlderCell::all().into_iter().find(|cell| cell.to_string() == name).expect("a cell of this name")
}

const WITH_CONTROL: &str = "1/always/stopped/journal+control/older-directories/one";
const RELEASED: &str = "1/always/stopped/journal/older-released/one";

/// The planted bugs below are found in these cells, so they must pass without them.
#[test]
fn two_cells_with_older_directories() {
    super::run_older_cells(&[WITH_CONTROL, RELEASED].map(cell));
}

#[test]
fn the_cells_find_an_ignored_generation_and_files_that_are_removed_before_the_stars_resume() {
    for (name, bug) in [(WITH_CONTROL, "generation-ignored"), (RELEASED, "old-values-not-held")] {
        let why = cell(name).run(Some(bug)).expect_err(bug);
        let first_line = why.lines().next().unwrap_or_default();
        assert!(first_line.contains("was removed or changed") || first_line.contains(" answers "), "{bug}: {why}");
    }
}

mod soak {
    use super::*;

    #[test]
    fn a_few_cells_with_older_directories() {
        let names = [
            WITH_CONTROL,
            RELEASED,
            "1/always/running/journal/older-directories/one",
            "1/always/stopped/journal/older-for-good/one",
            "1/always/stopped/disk1/older-directories/one",
            "3/always/running/journal/older-directories/one",
        ];
        super::super::run_older_cells(&names.map(cell));
    }
}
