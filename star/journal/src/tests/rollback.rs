//! Tests of starts with an older copy of the journal or of a data disk.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use star_core::StarId;

use super::{
    DIRECTORY, TIMEOUT,
    crashes::run,
    disks::{directory, filled, with_disk},
    open,
    server::{Logging, Machine, STARS},
    sim_fs::{Crash, SimFs},
};
use crate::{
    DamageKind, Journal,
    fs::{FileSystem, Mode},
};

type Files = BTreeMap<String, Vec<u8>>;

fn put_back(fs: &SimFs, directory: impl AsRef<Path>, files: &Files) {
    let directory = directory.as_ref();
    fs.list(directory).unwrap().iter().for_each(|path| fs.remove(path).unwrap());
    for (name, bytes) in files {
        fs.open(&directory.join(name), Mode::Write).unwrap().write_all_at(bytes, 0).unwrap();
    }
}

fn write_more(machine: &mut Machine) {
    run(machine.start(None), false, |server| {
        server.logging = Logging::ByReference;
        server.write(3).and_then(|()| server.snapshot(StarId(0)))
    });
}

/// Starts the journal as a server whose stars never resume, and writes some batches. Returns its void incarnations.
fn start_without_confirmation(fs: &SimFs, incarnation: u64) -> Option<u64> {
    let mut journal = open(fs).unwrap();
    let void = journal.void_incarnations(incarnation);
    journal.hold_value_files();
    let engine = journal.start(STARS, Vec::new(), |_| {}).unwrap();
    assert_eq!(engine.unreferenced(engine.shared.values.lengths().into_keys()), [0; 0]);
    for turn in 1..=10 {
        engine.write(turn, &mut b"records".to_vec(), 1);
        assert!(engine.wait_for(turn, TIMEOUT));
    }
    void
}

#[test]
fn an_older_journal_changes_nothing_on_its_disk_however_often_it_starts() {
    let fs = SimFs::new();
    let mut machine = filled(&fs);
    let disk = directory(&fs, "/one");
    let older = fs.files(DIRECTORY);
    write_more(&mut machine);
    let (newest, values) = (fs.files(DIRECTORY), fs.files(&disk));
    let last_file = open(&fs).unwrap().values().lengths().into_keys().next_back().unwrap();
    put_back(&fs, DIRECTORY, &older);
    for incarnation in 7..12 {
        let journal = open(&fs).unwrap();
        assert!(journal.damage()[0].what.contains("older copy"), "{:?}", journal.damage());
        assert!(journal.log().skip(1).any(|records| records.is_none()), "the log has a gap");
        assert!(journal.values().last() > last_file);
        drop(journal);
        assert_eq!(start_without_confirmation(&fs, incarnation), Some(7));
        assert!(fs.files(&disk) == values);
    }
    put_back(&fs, DIRECTORY, &newest);
    assert_eq!(machine.promise.check(&fs), Ok(()));
}

#[test]
fn a_copy_of_a_running_journal_is_older_after_one_acknowledged_value() {
    let fs = SimFs::new();
    let mut machine = filled(&fs);
    let mut older = Files::new();
    run(machine.start(None), true, |server| {
        server.logging = Logging::ByReference;
        server.write(1)?;
        older = fs.files(DIRECTORY);
        server.write(1)
    });
    assert_eq!(machine.promise.check(&fs), Ok(()));
    put_back(&fs, DIRECTORY, &older);
    assert_eq!(open(&fs).unwrap().log().last(), Some(None));
}

#[test]
fn a_journal_from_before_the_first_generation_is_older() {
    let fs = SimFs::new();
    let mut machine = filled(&fs);
    let disk = directory(&fs, "/one");
    for directory in [Path::new(DIRECTORY), &disk] {
        let mut files = fs.files(directory);
        files.retain(|name, _| !name.starts_with("generation-"));
        put_back(&fs, directory, &files);
    }
    let older = fs.files(DIRECTORY);
    write_more(&mut machine);
    assert_eq!(machine.promise.check(&fs), Ok(()));
    put_back(&fs, DIRECTORY, &older);
    assert_eq!(start_without_confirmation(&fs, 7), Some(7));
}

#[test]
fn an_older_journal_that_starts_without_its_disk_never_catches_up_with_it() {
    let fs = SimFs::new();
    let mut machine = filled(&fs);
    let older = fs.files(DIRECTORY);
    write_more(&mut machine);
    put_back(&fs, DIRECTORY, &older);
    fs.rename("/one".as_ref(), "/unmounted".as_ref()).unwrap();
    (1..5).for_each(|incarnation| assert_eq!(start_without_confirmation(&fs, incarnation), None));
    fs.rename("/unmounted".as_ref(), "/one".as_ref()).unwrap();
    assert_eq!(start_without_confirmation(&fs, 5), Some(5));
}

