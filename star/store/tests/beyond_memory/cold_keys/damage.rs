//! Tests of what servers and tools read of damaged key indexes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::mpsc,
};

use star_core::Version;
use star_journal::{DamageKind, JournalError, KeyRange};
use star_test_support::PausePoint;
use xxhash_rust::xxh3::xxh3_128;

use super::*;

#[test]
fn a_damaged_table_reads_as_damage_and_never_as_absent() {
    let stopped = with_flushes();
    let tables = files_in(&index_directories(&stopped)[0].join("tables"));
    flip_bit(tables.iter().max_by_key(|table| table.metadata().unwrap().len()).unwrap(), 100);
    let mut server = start(stopped);
    let mut damaged = 0;
    for key in (0..KEYS).map(name) {
        if server.fetch(&key, true) == Availability::Damaged {
            damaged += 1;
        } else {
            server.read(&key);
        }
    }
    assert!((1..200).contains(&damaged), "{damaged} keys are unreadable");
    assert_eq!(server.index().damaged_stars.len(), 1);
}

#[test]
fn read_ahead_ends_with_the_replay_and_leaves_damage_to_it() {
    let stopped = with_flushes();
    for index in index_directories(&stopped) {
        let tables = files_in(&index.join("tables"));
        flip_bit(tables.iter().max_by_key(|table| table.metadata().unwrap().len()).unwrap(), 100);
    }
    let (journal, _) = Journal::open_to_read(&stopped.journal_path(), &[]).unwrap();
    let (sender, taken) = mpsc::channel();
    let endless = (0..KEYS).cycle().map(|number| Key::new(name(number))).map(|key| (key.star(STARS), key));
    let keys = endless.inspect(move |_| sender.send(()).unwrap());
    assert_eq!(journal.with_read_ahead(keys, || taken.iter().nth(2 * KEYS as usize)), Some(()));
    assert!(journal.indexes().all(|(tree, _)| tree.damaged_since().is_none()));
}

/// What a tool reads of the index of star 0.
struct Salvaged {
    versions: BTreeMap<Key, Version>,
    gaps: Vec<KeyRange>,
}

impl Salvaged {
    /// `None` if the tool cannot open the index. Checks that it has every object that a lookup finds.
    fn read(stopped: &Stopped) -> Option<Self> {
        let (journal, ..) = Journal::open_to_read(&stopped.journal_path(), &[]).unwrap();
        let (index, _) = journal.indexes().find(|(index, _)| index.star() == StarId(0))?;
        let mut versions = BTreeMap::new();
        let gaps = index.salvage(&KeyRange::new("", None), |key, record| _ = versions.insert(key, record.version()));
        for key in (0..KEYS).map(name) {
            if let Ok(found) = index.get(&key) {
                assert_eq!(versions.get(&Key::new(&key)).copied(), found.map(|record| record.version()), "{key}");
            }
        }
        Some(Self { versions, gaps: gaps.unwrap() })
    }

    /// Counts the keys that differ from those of the intact index. Checks that each is in a gap.
    fn count_losses(&self, intact: &Self) -> usize {
        let keys: BTreeSet<&Key> = self.versions.keys().chain(intact.versions.keys()).collect();
        let lost: Vec<_> = keys.into_iter().filter(|key| self.versions.get(key) != intact.versions.get(key)).collect();
        for key in &lost {
            assert!(self.gaps.iter().any(|gap| gap.contains(key.as_str().as_bytes())), "{key} is lost silently");
        }
        lost.len()
    }
}

/// Returns a stopped server whose tables overlap, and have replaced and deleted each other's keys. Also returns those of star 0.
fn with_overlapping_tables() -> (Stopped, Vec<PathBuf>) {
    let mut server = start(few_entries());
    server.write_all(1, 100);
    // The compactor merges a few flushes at a time, so one of these rounds leaves several tables.
    for round in 2.. {
        for number in (round..KEYS).step_by(9) {
            server.write(&name(number), round, 100);
        }
        server.fetch(&name(round * 7), false);
        server.delete(&name(round * 7));
        server.flush_all();
        let stopped = stop_without_unused_tables(server);
        let tables = files_in(&index_directories(&stopped).into_iter().min().unwrap().join("tables"));
        if tables.len() > 1 {
            return (stopped, tables);
        }
        server = start(stopped);
    }
    unreachable!("the rounds do not end")
}

