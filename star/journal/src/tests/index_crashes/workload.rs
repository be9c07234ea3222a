//! The child process: it takes one star through the whole life of its key indexes, by the calls that a server makes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use star_core::{Key, StarId, Version, store::StoredEncoding};

use crate::{
    Body, Engine, Entry, IndexChange, IndexTree, Journal, JournalOptions, Piece, Record,
    key_index::test_hooks,
    tests::{options, wait_until},
};

pub(super) const ROOT_VARIABLE: &str = "TEST_STAR_ROOT";
pub(super) const JOURNAL: &str = "journal";
/// The child creates a directory with this name and a step's number beside the journal, once that step is a durable snapshot.
pub(super) const ACKNOWLEDGED: &str = "acknowledged-";

const STAR: StarId = StarId(0);
const VALUE: [u8; 200] = [7; 200];

/// A table then has ten objects, and a merge takes fewer than eighty.
const TABLE_BYTES: u64 = 2 << 10;

/// The version of each key. That is the number of the step that wrote it.
pub(super) type Objects = BTreeMap<String, u64>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Flush,
    /// A flush, and then a full compaction.
    Compacted,
    /// A flush of a star that is being repaired. It goes to a copy of the index, and is no snapshot.
    Repair,
    /// A flush after a restart.
    Restarted,
    /// A snapshot file, which replaces the index.
    File,
}

/// Each step writes one range of keys, deletes another, and takes a snapshot. The first is number 1.
pub(super) const STEPS: [(Kind, Range<u32>, Range<u32>); 11] = [
    (Kind::Flush, 0..60, 0..0),
    // The tables with only new keys are moved.
    (Kind::Compacted, 50..90, 0..3),
    (Kind::Flush, 90..100, 52..54),
    (Kind::Flush, 1..2, 95..97),
    // The table of tombstones is split.
    (Kind::Compacted, 0..0, 10..90),
    (Kind::Repair, 20..25, 4..6),
    (Kind::Flush, 25..30, 6..7),
    (Kind::Restarted, 30..35, 20..22),
    (Kind::File, 35..36, 7..8),
    (Kind::Flush, 40..45, 30..31),
    (Kind::Flush, 45..50, 40..42),
];

fn name(number: u32) -> String {
    format!("key-{number:03}")
}

pub(super) fn objects_after(steps: usize) -> Objects {
    let mut objects = Objects::new();
    for (version, (_, written, deleted)) in (1..).zip(&STEPS[..steps]) {
        objects.extend(written.clone().map(|number| (name(number), version)));
        deleted.clone().for_each(|number| _ = objects.remove(&name(number)));
    }
    objects
}

fn record(version: u64) -> Record {
    Record::new(StoredEncoding::Raw, Version(version), &Body::Here(&VALUE), &[])
}

/// Returns the changes of a step, or all objects for a new index.
fn changes(step: usize, has_base: bool) -> Piece {
    let (before, after) = (objects_after(if has_base { step - 1 } else { 0 }), objects_after(step));
    let keys: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    let changed = keys.into_iter().filter(|key| before.get(*key) != after.get(*key));
    Piece::Changes(changed.map(|key| IndexChange::new(key, after.get(key).copied().map(record))).collect())
}

fn objects(step: usize) -> Piece {
    let mut bytes = Vec::new();
    for (key, version) in objects_after(step) {
        let record = record(version);
        let entry: Entry<'_> = record.entry(Key::new(key));
        entry.write(&mut bytes);
    }
    Piece::Objects(bytes)
}

fn start(root: &Path) -> (Engine, Option<Arc<IndexTree>>) {
    let journal = Journal::open(JournalOptions { directory: root.join(JOURNAL), ..options() }).unwrap();
    let index = journal.indexes().next().map(|(index, _)| Arc::clone(index));
    (journal.start(1, Vec::new(), |_| {}).unwrap(), index)
}

#[test]
#[ignore = "child process"]
fn run() {
    let root = PathBuf::from(std::env::var_os(ROOT_VARIABLE).expect("the parent sets it"));
    test_hooks::TABLE_BYTES_MIN.set(TABLE_BYTES).unwrap();
    let (mut engine, mut index) = start(&root);
    let mut turn = 0;
    // It stays alive, as it does during a scrub.
    let mut removed = None;
    for (step, (kind, ..)) in (1..).zip(STEPS) {
        if kind == Kind::Restarted {
            drop((engine, index));
            (engine, index) = start(&root);
            turn = 0;
        }
        turn += 1;
        let state = [step as u8];
        if kind == Kind::File {
            removed = index.take();
            engine.begin_snapshot(STAR, state.to_vec(), turn);
            engine.add_to_snapshot(objects(step));
        } else {
            let changes = changes(step, index.is_some());
            engine.begin_checkpoint(STAR, index.take(), (kind != Kind::Repair).then_some(&state[..]), turn);
            engine.add_to_snapshot(changes);
        }
        engine.write(turn, &mut state.to_vec(), 1);
        engine.add_to_snapshot(Piece::End(BTreeSet::new(), None));
        wait_until(|| engine.accepts_snapshot());
        if kind != Kind::File {
            index = Some(engine.take_checkpoint_result().flatten().expect("the flush succeeds"));
        }
        if kind != Kind::Repair {
            fs::create_dir(root.join(format!("{ACKNOWLEDGED}{step}"))).unwrap();
        }
        if let Some(index) = index.as_ref().filter(|_| kind == Kind::Compacted) {
            wait_until(|| index.request_compaction(step as u64));
        }
    }
    let removed = removed.expect("a snapshot file has replaced an index");
    assert!(!removed.path().exists(), "a later index has its directory");
    let mut open_files = fs::read_dir("/proc/self/fd").unwrap().flat_map(|entry| fs::read_link(entry?.path()));
    assert_eq!(open_files.find(|path| path.starts_with(removed.path())), None, "its space is not free");
    let steps = test_hooks::steps();
    assert!(!steps.contains(&0), "moves, merges and splits: {steps:?}");
}
