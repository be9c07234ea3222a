//! Tests of the journal (write-ahead log and snapshots) together with the memory-mapped store, on real files: restarts, snapshots, damage,
//! deferred syncs and locking.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use star_core::{
    Clock, Incarnation, Key, StarId, Version,
    config::GroupAccess,
    store::{Commit, Encoding, prelude::*},
};

use star_journal::{Journal, JournalError, JournalOptions};
use star_objstore::{MappedStore, Options};
use star_test_support::time_limit;

const STARS: u16 = 4;
const TIMEOUT: Duration = Duration::from_secs(60);

struct Server {
    directory: tempfile::TempDir,
    store: MappedStore,
    turn: u64,
}

fn options(directory: &Path) -> JournalOptions {
    JournalOptions { segment_bytes: 64 << 10, slack_bytes: 256 << 10, ..JournalOptions::new(directory.join("journal")) }
}

fn empty_store(directory: &Path) -> MappedStore {
    let options = Options {
        path: directory.join("store"),
        capacity_bytes: 16 << 20,
        entries_max: None,
        stars: STARS,
        cluster: "test".into(),
        incarnation: Incarnation(1),
        group: GroupAccess::None,
        huge_pages: false,
    };
    MappedStore::create(&options).expect("there is space")
}

impl Server {
    /// Starts from the journal in `directory`, and also returns its batches.
    fn start(directory: tempfile::TempDir) -> Result<(Self, Vec<Vec<u8>>), JournalError> {
        let journal = Journal::open(options(directory.path()))?;
        let batches = journal.batches().map(<[u8]>::to_vec).collect();
        let mut store = empty_store(directory.path());
        store.restore(&journal)?;
        store.start_journal(journal, |_| {})?;
        Ok((Self { directory, store, turn: 0 }, batches))
    }

    fn set(&mut self, key: &str, version: u64, value: &[u8]) {
        let key = Key::new(key);
        let place = self.store.place(&key, Encoding::Raw, value.len()).expect("there is space");
        self.store.fill(place, 0, value);
        self.store.publish(Commit::new(&key, place, Version(version)));
    }

    /// Ends a turn as a server does, with these records. Returns the star whose snapshot began, if any.
    fn end_turn(&mut self, records: &[u8]) -> Option<StarId> {
        self.turn += 1;
        let wanted = self.store.wants_snapshot();
        if let Some(star) = wanted {
            self.store.begin_snapshot(star, format!("{star} at {}", self.turn).as_bytes());
        }
        self.store.write_journal(self.turn, &mut records.to_vec(), 1);
        wanted
    }

    fn stop(self) -> tempfile::TempDir {
        assert!(self.store.wait_for_journal(time_limit()));
        self.directory
    }
}

fn objects_of(store: &MappedStore, star: StarId) -> BTreeMap<String, (Version, Vec<u8>)> {
    let mut objects = BTreeMap::new();
    store.list(star, "", None, &mut |key| {
        let object = store.get(&Key::new(key)).object.expect("it is listed");
        objects.insert(key.to_owned(), (object.version, object.value.to_vec()));
        true
    });
    objects
}

fn in_memory() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").expect("a memory file system")
}

/// Also after a journal has moved from a disk to memory, or back.
#[test]
fn written_records_survive_every_restart() {
    let mut directory = tempfile::tempdir().unwrap();
    let mut written: Vec<u8> = Vec::new();
    for run in 0..6_u8 {
        let (mut server, batches) = Server::start(directory).expect("its own journal");
        assert!(batches.concat() == written, "run {run}");
        for turn in 0..20 {
            let records = vec![run * 20 + turn; 2_000 * usize::from(turn % 3) + 1];
            server.end_turn(&records);
            written.extend(records);
        }
        directory = server.stop();
        if run % 2 == 1 {
            let moved = if run == 1 { in_memory() } else { tempfile::tempdir().unwrap() };
            let from = directory.path().join("journal");
            let to = moved.path().join("journal");
            fs::create_dir(&to).unwrap();
            for entry in fs::read_dir(from).unwrap() {
                let path = entry.unwrap().path();
                fs::copy(&path, to.join(path.file_name().unwrap())).unwrap();
            }
            directory = moved;
        }
    }
}