#[test]
fn salvage_loses_only_the_damaged_block_wherever_it_is() {
    let (stopped, tables) = with_overlapping_tables();
    let table = tables.into_iter().max_by_key(|table| table.metadata().unwrap().len()).unwrap();
    let intact = Salvaged::read(&stopped).unwrap();
    let mut losses = Vec::new();
    for offset in (100..table.metadata().unwrap().len() * 3 / 4).step_by(4_000) {
        flip_bit(&table, offset);
        losses.push(Salvaged::read(&stopped).expect("a tool opens it").count_losses(&intact));
        flip_bit(&table, offset);
    }
    // A block has about 30 objects.
    assert!(losses.iter().any(|lost| *lost > 0) && losses.iter().all(|lost| *lost < 45), "{losses:?}");
}

#[test]
fn salvage_loses_nothing_with_the_metadata_of_a_table() {
    let (stopped, tables) = with_overlapping_tables();
    let intact = Salvaged::read(&stopped).unwrap();
    for table in &tables {
        for from_end in [10, 100, 600] {
            let offset = table.metadata().unwrap().len() - from_end;
            flip_bit(table, offset);
            let damaged = fs::read(table).unwrap();
            let salvaged = Salvaged::read(&stopped).expect("a tool opens it");
            assert!(salvaged.versions == intact.versions && salvaged.gaps.is_empty(), "{table:?} at {offset}");
            assert!(fs::read(table).unwrap() == damaged, "a tool changes nothing");

            let (_, errors) = Journal::open_to_read(&stopped.journal_path(), &[]).unwrap();
            let named = format!("tables/{} is missing or not intact", table.file_name().unwrap().display());
            assert!(matches!(&errors[..], [error] if error.to_string().contains(&named)), "{errors:?}");
            let of_server = Journal::open(JournalOptions::new(stopped.journal_path())).unwrap();
            assert!(of_server.indexes().all(|(index, _)| index.star() != StarId(0)));
            assert!(of_server.damage()[0].what.contains(&named));
            flip_bit(table, offset);
        }
    }
}

#[test]
fn salvage_reports_the_range_of_a_truncated_or_missing_table_and_reads_the_others() {
    let (stopped, tables) = with_overlapping_tables();
    let intact = Salvaged::read(&stopped).unwrap();
    let mut in_first_halves = 0;
    let mut in_other_tables = 0;
    for table in &tables {
        let bytes = fs::read(table).unwrap();
        fs::write(table, &bytes[..bytes.len() / 2]).unwrap();
        let truncated = Salvaged::read(&stopped).expect("a tool opens it");
        fs::remove_file(table).unwrap();
        let missing = Salvaged::read(&stopped).expect("a tool opens it");
        let losses = [&truncated, &missing].map(|salvaged| salvaged.count_losses(&intact));
        assert!(losses[0] <= losses[1], "{losses:?}");
        in_first_halves += losses[1] - losses[0];
        in_other_tables += missing.versions.len();
        fs::write(table, bytes).unwrap();
    }
    assert!(in_first_halves > 0 && in_other_tables > intact.versions.len() / 2);
}

#[test]
fn a_damaged_index_is_kept_until_its_star_is_served_again() {
    let mut stopped = with_flushes();
    stopped.settings.scrub_rate = 1 << 30;
    let directory = index_directories(&stopped).into_iter().min().unwrap();
    let table = files_in(&directory.join("tables")).into_iter().max_by_key(|table| table.metadata().unwrap().len());
    flip_bit(table.as_ref().unwrap(), 100);
    let kept = stopped.journal_path().join("index-0-0/tables").join(table.unwrap().file_name().unwrap());
    let mut server = start(stopped);
    (0..KEYS).for_each(|number| _ = server.fetch(&name(number), false));
    assert_eq!(server.index().damaged_stars, [StarId(0)]);

    server.store.set_serving(StarId(0), false);
    server.store.drop_cold_keys(StarId(0));
    assert_eq!(server.store.journal_usage().unwrap().repairs, 1);
    server.idle_until("a snapshot replaces the index", |_| !directory.exists());
    let passes = server.store.journal_usage().unwrap().scrub_passes;
    server
        .idle_until("the files are checked", |server| server.store.journal_usage().unwrap().scrub_passes > passes + 1);
    assert!(kept.exists());
    server.store.set_serving(StarId(0), true);
    server.idle_until("the damaged index is removed", |_| !kept.exists());
}

