//! Tests that the journal loses no acknowledged write after a crash or an I/O error at any file system call. One test skips each fsync in
//! turn, to prove that the crash test would detect its absence.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use star_core::{Key, StarId};

use super::{
    DIRECTORY, TIMEOUT, disks, open, options, path,
    server::{Logging, Machine, Server, Stopped},
    sim_fs::{Crash, SimFs, Site},
    summary, wait_until,
};
use crate::{Journal, JournalError, JournalOptions, directory::Directory, scrubber::ScrubPosition};

/// Values of `sync_within` with which a journal syncs almost at once, or only when it starts a new log file.
const QUICKLY: Option<Duration> = Some(Duration::from_millis(1));
const LATE: Option<Duration> = Some(Duration::from_secs(3_600));

type Scenario = fn(&SimFs);

/// Runs a server. A failure ends its work, as it ends a real server.
pub(super) fn run(
    server: Result<Server<'_>, Stopped>,
    is_killed: bool,
    work: impl FnOnce(&mut Server<'_>) -> Result<(), Stopped>,
) {
    let Ok(mut server) = server else { return };
    if work(&mut server).is_ok() && is_killed { server.kill() } else { server.stop() }
}

pub(super) fn churn(server: &mut Server<'_>, rounds: usize) -> Result<(), Stopped> {
    for _ in 0..rounds {
        server.snapshot(StarId(0))?;
        server.snapshot(StarId(1))?;
        server.write(6)?;
    }
    Ok(())
}

/// Reuses and removes log files, takes snapshots, compacts values, and restarts.
fn always(fs: &SimFs) {
    let mut machine = Machine::new(fs.clone());
    run(machine.start(None), false, |server| server.write(11).and_then(|()| churn(server, 2)));
    run(machine.start(None), true, |server| churn(server, 1));
    run(machine.start(None), false, |server| server.write(1));
}

fn soon(fs: &SimFs) {
    let mut machine = Machine::new(fs.clone());
    run(machine.start(None), false, |server| server.write(1));
    run(machine.start(LATE), true, |server| server.write(8));
    run(machine.start(None), false, |_| Ok(()));
    run(machine.start(QUICKLY), false, |server| churn(server, 2));
    run(machine.start(LATE), false, |server| server.write(2));
}

/// Logs values by reference in both modes of syncing. Snapshots free some of their files, also after a restart.
fn reference_values(fs: &SimFs, logging: Logging) {
    let mut machine = Machine::new(fs.clone());
    for sync_within in [None, LATE] {
        run(machine.start(sync_within), true, |server| {
            server.logging = logging;
            server.write(3)?;
            if sync_within.is_none() { server.snapshot(StarId(0)) } else { Ok(()) }
        });
    }
    run(machine.start(None), false, |server| server.snapshot(StarId(1)));
}

fn write_once(fs: &SimFs) {
    reference_values(fs, Logging::ByReference);
}

/// Begins with a store's objects, and twice stops relying on the journal. The second time ends with an empty start.
fn imported(fs: &SimFs) {
    let mut machine = Machine::new(fs.clone());
    run(machine.start_with(options(), Some(5)), false, |server| {
        churn(server, 1)?;
        server.write_without_journal(3)?;
        churn(server, 1)?;
        server.write_without_journal(3)
    });
    run(machine.start(None), false, |server| server.write(2));
}

fn files_are_removed(fs: &SimFs) {
    let mut machine = Machine::new(fs.clone());
    run(machine.start(None), false, |server| {
        server.write(2)?;
        server.lose_log();
        server.take_wanted_snapshots()?;
        server.lose_values();
        Ok(())
    });
}

/// Starts with unsynced batches in a damaged file, and with a checkpoint in the gap.
fn damaged_start(fs: &SimFs) {
    let late = JournalOptions { sync_within: LATE, ..options() };
    let engine = open(fs).unwrap().start(1, Vec::new(), |_| {}).unwrap();
    engine.checkpoint(1, b"A");
    engine.write(1, &mut b"a".to_vec(), 1);
    drop(engine);
    let engine = Journal::open_on(Arc::new(fs.clone()), late).unwrap().start(1, Vec::new(), |_| {}).unwrap();
    engine.write(1, &mut b"b".to_vec(), 1);
    wait_until(|| engine.ackable_turn() == 1);
    fs.kill(engine);
    fs.flip(&path("log-1"), 8192 + 40);
    let engine = open(fs).unwrap().start(1, Vec::new(), |_| {}).unwrap();
    fs.promise(|fs| Some(summary(&open(fs).unwrap())).filter(|log| !log.starts_with("_Ab")).map_or(Ok(()), Err));
    for turn in 1..=2 {
        engine.checkpoint(turn, b"C");
        engine.write(turn, &mut b"c".to_vec(), 1);
        assert!(engine.wait_for(turn, TIMEOUT));
    }
}

fn data_files(fs: &SimFs, directory: impl AsRef<Path>) -> BTreeMap<String, Vec<u8>> {
    let mut files = fs.files(directory);
    files.retain(|name, _| ["log-", "star-", "values-"].iter().any(|kind| name.starts_with(kind)));
    files
}

pub(super) fn require(holds: bool, what: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(what.to_owned()) }
}

