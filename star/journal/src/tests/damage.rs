//! Tests that opening a journal detects corrupt, truncated and missing log, checkpoint, snapshot and value files, and recovers the rest.

use std::{collections::BTreeSet, sync::Arc};

use rustix::io::Errno;
use star_core::{
    Key, StarId, Version,
    store::{StoredEncoding, ValueFault},
};

use super::{
    DIRECTORY, TIMEOUT, open, options, path,
    server::Machine,
    sim_fs::{Crash, SimFs},
    summary, wait_until,
};
use crate::{
    Body, DamageKind, Engine, Entry, Journal, JournalError, JournalOptions, Piece,
    fs::{BLOCK, FileSystem},
};

type Spoil<'a> = &'a dyn Fn(&SimFs);

pub(super) fn start(fs: &SimFs) -> Engine {
    open(fs).unwrap().start(1, Vec::new(), |_| {}).unwrap()
}

/// Writes each letter as a batch of 100 bytes. A capital is the checkpoint of the batch before it.
pub(super) fn write(engine: &Engine, letters: &str) {
    for letter in letters.bytes() {
        let turn = engine.ackable_turn();
        if letter.is_ascii_uppercase() {
            engine.checkpoint(turn, &[letter]);
        } else {
            engine.write(turn + 1, &mut vec![letter; 100], 1);
            wait_until(|| engine.ackable_turn() > turn);
        }
    }
}

fn journal(letters: &str) -> SimFs {
    let fs = SimFs::new();
    write(&start(&fs), letters);
    fs
}

/// Three log files: a to f, g to l, and m to o.
const LETTERS: &str = "abcdefghijklmno";

/// Returns the offset of a file's batch with this index.
pub(super) fn batch(index: usize) -> usize {
    (2 + index) * BLOCK
}

/// Checks the log of a damaged journal, that later recoveries find the same, and that they do not change the damaged files.
#[track_caller]
fn assert_damaged(fs: &SimFs, log: &str) {
    let before = fs.files(DIRECTORY);
    let journal = open(fs).unwrap();
    assert_eq!((summary(&journal).as_str(), journal.damage().is_empty(), journal.is_empty()), (log, false, false));
    drop(journal);
    assert!(fs.files(DIRECTORY) == before, "opening changes nothing");
    write(&start(fs), "xXyY");
    write(&start(fs), "zZ");
    assert_eq!(summary(&open(fs).unwrap()), format!("{log}xyz"));
    let after = fs.files(DIRECTORY);
    assert!(before.iter().filter(|(name, _)| name.starts_with("log-")).all(|(name, bytes)| after[name] == *bytes));
}

fn remove(fs: &SimFs, names: &[&str]) {
    names.iter().for_each(|name| fs.remove(&path(name)).unwrap());
}

#[test]
fn a_flipped_bit_in_the_log_costs_at_most_its_batch() {
    let sound = journal(LETTERS);
    for (file, letters) in [("log-1", "abcdef"), ("log-3", "mno")] {
        for (index, letter) in letters.char_indices() {
            // Magic, number, length, both checksums, and the first and last record byte.
            for at in [0, 8, 16, 24, 32, 40, 139] {
                let fs = sound.crash(Crash::Kill);
                fs.flip(&path(file), batch(index) + at);
                let damage = open(&fs).unwrap().damage().to_vec();
                assert_eq!((damage.len(), &damage[0].path, damage[0].offset), (1, &path(file), batch(index) as u64));
                assert_damaged(&fs, &LETTERS.replace(letter, "_"));
            }
        }
        // Each byte of both headers, including the format number.
        for at in (0..72).chain(BLOCK..BLOCK + 72) {
            let fs = sound.crash(Crash::Kill);
            fs.flip(&path(file), at);
            let journal = open(&fs).unwrap();
            assert_eq!((summary(&journal).as_str(), journal.damage()[0].kind), (LETTERS, DamageKind::Corrected));
        }
        let fs = sound.crash(Crash::Kill);
        fs.flip(&path(file), batch(0) + 140);
        assert_eq!(open(&fs).unwrap().damage(), [], "padding holds nothing");
    }
}