/// Returns `current`, the manifest that it names, and the copy.
fn manifest_files(directory: &Path) -> [PathBuf; 3] {
    let number = u64::from_le_bytes(fs::read(directory.join("current")).unwrap()[..8].try_into().unwrap());
    ["current", &format!("v{number}"), "manifest-copy"].map(|name| directory.join(name))
}

/// Opens the journal as a server does. Returns the kinds of its damage, and the number of its indexes.
fn open_as_server(stopped: &Stopped) -> (Vec<DamageKind>, usize) {
    let journal = Journal::open(JournalOptions::new(stopped.journal_path())).unwrap();
    (journal.damage().iter().map(|damage| damage.kind).collect(), journal.indexes().count())
}

#[test]
fn a_damaged_or_lost_manifest_is_replaced_by_its_copy() {
    let (stopped, _) = with_overlapping_tables();
    let intact = Salvaged::read(&stopped).unwrap();
    for file in manifest_files(&index_directories(&stopped).into_iter().min().unwrap()) {
        let bytes = fs::read(&file).unwrap();
        let check = |expected: &[DamageKind]| {
            let damaged = fs::read(&file).ok();
            let salvaged = Salvaged::read(&stopped).expect("a tool opens it");
            assert!(salvaged.versions == intact.versions && salvaged.gaps.is_empty(), "{file:?}");
            assert!(fs::read(&file).ok() == damaged, "a tool changes nothing");
            assert_eq!(open_as_server(&stopped), (expected.to_vec(), STARS.into()), "{file:?}");
            assert!(fs::read(&file).unwrap() == bytes, "a server restores {file:?}");
        };
        for offset in (0..bytes.len() - 1).step_by(bytes.len() / 12) {
            flip_bit(&file, offset as u64);
            check(&[DamageKind::Corrected]);
        }
        fs::write(&file, "").unwrap();
        check(&[DamageKind::Corrected]);
        fs::remove_file(&file).unwrap();
        check(if file.ends_with("manifest-copy") { &[] } else { &[DamageKind::Corrected] });
    }
    start(stopped).read_all();
}

#[test]
fn without_a_recent_copy_a_damaged_manifest_is_reported_and_the_tables_stay() {
    let mut server = start(with_flushes());
    let directory = index_directories(&server.state).into_iter().min().unwrap();
    let old = server.state.directory.path().join("old");
    server.store.request_snapshot(StarId(0));
    server.idle_until("a flush", |server| server.store.has_requested_snapshot(StarId(0)));
    fs::copy(directory.join("manifest-copy"), &old).unwrap();
    server.flush_all();
    let stopped = server.stop();
    let [current, manifest, copy] = manifest_files(&directory);
    let tables = files_in(&directory.join("tables")).len();
    let check = || {
        let before = fs::read(&current).ok();
        assert_eq!(open_as_server(&stopped), (vec![DamageKind::Snapshot(StarId(0))], usize::from(STARS) - 1));
        assert_eq!(files_in(&directory.join("tables")).len(), tables);
        assert_eq!(fs::read(&current).ok(), before);
    };
    fs::remove_file(&copy).unwrap();
    for offset in (0..manifest.metadata().unwrap().len()).step_by(13) {
        flip_bit(&manifest, offset);
        check();
        flip_bit(&manifest, offset);
    }
    let intact = fs::read(&current).unwrap();
    fs::remove_file(&current).unwrap();
    check();
    fs::rename(old, copy).unwrap();
    check();
    fs::write(&current, intact).unwrap();
    start(stopped).read_all();
}