fn is_given_up(fs: &SimFs) -> bool {
    matches!(open(fs), Err(JournalError::Damaged { .. }))
}

/// Writes a small journal, and returns its files.
fn stopped_journal(fs: &SimFs) -> BTreeMap<String, Vec<u8>> {
    let records_calls = std::mem::take(&mut fs.state().records_calls);
    run(Machine::new(fs.clone()).start(None), false, |server| server.snapshot(StarId(1)));
    let mut state = fs.state();
    state.records_calls = records_calls;
    state.history = Vec::new();
    state.check = None;
    drop(state);
    data_files(fs, DIRECTORY)
}

fn preserved(fs: &SimFs) {
    let files = stopped_journal(fs);
    let copy = open(fs).unwrap().preserve().unwrap();
    let check = move |fs: &SimFs| require(data_files(fs, &copy) == files, "the copy has changed");
    fs.promise(check.clone());
    let records_calls = std::mem::take(&mut fs.state().records_calls);
    let history = std::mem::take(&mut fs.state().history);
    run(Machine::after_crash(fs.clone()).start(None), false, |server| churn(server, 3));
    let mut state = fs.state();
    state.records_calls = records_calls;
    state.history = history;
    drop(state);
    fs.promise(check);
}

fn put_aside(fs: &SimFs) {
    let files = stopped_journal(fs);
    let directory = Directory::open(Arc::new(fs.clone()), DIRECTORY.as_ref()).unwrap();
    let is_inside = fs.state().image.mount_point.is_some();
    let aside = if is_inside { path("damaged-1") } else { PathBuf::from(format!("{DIRECTORY}.damaged-1")) };
    let is_kept = {
        let aside = aside.clone();
        move |fs: &SimFs| {
            data_files(fs, DIRECTORY).into_iter().chain(data_files(fs, &aside)).collect::<BTreeMap<_, _>>() == files
        }
    };
    let is_kept_too = is_kept.clone();
    let is_empty = |fs: &SimFs| open(fs).is_ok_and(|journal| journal.is_empty());
    directory.give_up("the operator said so").unwrap();
    fs.promise(move |fs| {
        require(is_kept(fs) && (is_given_up(fs) || is_empty(fs)), "a part of the journal counts, or is lost")
    });
    assert_eq!(directory.put_aside().unwrap(), aside);
    fs.promise(move |fs| require(is_kept_too(fs) && is_empty(fs), "the journal is back, or is lost"));
}

fn put_aside_on_a_mount_point(fs: &SimFs) {
    fs.state().image.mount_point = Some(DIRECTORY.into());
    put_aside(fs);
}

fn scrub_position_is_saved(fs: &SimFs) {
    drop(open(fs).unwrap());
    let directory = Directory::open(Arc::new(fs.clone()), DIRECTORY.as_ref()).unwrap();
    let keys = ["first", "second"];
    fs.promise(move |fs| {
        let saved = fs.files(DIRECTORY).remove("scrub");
        require(saved.is_none_or(|saved| keys.iter().any(|key| key.as_bytes() == saved)), "the position is torn")
    });
    let position = ScrubPosition::load(&directory);
    for key in keys {
        position.set(Some(Key::new(key)));
        position.save(&directory).unwrap();
        assert_eq!(ScrubPosition::load(&directory).get(), Some(Key::new(key)));
    }
}

const SERVERS: [(&str, Scenario); 4] =
    [("imported", imported), ("soon", soon), ("always", always), ("write once", write_once)];
const OTHERS: [(&str, Scenario); 9] = [
    ("a disk is added", disks::added),
    ("a disk is drained", disks::drained),
    ("imported with a data disk", disks::imported),
    ("scrub position", scrub_position_is_saved),
    ("damaged start", damaged_start),
    ("put aside", put_aside),
    ("put aside on a mount point", put_aside_on_a_mount_point),
    ("preserved", preserved),
    ("files are removed", files_are_removed),
];

/// Runs a scenario, and returns its file system with an image of every moment.
fn record(scenario: Scenario, ignored_sync: Option<Site>) -> SimFs {
    let fs = SimFs::new();
    let mut state = fs.state();
    state.records_calls = true;
    state.ignored_sync = ignored_sync;
    drop(state);
    scenario(&fs);
    fs
}

/// Crashes at every recorded moment in several ways. Returns the number of crashes, or the first failed check.
pub(super) fn crash_everywhere(fs: &SimFs) -> Result<usize, String> {
    let history = std::mem::take(&mut fs.state().history);
    let mut count = 0;
    let kinds: [fn(u64) -> Crash; 7] = [
        |_| Crash::Nothing,
        |_| Crash::LastName,
        |_| Crash::Names,
        |_| Crash::Bytes,
        |_| Crash::Kill,
        |call| Crash::Random(call << 32),
        |call| Crash::Random(call << 40),
    ];
    for kind in kinds {
        for (call, image, check) in &history {
            check(&image.crash(kind(*call))).map_err(|why| format!("{:?} after call {call}: {why}", kind(*call)))?;
            count += 1;
        }
    }
    Ok(count)
}