/// On a memory file system the server's thread writes nearly all turns itself. The rest, and turns behind them, go to the journal's thread.
#[test]
fn on_a_memory_file_system_most_turns_are_written_inline() {
    let (mut server, _) = Server::start(in_memory()).unwrap();
    let mut inline = 0;
    let mut written = Vec::new();
    for turn in 1..=1_500_u64 {
        let records = turn.to_le_bytes().repeat(1 + turn as usize % 10);
        server.end_turn(&records);
        inline += u64::from(server.store.synced_journal() == turn);
        written.extend(records);
        if turn % 100 == 0 {
            assert!(server.store.wait_for_journal(time_limit()));
        }
    }
    assert!(inline > 750, "{inline} of 1,500");
    let directory = server.stop();
    assert!(Journal::open(options(directory.path())).unwrap().batches().collect::<Vec<_>>().concat() == written);
}

/// Objects change all the time while snapshots are taken. A start finds each star exactly as it was at the end of its snapshot's turn,
/// and the log from there on.
#[test]
fn a_snapshot_is_consistent_and_shortens_the_log() {
    let (mut server, _) = Server::start(tempfile::tempdir().unwrap()).unwrap();
    let mut taken: BTreeMap<String, BTreeMap<String, (Version, Vec<u8>)>> = BTreeMap::new();
    let mut random = 1_u64;
    for turn in 1..4_000_u64 {
        for _ in 0..3 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let key = format!("key-{}", (random >> 33) % 500);
            if random >> 62 == 0 {
                server.store.remove(&Key::new(&key), false);
            } else {
                server.set(&key, turn, &random.to_le_bytes().repeat((random >> 40) as usize % 40));
            }
        }
        if let Some(star) = server.end_turn(&[0; 3_000]) {
            taken.insert(format!("{star} at {turn}"), objects_of(&server.store, star));
        }
        if turn % 8 == 0 {
            assert!(server.store.wait_for_journal(time_limit()));
        }
    }
    assert!(taken.len() > 8, "{} snapshots were taken", taken.len());
    let usage = server.store.journal_usage().unwrap();
    let bytes = usage.log_bytes + usage.snapshot_bytes;
    assert!(bytes < 2 << 20, "12 MB were written, and {bytes} bytes are there");
    let directory = server.stop();
    let journal = Journal::open(options(directory.path())).unwrap();
    let mut store = empty_store(directory.path());
    store.restore(&journal).unwrap();
    let states: Vec<_> = journal.states().map(|state| String::from_utf8(state.to_vec()).unwrap()).collect();
    assert_eq!(states.len(), usize::from(STARS));
    for (star, state) in (0..STARS).map(StarId).zip(states) {
        assert!(objects_of(&store, star) == taken[&state], "{state}");
    }
}

#[test]
fn a_journal_reports_damaged_and_missing_log_files() {
    let write = || {
        let (mut server, _) = Server::start(tempfile::tempdir().unwrap()).unwrap();
        for _ in 0..24 {
            server.end_turn(&[7; 5_000]);
            assert!(server.store.wait_for_journal(time_limit()), "each turn is a batch");
        }
        server.stop()
    };
    let has_gap = |corrupt: &dyn Fn(&Path)| {
        let directory = write();
        corrupt(&directory.path().join("journal"));
        let journal = Journal::open(options(directory.path())).unwrap();
        assert_eq!(journal.damage().len(), 1);
        journal.log().any(|records| records.is_none())
    };
    let flip = |path: PathBuf, at: usize| {
        let mut bytes = fs::read(&path).unwrap();
        bytes[at] ^= 1;
        fs::write(path, bytes).unwrap();
    };
    assert!(has_gap(&|journal| flip(journal.join("log-2"), 8192 + 8192 + 100)));
    assert!(has_gap(&|journal| fs::remove_file(journal.join("log-2")).unwrap()));
    assert!(!has_gap(&|journal| flip(journal.join("log-2"), 17)), "the header has a second copy");
}

