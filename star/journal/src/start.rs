//! Makes a recovered journal writable: removes temporary files, syncs the recovered write-ahead log, reopens its last file or creates a new
//! one, and starts the background threads.

use std::{collections::BTreeSet, io, sync::Arc};

use parking_lot::{Condvar, Mutex};
use star_core::{StarId, planted::is_planted};

use crate::{
    Engine, Event, Journal, JournalError, JournalOptions,
    checkpoint::CheckpointFile,
    directory::{Directory, Name},
    disk_health::DiskHealth,
    disk_monitor::DiskMonitor,
    format::FORMAT,
    fs::Mode,
    key_index::Registry,
    migrate,
    retention::Retention,
    scrub_position::ScrubPosition,
    shared::{Ballast, Gauges, Shared},
    wal::{Log, recovery::Recovered},
};

impl Journal {
    /// Starts to write the journal. `referenced` has the value files that each star's snapshot and later records reference.
    /// The journal's threads call `notify`.
    ///
    /// After damage the log continues in a new file. Damaged files stay unchanged until snapshots make them unnecessary.
    pub fn start(
        mut self,
        stars: u16,
        referenced: Vec<BTreeSet<u32>>,
        notify: impl Fn(Event) + Send + Sync + 'static,
    ) -> Result<Engine, JournalError> {
        self.remove_obsolete()?;
        let path = self.directory.path.clone();
        let failed = || JournalError::io("write to", &path);
        // This comes first, because it frees space for the other steps on a full disk.
        let ballast = Ballast::adopt(&self.directory, &self.listing.leftovers).map_err(failed())?;
        if is_planted("old-files-removed-first") {
            migrate::remove_old_files(&self.directory, &self.listing).map_err(failed())?;
        }
        let monitor = DiskMonitor::start(&self.options, &self.directory, &self.values)?;
        let (shared, checkpoint) = self.prepare(stars, referenced, ballast, Box::new(notify)).map_err(failed())?;
        Engine::spawn(shared, checkpoint, monitor).map_err(JournalError::io("start a thread for", &path))
    }

    fn prepare(
        self,
        stars: u16,
        referenced: Vec<BTreeSet<u32>>,
        ballast: Ballast,
        notify: Box<dyn Fn(Event) + Send + Sync>,
    ) -> io::Result<(Shared, CheckpointFile)> {
        let mut retention = self.retention(stars, referenced);
        if let Some(rollback) = self.rollback {
            self.values.record_rollback(rollback)?;
        }
        let findings = self.findings();
        let indexes = Registry::new(&self.listing, self.indexes().map(|(index, _)| Arc::clone(index)));
        let Self {
            options, directory, lock, listing, is_incomplete, lacks_end, values, log, checkpoint, damage, ..
        } = self;
        if !lacks_end {
            migrate::record_mount(&directory, &listing, &log)?;
        }
        if log.segments.is_empty() {
            directory.sync_parents()?;
        }
        if let Some(records) =
            checkpoint.records.as_ref().filter(|records| !log.damaged.is_empty() && log.uses(records))
        {
            // The next checkpoint overwrites these records, and later recoveries need them too.
            records.save(&directory, log.last_file + 1)?;
            retention.saved_checkpoints.insert(log.last_file + 1);
        }
        let mut file = CheckpointFile::open(&directory, &checkpoint)?;
        let is_new_needed = !damage.is_empty() || is_incomplete;
        let log =
            open_log(&options, &directory, log, checkpoint.watermark, is_new_needed, is_incomplete, &mut retention)?;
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

    fn retention(&self, stars: u16, mut referenced: Vec<BTreeSet<u32>>) -> Retention {
        let last_old_values = self.values.last();
        let mut retention = Retention::new(&self.options, stars, self.log.damaged.clone(), last_old_values);
        let saved = self.listing.names.iter().filter_map(|name| match name {
            Name::SavedCheckpoint(file) => Some(*file),
            _ => None,
        });
        retention.saved_checkpoints.extend(saved);
        retention.hold = self.hold.clone();
        let is_log_complete = !matches!(self.log().next(), Some(None));
        for star in (0..stars).map(StarId) {
            let snapshot = self.snapshots.binary_search_by_key(&star, |snapshot| snapshot.star).ok();
            let snapshot = snapshot.map(|index| &self.snapshots[index]);
            let referenced = referenced.get_mut(usize::from(star.0)).map_or_default(std::mem::take);
            match snapshot.and_then(|snapshot| Some((snapshot, snapshot.needed_from?))) {
                Some((snapshot, needed_from)) => {
                    retention.found_snapshot(star, needed_from, snapshot.stat(), referenced);
                }
                None => referenced.into_iter().for_each(|file| retention.log_value(star, file, 0)),
            }
            if snapshot.map_or(!is_log_complete && !self.is_incomplete, |snapshot| snapshot.damage.is_some()) {
                retention.snapshot_is_damaged(star);
            }
        }
        retention
    }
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