#[test]
fn a_crash_at_any_call_loses_nothing_and_looks_like_no_damage() {
    for (name, scenario) in OTHERS.into_iter().chain(SERVERS) {
        let count = crash_everywhere(&record(scenario, None)).unwrap_or_else(|why| panic!("{name}: {why}"));
        println!("{name}: {count} crashes");
        assert!(count > 0);
    }
}

#[test]
fn the_crash_test_finds_a_log_that_is_synced_before_its_values_and_a_removed_file_that_it_references() {
    let bugs: [Scenario; 2] =
        [|fs| reference_values(fs, Logging::LogSyncedFirst), |fs| reference_values(fs, Logging::FileNotRetained)];
    for bug in bugs {
        let fs = SimFs::new();
        fs.state().records_calls = true;
        // The server checks its journal at each start, and may notice the bug before any crash does.
        let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| bug(&fs)));
        let why = crash_everywhere(&fs).expect_err("the planted bug loses a value");
        assert!(why.contains("a referenced value is lost"), "{why}");
    }
}

#[test]
fn a_server_continues_after_a_crash_at_any_call_and_survives_the_next() {
    for (name, scenario) in SERVERS {
        let history = std::mem::take(&mut record(scenario, None).state().history);
        for (call, image, _) in history {
            let mut machine =
                Machine::after_crash(image.crash([Crash::Kill, Crash::Random(call << 32)][call as usize % 2]));
            run(machine.start(None), true, |server| server.write(1));
            let checked = machine.promise.check(&machine.fs.crash(Crash::Random(call << 40)));
            checked.unwrap_or_else(|why| panic!("{name}, after call {call}: {why}"));
        }
    }
}

/// Returns the places in the engine's source that sync a file or a directory.
///
/// A key index cannot run on the simulated file system, because its library calls the real one. It has [its own test](super::index_crashes).
fn syncs_in_source(directory: &Path, sites: &mut BTreeSet<(PathBuf, u32)>) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() && !path.ends_with("tests") && !path.ends_with("key_index") {
            syncs_in_source(&path, sites);
        } else if path.is_file() && !path.ends_with("fs.rs") {
            let calls =
                [".sync_all()", ".sync_data()", "directory.sync()", "archive.sync()", "self.sync()", ".replace_file("];
            for (line, text) in (1..).zip(std::fs::read_to_string(&path).unwrap().lines()) {
                // `Directory::sync` and `Directory::replace_file` count once for each of their callers.
                let is_in_helper = text.contains("self.handle.") || text.contains("replacement.sync_all()");
                if calls.iter().any(|call| text.contains(call)) && !is_in_helper {
                    sites.insert((path.clone(), line));
                }
            }
        }
    }
}

#[test]
fn the_crash_test_fails_without_any_one_sync() {
    let scenarios = OTHERS
        .into_iter()
        .chain(SERVERS)
        .map(|(_, scenario)| (scenario, record(scenario, None).state().sync_sites.clone()));
    let scenarios: Vec<_> = scenarios.collect();
    let reached: BTreeSet<Site> = scenarios.iter().flat_map(|(_, sites)| sites).copied().collect();
    let mut sites = BTreeSet::new();
    syncs_in_source(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), &mut sites);
    assert_eq!(sites.len(), reached.len(), "a scenario must reach each sync: {sites:?}, reached {reached:?}");
    for site in reached {
        let mut reaching = scenarios.iter().filter(|(_, sites)| sites.contains(&site));
        let failure = reaching.find_map(|(scenario, _)| crash_everywhere(&record(*scenario, Some(site))).err());
        println!(
            "{site:?}: {:.100}",
            failure.unwrap_or_else(|| panic!("no crash notices that the sync at {site:?} is missing"))
        );
    }
}

mod soak {
    use super::*;

    #[test]
    fn an_error_at_any_call_loses_nothing_and_looks_like_no_damage() {
        // Most of the time goes to the engine's pauses between attempts.
        const THREADS: usize = 32;
        for (name, scenario) in SERVERS {
            let calls = record(scenario, None).state().calls;
            let inject = move |call: u64, error: usize| {
                let fs = SimFs::new();
                fs.state().fault = Some((call, error));
                scenario(&fs);
                let history = std::mem::take(&mut fs.state().history);
                let soon_after = history.iter().filter(|(calls, ..)| *calls >= call).step_by(3).take(6);
                for (calls, image, check) in soon_after.chain(history.last()) {
                    let checked = check(&image.crash(Crash::Nothing));
                    checked.unwrap_or_else(|why| {
                        panic!("{name}: error {error} at call {call}, crash after {calls}: {why}")
                    });
                }
            };
            std::thread::scope(|scope| {
                for first in 1..=THREADS as u64 {
                    scope.spawn(move || {
                        (first..=calls).step_by(THREADS).for_each(|call| (0..2).for_each(|error| inject(call, error)));
                    });
                }
            });
            println!("{name}: {} errors", 2 * calls);
        }
    }
}