#[test]
fn a_read_only_open_reports_damage_and_changes_nothing() {
    let (mut server, _) = Server::start(tempfile::tempdir().unwrap()).unwrap();
    let path = server.directory.path().join("journal");
    for turn in 1.. {
        server.set(&format!("key-{}", turn % 50), turn, &[1; 100]);
        server.end_turn(&[0; 3_000]);
        assert!(server.store.wait_for_journal(time_limit()));
        if turn > 50 && (0..STARS).all(|star| path.join(format!("star-{star}")).exists()) {
            break;
        }
    }
    let directory = server.stop();
    let names =
        || fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()).collect::<std::collections::BTreeSet<_>>();
    let before = names();
    let read = || Journal::open_to_read(&path, &[]).unwrap();
    let (journal, damage) = read();
    let (second, _) = read();
    assert!(damage.is_empty(), "{damage:?}");
    assert!(matches!(Journal::open(options(directory.path())), Err(JournalError::InUse { .. })));
    journal.check_snapshots(STARS).unwrap();
    let entries = journal.objects_outside_indexes().flat_map(|(_, entries)| entries).map(Result::unwrap);
    let values: BTreeMap<_, _> =
        entries.map(|entry| (entry.key.clone(), journal.value_of(&entry).unwrap().len())).collect();
    assert_eq!(values.into_values().collect::<Vec<_>>(), [100; 50]);
    drop((journal, second));
    assert_eq!(names(), before);

    let snapshot = path.join("star-0");
    let mut bytes = fs::read(&snapshot).unwrap();
    bytes.truncate(100);
    fs::write(snapshot, bytes).unwrap();
    let (journal, damage) = read();
    assert_eq!((journal.snapshots().count(), damage.len()), (usize::from(STARS) - 1, 1), "{damage:?}");
    drop(journal);
    fs::remove_file(path.join("star-1")).unwrap();
    assert!(matches!(read().0.check_snapshots(STARS), Err(JournalError::Damaged { .. })));
}

/// A server with deferred syncs writes seven batches. Checks its journal after a kill of the process, and after a machine failure.
#[test]
fn deferred_syncs_survive_a_kill_but_not_always_a_machine_failure() {
    let late = |directory: &Path| JournalOptions { sync_within: Some(TIMEOUT), ..options(directory) };
    let directory = tempfile::tempdir().unwrap();
    let mut store = empty_store(directory.path());
    store.start_journal(Journal::open(late(directory.path())).unwrap(), |_| {}).unwrap();
    for turn in 1..=7 {
        store.write_journal(turn, &mut vec![turn as u8; 5_000], 1);
        let begun = Clock.now();
        while store.synced_journal() < turn {
            assert!(Clock.now().since(begun) < TIMEOUT, "the acknowledgement does not wait for a sync");
            std::thread::yield_now();
        }
    }
    // Copied while it runs, as a killed process leaves it.
    let killed = tempfile::tempdir().unwrap();
    let from = directory.path().join("journal");
    let to = killed.path().join("journal");
    fs::create_dir(&to).unwrap();
    for entry in fs::read_dir(&from).unwrap() {
        let path = entry.unwrap().path();
        fs::copy(&path, to.join(path.file_name().unwrap())).unwrap();
    }
    let open = |directory: &tempfile::TempDir| Journal::open(late(directory.path())).unwrap();
    let journal = open(&killed);
    assert_eq!((journal.lacks_end(), journal.batches().count()), (false, 7));
    drop(journal);

    fs::write(to.join("unsynced"), "another run of the machine").unwrap();
    let log = to.join("log-1");
    let mut bytes = fs::read(&log).unwrap();
    // Of seven batches of two blocks each the fourth is gone, and later ones are there.
    bytes[8192 + 3 * 8192..][..8192].fill(0);
    fs::write(&log, &bytes).unwrap();
    let journal = open(&killed);
    assert_eq!((journal.lacks_end(), journal.batches().count()), (true, 3));
    let mut again = empty_store(killed.path());
    again.start_journal(journal, |_| {}).unwrap();
    again.write_journal(1, &mut vec![77; 100], 1);
    drop(again);
    let journal = open(&killed);
    assert_eq!((journal.lacks_end(), journal.batches().count()), (true, 4), "the journal is not settled yet");
    let mut again = empty_store(killed.path());
    again.start_journal(journal, |_| {}).unwrap();
    again.settle_journal();
    drop(again);
    assert!(!open(&killed).lacks_end());

    drop(store);
    assert!(!from.join("unsynced").exists(), "a clean stop removes the marker");
}

#[test]
fn an_open_journal_is_locked() {
    let (server, _) = Server::start(tempfile::tempdir().unwrap()).unwrap();
    let second = Journal::open(options(server.directory.path()));
    assert!(matches!(second, Err(JournalError::InUse { .. })), "{second:?}");
}