#[test]
fn missing_short_foreign_and_unreadable_log_files_are_gaps() {
    let sound = journal(LETTERS);
    let other = journal(LETTERS);
    let cut = |fs: &SimFs, file, bytes| fs.edit(&path(file), |file| file.truncate(bytes));
    let cases: [(Spoil<'_>, &str); 14] = [
        (&|fs| remove(fs, &["log-1"]), "_ghijklmno"),
        (&|fs| remove(fs, &["log-2"]), "abcdef_mno"),
        (&|fs| remove(fs, &["log-3"]), "abcdefghijkl_"),
        (&|fs| remove(fs, &["log-1", "log-2", "log-3"]), "_"),
        (&|fs| cut(fs, "log-2", batch(2) + 60), "abcdefgh_mno"),
        (&|fs| cut(fs, "log-3", batch(1)), "abcdefghijklm_"),
        (&|fs| cut(fs, "log-2", 0), "abcdef_mno"),
        (&|fs| cut(fs, "log-3", 0), "abcdefghijkl_"),
        (&|fs| fs.edit(&path("log-3"), |file| file[batch(2)..].fill(0)), "abcdefghijklmn_"),
        (&|fs| fs.make_unreadable(&path("log-2"), 0), LETTERS),
        (&|fs| fs.make_unreadable(&path("log-2"), 3), "abcdefg_ijklmno"),
        (&|fs| fs.make_unreadable(&path("log-3"), 7), LETTERS),
        (&|fs| (0..2).for_each(|block| fs.make_unreadable(&path("log-2"), block)), "abcdef_mno"),
        (&|fs| fs.edit(&path("log-1"), |file| *file = other.read(&path("log-1")).unwrap()), "_ghijklmno"),
    ];
    for (spoil, log) in cases {
        let fs = sound.crash(Crash::Kill);
        spoil(&fs);
        assert_damaged(&fs, log);
    }
}

#[test]
fn without_the_checkpoint_only_a_bad_last_batch_passes_for_torn() {
    let sound = journal("abc");
    remove(&sound, &["checkpoint"]);
    let fs = sound.crash(Crash::Kill);
    fs.flip(&path("log-1"), batch(2) + 50);
    assert_eq!((summary(&open(&fs).unwrap()).as_str(), open(&fs).unwrap().damage()), ("ab", &[][..]));
    fs.flip(&path("log-1"), batch(1) + 50);
    assert_damaged(&fs, "a_");
}

#[test]
fn a_damaged_checkpoint_never_overstates() {
    let sound = journal("abBcC");
    for at in [0, BLOCK, 2 * BLOCK, 2 * BLOCK + (256 << 10)].into_iter().flat_map(|slot| slot..slot + 41) {
        let fs = sound.crash(Crash::Kill);
        fs.flip(&path("checkpoint"), at);
        assert_eq!((summary(&open(&fs).unwrap()).as_str(), open(&fs).unwrap().damage()), ("abc", &[][..]));
        remove(&fs, &["log-1"]);
        assert!(["_C", "_B_"].contains(&summary(&open(&fs).unwrap()).as_str()), "the other slot is intact");
    }
}

#[test]
fn checkpoint_records_stand_in_for_their_lost_batch() {
    for (lost, log) in [(&[2][..], "ab_Cde"), (&[1, 2], "a_Cde"), (&[2, 3, 4], "ab_C_"), (&[3], "abc_e")] {
        let fs = journal("abcCde");
        lost.iter().for_each(|index| fs.flip(&path("log-1"), batch(*index)));
        assert_damaged(&fs, log);
    }
}

#[test]
fn a_gap_follows_checkpoint_records_if_their_batch_held_a_later_turn() {
    let fs = SimFs::new();
    let engine = start(&fs);
    let mut waiting = engine.shared.waiting.lock();
    waiting.turns = vec![b"a".to_vec(), b"b".to_vec()];
    waiting.turn = 2;
    drop(waiting);
    engine.checkpoint(1, b"A");
    drop(engine);
    fs.flip(&path("log-1"), batch(0));
    assert_damaged(&fs, "_A_");
}

#[test]
fn in_memory_the_checkpoint_follows_turns_that_the_server_wrote_itself() {
    let fs = SimFs::new();
    fs.state().image.is_memory = true;
    assert!(!open(&fs).unwrap().is_on_disk());
    write(&start(&fs), "abBc");
    remove(&fs, &["log-1"]);
    assert_damaged(&fs, "_B_");
}

#[test]
fn soon_lacks_its_end_after_a_restart_of_the_machine_a_remount_or_a_failed_sync() {
    let fs = journal("ab");
    let soon = JournalOptions { sync_within: Some(TIMEOUT), ..options() };
    let engine = Journal::open_on(Arc::new(fs.clone()), soon).unwrap().start(1, Vec::new(), |_| {}).unwrap();
    write(&engine, "cde");
    assert!(!open(&fs.crash(Crash::Kill)).unwrap().lacks_end());
    let remounted = fs.crash(Crash::Kill);
    remounted.state().image.mount += 1;
    assert!(open(&remounted).unwrap().lacks_end());

    let torn = fs.crash(Crash::Bytes);
    torn.flip(&path("log-1"), batch(3));
    let journal = open(&torn).unwrap();
    assert_eq!((summary(&journal).as_str(), journal.lacks_end(), journal.damage()), ("abc", true, &[][..]));
    torn.flip(&path("log-1"), batch(0));
    assert_damaged(&torn, "_bc");

    fs.state().fails_syncs = true;
    drop(engine);
    assert!(open(&fs.crash(Crash::Kill)).unwrap().lacks_end());
}

#[test]
fn an_imported_log_begins_with_a_gap_that_is_no_damage() {
    let fs = SimFs::new();
    let mut machine = Machine::new(fs.clone());
    let mut server = machine.start_with(options(), Some(5)).unwrap();
    assert_eq!(server.take_wanted_snapshots().unwrap().len(), 2);
    server.stop();
    let journal = open(&fs).unwrap();
    assert_eq!((journal.log().next(), journal.damage(), journal.is_incomplete()), (Some(None), &[][..], false));
}

/// A journal with a snapshot of 600 objects in 12 pieces, which fill two parity groups.
fn with_snapshot() -> SimFs {
    let fs = SimFs::new();
    let engine = start(&fs);
    engine.begin_snapshot(StarId(0), b"state".to_vec(), 1);
    write(&engine, "a");
    for piece in 0..12 {
        let mut objects = Vec::new();
        for number in 50 * piece + 1..=50 * (piece + 1) {
            let key = Key::new(format!("key-{number}").as_str());
            let value = u64::to_le_bytes(number).repeat(30);
            Entry {
                trailer: &[],
                key,
                encoding: StoredEncoding::Raw,
                version: Version(number),
                body: Body::Here(&value),
            }
            .write(&mut objects);
        }
        engine.add_to_snapshot(Piece::Objects(objects));
    }
    engine.add_to_snapshot(Piece::End(BTreeSet::new(), None));
    drop(engine);
    fs
}

#[track_caller]
fn assert_corrected(fs: &SimFs) {
    let journal = open(fs).unwrap();
    assert_eq!(journal.damage().iter().map(|damage| damage.kind).collect::<Vec<_>>(), [DamageKind::Corrected]);
    assert_eq!((journal.states().collect::<Vec<_>>(), journal.count()), (vec![&b"state"[..]], 600));
    let is_right = |(number, entry): (u64, Entry<'_>)| entry.body == Body::Here(&number.to_le_bytes().repeat(30));
    assert!((1..).zip(journal.objects_outside_indexes().flat_map(|(_, objects)| objects.flatten())).all(is_right));
}

#[test]
fn parity_corrects_one_bad_block_in_each_group_of_a_snapshot() {
    let sound = with_snapshot();
    let file = path("star-0");
    let bytes = sound.read(&file).unwrap().len();
    let spoiled = |spoil: &dyn Fn(&SimFs)| {
        let fs = sound.crash(Crash::Kill);
        spoil(&fs);
        fs
    };
    for block in 0..bytes.div_ceil(BLOCK) {
        assert_corrected(&spoiled(&|fs| fs.make_unreadable(&file, block)));
        assert_corrected(&spoiled(&|fs| fs.flip(&file, (block * BLOCK + 7 * block).min(bytes - 1))));
    }
    // The padding after the state has no checksum, and no meaning.
    (0..45).chain(48..100).chain(bytes - 60..bytes).for_each(|at| assert_corrected(&spoiled(&|fs| fs.flip(&file, at))));
    assert_corrected(&spoiled(&|fs| [3, 35].into_iter().for_each(|block| fs.make_unreadable(&file, block))));
    let fs = spoiled(&|fs| fs.edit(&file, |file| file.truncate(bytes - 5_000)));
    assert_corrected(&fs);
    let engine = start(&fs);
    assert_eq!((engine.wants_snapshot(0, &BTreeSet::new()), engine.usage().damaged_files), (Some(StarId(0)), 1));
}

#[test]
fn a_snapshot_beyond_correction_is_left_out_and_can_be_salvaged() {
    let fs = with_snapshot();
    let file = path("star-0");
    [5, 20].into_iter().for_each(|block| fs.flip(&file, block * BLOCK));
    let journal = open(&fs).unwrap();
    let bytes = fs.read(&file);
    assert_eq!((journal.states().count(), journal.objects_outside_indexes().count()), (0, 0));
    assert_eq!(journal.damage()[0].kind, DamageKind::Snapshot(StarId(0)));
    let salvaged: Vec<_> = journal.salvage().map(|(star, state, objects)| (star, state, objects.count())).collect();
    assert_eq!(salvaged, [(StarId(0), Some(&b"state"[..]), 536)]);
    drop(journal);
    write(&start(&fs), "b");
    assert_eq!(fs.read(&file), bytes);
}

#[test]
fn lost_value_files_are_damage_and_files_that_cannot_be_opened_are_not() {
    let sound = SimFs::new();
    let mut machine = Machine::new(sound.clone());
    let mut server = machine.start(None).unwrap();
    server.snapshot(StarId(1)).unwrap();
    server.stop();
    let fault = |journal: &Journal| {
        let entry = journal.objects_outside_indexes().flat_map(|(_, objects)| objects.flatten()).next().unwrap();
        journal.value_of(&entry).unwrap_err()
    };
    let losses: [&dyn Fn(&SimFs); 2] =
        [&|fs| remove(fs, &["values-1"]), &|fs| fs.edit(&path("values-1"), |file| file.truncate(9))];
    for lose in losses {
        let fs = sound.crash(Crash::Kill);
        lose(&fs);
        let journal = open(&fs).unwrap();
        assert_eq!((journal.damage()[0].kind, fault(&journal)), (DamageKind::Values, ValueFault::Damaged));
        assert_eq!(journal.values().last(), 1, "a new file must not get the number");
    }
    for error in [Errno::ACCESS, Errno::PERM, Errno::MFILE, Errno::NFILE, Errno::NOMEM] {
        for name in ["log-1", "star-1", "checkpoint"] {
            sound.state().refused = Some((name, error));
            assert!(matches!(open(&sound), Err(JournalError::Io { .. })), "{name}: {error}");
        }
        sound.state().refused = Some(("values-1", error));
        assert!(matches!(fault(&open(&sound).unwrap()), ValueFault::Inaccessible(_)));
    }
}