#[test]
fn a_running_server_replaces_a_damaged_manifest_or_copy() {
    let mut stopped = with_flushes();
    stopped.settings.scrub_rate = 1 << 30;
    let directory = index_directories(&stopped).into_iter().min().unwrap();
    let mut server = start(stopped);
    for (repairs, name) in [(1, "current"), (2, "manifest-copy")] {
        // A compaction may replace the file before the scrubber has seen it.
        server.idle_until("the file is repaired", |server| {
            let usage = server.store.journal_usage().unwrap();
            if usage.repairs < repairs && usage.damaged_files == 0 {
                let _ = fs::remove_file(directory.join(name));
            }
            usage.repairs >= repairs
        });
    }
    let stopped = server.stop();
    assert_eq!(open_as_server(&stopped).1, usize::from(STARS));
    start(stopped).read_all();
}

#[test]
fn a_running_server_notices_a_removed_table_without_a_read() {
    let stopped = with_flushes();
    assert_eq!(stopped.settings.scrub_rate, 0);
    let directory = index_directories(&stopped).into_iter().min().unwrap();
    let _pause = PausePoint::new(stopped.directory.path(), "index-compaction");
    let mut server = start(stopped);
    files_in(&directory.join("tables")).iter().for_each(|table| fs::remove_file(table).unwrap());
    server.idle_until("the index counts as damaged", |server| server.index().damaged_stars == [StarId(0)]);
}

#[test]
fn salvage_reads_the_rest_of_an_index_whose_tables_are_all_truncated() {
    let (stopped, tables) = with_overlapping_tables();
    let intact = Salvaged::read(&stopped).unwrap();
    for table in &tables {
        let bytes = fs::read(table).unwrap();
        fs::write(table, &bytes[..bytes.len() / 2]).unwrap();
    }
    let salvaged = Salvaged::read(&stopped).expect("a tool opens it");
    assert!(salvaged.count_losses(&intact) > 0 && salvaged.versions.len() > intact.versions.len() / 4);
}

#[test]
fn an_index_replaces_its_lost_snapshot_file() {
    let stopped = with_flushes();
    stopped.files("star-").iter().for_each(|file| fs::remove_file(file).unwrap());
    start(stopped).read_all();
}

#[test]
fn an_index_of_a_newer_format_is_refused_before_any_index_is_changed() {
    let stopped = with_flushes();
    let indexes = index_directories(&stopped);
    let path = indexes.last().unwrap().join("manifest-copy");
    let (number, manifest, mut header): (u64, Vec<u8>, Vec<u8>) =
        star_core::message::from_postcard(&std::fs::read(&path).unwrap()[16..]).unwrap();
    header[0] += 1;
    let mut body = Vec::new();
    star_core::message::to_postcard(&(number, manifest, header), &mut body);
    std::fs::write(path, [&xxh3_128(&body).to_le_bytes()[..], &body].concat()).unwrap();
    // Opening an index removes the tables that its manifest does not name.
    let unused: Vec<_> = indexes.iter().map(|index| index.join("tables/999999")).collect();
    unused.iter().for_each(|table| std::fs::write(table, b"").unwrap());

    let opened = Journal::open(JournalOptions::new(stopped.journal_path()));
    assert!(matches!(opened, Err(JournalError::NewerFormat { .. })));
    assert!(matches!(Journal::open_to_read(&stopped.journal_path(), &[]), Err(JournalError::NewerFormat { .. })));
    assert!(unused.iter().all(|table| table.exists()));
}

mod soak {
    use super::*;

    #[test]
    fn no_single_byte_of_a_table_keeps_a_tool_from_opening_its_index() {
        let (stopped, tables) = with_overlapping_tables();
        let intact = Salvaged::read(&stopped).unwrap();
        for table in &tables {
            // The header, the block index, the filter and the metadata are at the end.
            let bytes = table.metadata().unwrap().len();
            for offset in (bytes.saturating_sub(4_000)..bytes).step_by(97) {
                flip_bit(table, offset);
                Salvaged::read(&stopped).unwrap_or_else(|| panic!("{table:?} at {offset}")).count_losses(&intact);
                let (journal, _) = Journal::open_to_read(&stopped.journal_path(), &[]).unwrap();
                let (index, _) = journal.indexes().next().unwrap();
                let number: u64 = table.file_name().unwrap().to_str().unwrap().parse().unwrap();
                let is_named = index.verify_tables().unwrap() == [number];
                assert!(is_named || journal.damage()[0].what.contains(&format!("tables/{number} ")));
                flip_bit(table, offset);
            }
        }
    }
}
