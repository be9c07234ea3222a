//! Makes a recovered journal writable: syncs the recovered write-ahead log, and reopens its last file or creates a new one.

use std::{collections::BTreeSet, io, sync::Arc};

use parking_lot::{Condvar, Mutex};
use star_core::{
    StarId,
    damage::{JournalFindings, start_command},
};

use crate::{
    Event, Journal, JournalOptions,
    archive::archives,
    checkpoint::CheckpointFile,
    directory::{Directory, Name},
    disk_health::DiskHealth,
    error::DamageKind,
    format::FORMAT,
    fs::Mode,
    key_index::Registry,
    migrate,
    retention::Retention,
    scrubber::ScrubPosition,
    shared::{Ballast, Gauges, Shared},
    wal::{Log, recovery::Recovered},
};

/// Builds the state that the threads of a running journal share.
pub(crate) fn prepare(
    journal: Journal,
    stars: u16,
    referenced: Vec<BTreeSet<u32>>,
    ballast: Ballast,
    notify: Box<dyn Fn(Event) + Send + Sync>,
) -> io::Result<(Shared, CheckpointFile)> {
    let mut retention = initial_retention(&journal, stars, referenced);
    if let Some(rollback) = journal.rollback {
        journal.values.record_rollback(rollback)?;
    }
    let findings = findings(&journal);
    let indexes = Registry::new(&journal.listing, journal.indexes().map(|(index, _)| Arc::clone(index)));
    let Journal {
        options, directory, lock, listing, is_incomplete, lacks_end, values, log, checkpoint, damage, ..
    } = journal;
    if !lacks_end {
        migrate::record_mount(&directory, &listing, &log)?;
    }
    if log.segments.is_empty() {
        directory.sync_parents()?;
    }
    if let Some(records) = checkpoint.records.as_ref().filter(|records| !log.damaged.is_empty() && log.uses(records)) {
        // The next checkpoint overwrites these records, and later recoveries need them too.
        records.save(&directory, log.last_file + 1)?;
        retention.saved_checkpoints.insert(log.last_file + 1);
    }
    let mut file = CheckpointFile::open(&directory, &checkpoint)?;
    let is_new_needed = !damage.is_empty() || is_incomplete;
    let log = open_log(&options, &directory, log, checkpoint.watermark, is_new_needed, is_incomplete, &mut retention)?;
    if !lacks_end {
        directory.mark_unsynced(options.sync_within.is_some())?;
    }
    // This also covers renames that a killed process left unsynced.
    directory.sync()?;
    migrate::remove_old_files(&directory, &listing)?;
    file.write_watermark(log.durable);
    values.set_durable_batch(log.durable);
    values.advance_generations(false);
    let shared = Shared {
        gauges: Gauges {
            current_bytes: log.bytes().into(),
            log_bytes_max: u64::MAX.into(),
            is_incomplete: is_incomplete.into(),
            lacks_end: lacks_end.into(),
            ..Gauges::default()
        },
        options,
        scrub_position: ScrubPosition::load(&directory),
        directory,
        reclaiming: Mutex::default(),
        log: Mutex::new(log),
        retention: Mutex::new(retention),
        waiting: Mutex::default(),
        ballast: Mutex::new(ballast),
        has_work: Condvar::new(),
        is_synced: Condvar::new(),
        values,
        indexes,
        findings,
        health: DiskHealth::default(),
        notify,
        lock: Mutex::new(lock),
    };
    shared.update(|_| ());
    shared.indexes.measure(&shared);
    Ok((shared, file))
}

fn initial_retention(journal: &Journal, stars: u16, mut referenced: Vec<BTreeSet<u32>>) -> Retention {
    let last_old_values = journal.values.last();
    let mut retention = Retention::new(&journal.options, stars, journal.log.damaged.clone(), last_old_values);
    let saved = journal.listing.names.iter().filter_map(|name| match name {
        Name::SavedCheckpoint(file) => Some(*file),
        _ => None,
    });
    retention.saved_checkpoints.extend(saved);
    retention.hold = journal.hold.clone();
    let is_log_complete = !matches!(journal.log().next(), Some(None));
    for star in (0..stars).map(StarId) {
        let snapshot = journal.snapshots.binary_search_by_key(&star, |snapshot| snapshot.star).ok();
        let snapshot = snapshot.map(|index| &journal.snapshots[index]);
        let referenced = referenced.get_mut(usize::from(star.0)).map_or_default(std::mem::take);
        match snapshot.and_then(|snapshot| Some((snapshot, snapshot.needed_from?))) {
            Some((snapshot, needed_from)) => {
                retention.found_snapshot(star, needed_from, snapshot.stat(), referenced);
            }
            None => referenced.into_iter().for_each(|file| retention.log_value(star, file, 0)),
        }
        if snapshot.map_or(!is_log_complete && !journal.is_incomplete, |snapshot| snapshot.damage.is_some()) {
            retention.snapshot_is_damaged(star);
        }
    }
    retention
}

/// Makes the recovered batches durable, and opens the file for the next one.
fn open_log(
    options: &JournalOptions,
    directory: &Directory,
    recovered: Recovered,
    watermark: u64,
    is_new_needed: bool,
    is_incomplete: bool,
    retention: &mut Retention,
) -> io::Result<Log> {
    let Recovered { mut segments, last, last_file, ends_in_gap, damaged, .. } = recovered;
    // An imported journal skips batch 1, which stands for everything that the store had before.
    let after = last.max(is_incomplete.into());
    let newest = segments.pop();
    segments.drain(..).for_each(|segment| retention.seal(segment.extent()));
    let mut previous = 0;
    match newest.map(|newest| (newest.header, newest)) {
        Some((Some(header), newest)) if !damaged.contains(&newest.number) && newest.number == last_file => {
            let log = Log::resume(options, directory, newest, header, watermark)?;
            if !is_new_needed && header.format == FORMAT && log.suits_file_system()? {
                retention.current = log.number;
                return Ok(log);
            }
            previous = header.chain.salt().unwrap_or(0);
            retention.seal(log.extent()?);
        }
        Some((_, newest)) => {
            // The sync of a damaged file may fail. Later recoveries then report what it has lost.
            let _ = directory.fs.open(&directory.path_of(Name::Log(newest.number)), Mode::Read)?.sync_all();
            retention.seal(newest.extent());
        }
        None => {}
    }
    retention.current = last_file + 1;
    Log::begin(options, directory, (last_file + 1, after), previous, ends_in_gap)
}

/// Returns what the start has found.
fn findings(journal: &Journal) -> JournalFindings {
    let path = &journal.directory.path;
    let mut findings = JournalFindings {
        directory: std::path::absolute(path).as_ref().unwrap_or(path).display().to_string(),
        start_command: start_command().map(str::to_owned),
        is_older_copy: journal.rollback.is_some(),
        has_diverged: journal.rollback.is_some_and(|rollback| rollback.has_diverged),
        ..JournalFindings::default()
    };
    // Only the snapshots that are key indexes are directories.
    findings.has_unusable_index =
        journal.damage.iter().any(|damage| matches!(damage.kind, DamageKind::Snapshot(_)) && damage.path.is_dir());
    findings.unused_copies = journal.values.unused_roots();
    findings.archives = archives(journal);
    findings
}