#[test]
fn a_journal_from_before_its_data_disk_is_told_from_other_journals() {
    let fs = SimFs::new();
    let open_after = |incarnation| {
        let journal = Journal::open_on(Arc::new(fs.clone()), with_disk(&fs)).unwrap();
        journal.set_last_incarnation(incarnation);
        journal
    };
    start_without_confirmation(&fs, 1);
    let older = fs.files(DIRECTORY);
    for incarnation in [2, 3] {
        let journal = open_after(incarnation);
        journal.check_unlisted_disks().unwrap();
        drop(journal.start(STARS, Vec::new(), |_| {}).unwrap());
    }
    put_back(&fs, DIRECTORY, &older);
    for incarnation in [1, 2] {
        let error = open_after(incarnation).check_unlisted_disks().unwrap_err();
        assert!(error.to_string().contains("older copy"), "{error}");
    }
    // An empty journal, one that has used the directory and given it up, and that of a replacement.
    for incarnation in [0, 3, 9] {
        open_after(incarnation).check_unlisted_disks().unwrap();
    }
}

#[test]
fn a_journal_with_batches_that_the_other_copy_lacks_is_not_called_older() {
    let fs = SimFs::new();
    filled(&fs);
    let disk = directory(&fs, "/one");
    let journal = open(&fs).unwrap();
    let engine = journal.start(STARS, Vec::new(), |_| {}).unwrap();
    let fs_before = fs.crash(Crash::Kill);
    engine.write(1, &mut b"records".to_vec(), 1);
    assert!(engine.wait_for(1, TIMEOUT));
    drop(engine);
    // The other copy continues from before the last batch, which the disk has not recorded.
    assert_eq!(start_without_confirmation(&fs_before, 7), None);
    put_back(&fs, &disk, &fs_before.files(&disk));
    for _ in 0..2 {
        let what = open(&fs).unwrap().damage()[0].what.clone();
        assert!(what.contains("have each had writes"), "{what}");
        assert_eq!(start_without_confirmation(&fs, 7), Some(7));
    }
}

#[test]
fn an_older_journal_that_was_incomplete_does_not_empty_its_disk() {
    let fs = SimFs::new();
    let mut machine = filled(&fs);
    let mut older = fs.files(DIRECTORY);
    older.insert("incomplete".to_owned(), Vec::new());
    write_more(&mut machine);
    put_back(&fs, DIRECTORY, &older);
    assert!(matches!(open(&fs), Err(crate::JournalError::Unusable { .. })));
}

#[test]
fn an_older_disk_is_left_alone_until_the_operator_accepts_it() {
    let fs = SimFs::new();
    let mut machine = filled(&fs);
    let disk = directory(&fs, "/one");
    let older = fs.files(&disk);
    write_more(&mut machine);
    put_back(&fs, &disk, &older);
    let journal = open(&fs).unwrap();
    assert!(journal.values().lacks_disks() && journal.damage()[0].what.contains("older copy"));
    drop(journal.start(STARS, Vec::new(), |_| {}).unwrap());
    assert!(fs.files(&disk) == older);

    let journal = open(&fs).unwrap().accept_older_disks().unwrap();
    assert!(journal.values().bytes() > 0 && journal.damage().iter().all(|damage| damage.kind == DamageKind::Values));
    drop(journal.start(STARS, Vec::new(), |_| {}).unwrap());
    assert!(!open(&fs).unwrap().values().lacks_disks());
}

#[test]
fn a_damaged_generation_costs_nothing() {
    let fs = SimFs::new();
    filled(&fs);
    let disk = directory(&fs, "/one");
    let name = crate::value_log::generation_name(&disk).text();
    for (path, at) in
        [Path::new(DIRECTORY), &disk].into_iter().flat_map(|one| [9, 4_105].map(|at| (one.join(&name), at)))
    {
        fs.flip(&path, at);
        let journal = open(&fs).unwrap();
        assert!(journal.damage().iter().all(|damage| damage.kind == DamageKind::Corrected), "{:?}", journal.damage());
        drop(journal.start(STARS, Vec::new(), |_| {}).unwrap());
        assert_eq!(open(&fs).unwrap().damage(), []);
    }
}
