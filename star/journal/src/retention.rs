//! Decides which write-ahead log files and value files are still needed, and which star (shard) gets the next snapshot. It does no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use star_core::StarId;

use crate::{FileHold, JournalOptions, fs::Stat, wal::Extent};

/// The log may reference this many times a snapshot's size in values. So snapshots add at most this fraction to the bytes written.
const LOGGED_PER_SNAPSHOT: u64 = 16;

/// A snapshot in flight.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticket {
    pub(crate) star: StarId,
    /// The first log file to replay after this snapshot.
    pub(crate) needed_from: u64,
    /// How many snapshots began before it.
    serial: u64,
}

#[derive(Clone, Debug, Default)]
struct Star {
    /// Its usable snapshot.
    snapshot: Option<Stat>,
    /// The first log file that its recovery needs; 0 for all.
    needed_from: u64,
    /// The value files that its snapshot references.
    values: BTreeSet<u32>,
    /// The value files that its later records reference, each with the serial of the first snapshot that supersedes those records.
    logged: BTreeMap<u32, u64>,
    /// The bytes of values that its records reference since its last snapshot began.
    logged_bytes: u64,
    is_suspended: bool,
    /// The lowest serial of a snapshot that meets the latest request.
    requested: Option<u64>,
    /// Whether its snapshot file is damaged or missing.
    is_damaged: bool,
}

impl Star {
    fn references(&self, file: u32) -> bool {
        self.values.contains(&file) || self.logged.contains_key(&file)
    }
}

/// The state of the log files and snapshots.
#[derive(Debug, Default)]
pub(crate) struct Retention {
    stars: Vec<Star>,
    /// The log files before the current one.
    pub(crate) sealed: VecDeque<Extent>,
    /// The log file that is being appended to.
    pub(crate) current: u64,
    /// Later batches go into this log file or a later one.
    current_min: u64,
    /// The log files that are damaged or missing.
    damaged: BTreeSet<u64>,
    pub(crate) saved_checkpoints: BTreeSet<u64>,
    /// Log files to overwrite: syncing blocks that were written before is faster.
    pub(crate) spare: Vec<u64>,
    spare_max: usize,
    slack_bytes: u64,
    /// The last value file that existed at startup.
    last_old_values: u32,
    /// Keeps those files while a newer journal may exist.
    pub(crate) hold: FileHold,
    /// The serial of the next snapshot, and of the first one that has not been discarded.
    serial: u64,
    serial_min: u64,
    /// The star of the latest snapshot. The search for the next one begins after it, so that a failing star starves no other.
    latest: usize,
    /// The star whose snapshot file is being replaced.
    pub(crate) replacing: Option<StarId>,
    pub(crate) repairs: u64,
}

impl Retention {
    pub(crate) fn new(options: &JournalOptions, stars: u16, damaged: BTreeSet<u64>, last_old_values: u32) -> Self {
        let spare_max = (options.slack_bytes / options.segment_bytes).max(1) as usize;
        let stars = vec![Star::default(); stars.into()];
        let slack_bytes = options.slack_bytes;
        Self { stars, damaged, spare_max, slack_bytes, last_old_values, ..Self::default() }
    }

    fn star(&mut self, star: StarId) -> &mut Star {
        &mut self.stars[usize::from(star.0)]
    }

    /// Records a log file that gets no more batches.
    pub(crate) fn seal(&mut self, extent: Extent) {
        self.sealed.push_back(extent);
        self.current = extent.number + 1;
    }

    /// Returns whether the next batch must go into a new file.
    pub(crate) fn needs_new_file(&self) -> bool {
        self.current < self.current_min
    }

    pub(crate) fn found_snapshot(&mut self, star: StarId, needed_from: u64, file: Stat, values: BTreeSet<u32>) {
        let star = self.star(star);
        star.snapshot = Some(file);
        star.needed_from = needed_from;
        star.values = values;
    }

    /// Records that a star's next record references `bytes` of a value file.
    pub(crate) fn log_value(&mut self, star: StarId, file: u32, bytes: u64) {
        let serial = self.serial;
        let star = self.star(star);
        star.logged.insert(file, serial);
        star.logged_bytes += bytes;
    }

    pub(crate) fn begin_snapshot(&mut self, star: StarId) -> Ticket {
        self.star(star).logged_bytes = 0;
        self.latest = star.0.into();
        self.serial += 1;
        Ticket { star, needed_from: self.current.max(self.current_min), serial: self.serial - 1 }
    }

    /// Returns whether a finished snapshot may replace the star's file.
    pub(crate) fn accepts(&self, ticket: Ticket) -> bool {
        ticket.serial >= self.serial_min && !self.stars[usize::from(ticket.star.0)].is_suspended
    }

    /// Records a durable snapshot.
    pub(crate) fn end_snapshot(&mut self, ticket: Ticket, file: Stat, values: BTreeSet<u32>) {
        self.found_snapshot(ticket.star, ticket.needed_from, file, values);
        let counts = ticket.serial >= self.serial_min;
        let star = self.star(ticket.star);
        star.snapshot.take_if(|_| !counts);
        star.logged.retain(|_, serial| ticket.serial < *serial);
        star.requested.take_if(|serial| ticket.serial >= *serial);
        self.repairs += u64::from(std::mem::take(&mut star.is_damaged));
    }

    /// Discards all snapshots, also the one in flight. New ones need only log files that do not exist yet.
    pub(crate) fn forget_snapshots(&mut self) {
        self.stars.iter_mut().for_each(|star| star.snapshot = None);
        self.serial_min = self.serial;
        self.current_min = self.current + 1;
    }

    pub(crate) fn suspend(&mut self, star: StarId) {
        let star = self.star(star);
        star.is_suspended = true;
        star.requested = None;
    }

    pub(crate) fn request(&mut self, star: StarId) {
        let serial = self.serial;
        let star = self.star(star);
        star.is_suspended = false;
        star.requested = Some(serial);
    }

    pub(crate) fn is_request_met(&self, star: StarId) -> bool {
        self.stars.get(usize::from(star.0)).is_some_and(|star| star.requested.is_none() && !star.is_suspended)
    }

    pub(crate) fn snapshot_is_damaged(&mut self, star: StarId) {
        self.star(star).is_damaged = true;
    }

    pub(crate) fn log_is_damaged(&mut self, number: u64) {
        self.damaged.insert(number);
        self.current_min = self.current_min.max(number + 1);
    }

    /// Returns whether a log file is in use, and not known to be damaged.
    pub(crate) fn trusts_log(&self, number: u64) -> bool {
        let is_kept = number == self.current || self.sealed.iter().any(|extent| extent.number == number);
        is_kept && !self.damaged.contains(&number)
    }

    /// Returns a star's snapshot, unless it is known to be damaged or is being replaced.
    pub(crate) fn trusted_snapshot(&self, id: StarId) -> Option<Stat> {
        let star = &self.stars[usize::from(id.0)];
        star.snapshot.filter(|_| !star.is_damaged && self.replacing != Some(id))
    }

    pub(crate) fn trusted_snapshots(&self) -> Vec<(StarId, Stat)> {
        let stars = (0..self.stars.len() as u16).map(StarId);
        stars.filter_map(|star| Some((star, self.trusted_snapshot(star)?))).collect()
    }

    fn oldest_needed(&self) -> u64 {
        self.stars.iter().map(|star| star.needed_from).min().unwrap_or_default()
    }

    /// Takes the oldest log file if no star needs it, and returns whether it may be reused.
    pub(crate) fn pop_unneeded(&mut self) -> Option<(Extent, bool)> {
        let oldest = self.oldest_needed();
        let extent = self.sealed.pop_front_if(|extent| extent.number < oldest)?;
        Some((extent, self.spare.len() < self.spare_max && !self.damaged.contains(&extent.number)))
    }

    /// Drops the damage records of freed log files. Returns the saved checkpoints that can be removed with them.
    pub(crate) fn drop_repaired(&mut self) -> Vec<u64> {
        let oldest = self.oldest_needed().min(self.sealed.front().map_or(self.current, |extent| extent.number));
        self.repairs += self.damaged.extract_if(..oldest, |_| true).count() as u64;
        self.saved_checkpoints.extract_if(..=oldest, |_| true).collect()
    }

    /// Returns whether a value file must stay for a star that is not repaired yet. Its lost snapshot, or a newer copy of the
    /// journal, may reference any old file.
    pub(crate) fn holds_value_file(&self, number: u32) -> bool {
        let holds =
            |star: &Star| star.is_suspended || star.requested.is_some() || (star.is_damaged && star.snapshot.is_none());
        number <= self.last_old_values && (self.hold.is_held() || self.stars.iter().any(holds))
    }

    pub(crate) fn needs_value_file(&self, number: u32) -> bool {
        self.holds_value_file(number) || self.stars.iter().any(|star| star.references(number))
    }

    pub(crate) fn sealed_bytes(&self) -> u64 {
        self.sealed.iter().map(|extent| extent.stat.bytes).sum()
    }

    /// Returns the bytes of log files that no star needs, except suspended and requested ones. They do not count as a backlog.
    pub(crate) fn held_bytes(&self) -> u64 {
        let active = self.stars.iter().filter(|star| !star.is_suspended && star.requested.is_none());
        let oldest = active.map(|star| star.needed_from).min().unwrap_or(u64::MAX);
        self.sealed.iter().take_while(|extent| extent.number < oldest).map(|extent| extent.stat.bytes).sum()
    }

    pub(crate) fn snapshot_bytes(&self) -> impl Iterator<Item = u64> {
        self.stars.iter().filter_map(|star| Some(star.snapshot?.bytes))
    }

    pub(crate) fn damaged_files(&self) -> u64 {
        (self.damaged.len() + self.stars.iter().filter(|star| star.is_damaged).count()) as u64
    }

    pub(crate) fn stars_without_snapshot(&self) -> u64 {
        self.stars.iter().filter(|star| star.snapshot.is_none()).count() as u64
    }

    fn find(&self, is_wanted: impl Fn(&Star) -> bool) -> Option<StarId> {
        let mut order = (1..=self.stars.len()).map(|step| (self.latest + step) % self.stars.len());
        let index = order.find(|index| !self.stars[*index].is_suspended && is_wanted(&self.stars[*index]))?;
        Some(StarId(index as u16))
    }

    /// Returns a star whose snapshot was requested, or else one whose snapshot would replace a damaged file.
    pub(crate) fn urgent(&self) -> Option<StarId> {
        let needs_damaged = |star: &Star| self.damaged.last().is_some_and(|damaged| star.needed_from <= *damaged);
        self.find(|star| star.requested.is_some()).or_else(|| self.find(|star| star.is_damaged || needs_damaged(star)))
    }

    pub(crate) fn without_snapshot(&self) -> Option<StarId> {
        self.find(|star| star.snapshot.is_none())
    }

    /// Returns the star that needs the oldest log file, if its snapshot would shorten the log.
    pub(crate) fn oldest(&self) -> Option<StarId> {
        let active = self.stars.iter().enumerate().filter(|(_, star)| !star.is_suspended);
        let (index, star) = active.min_by_key(|(_, star)| star.needed_from)?;
        (star.needed_from < self.current).then_some(StarId(index as u16))
    }

    /// Returns a star whose records reference many values. The repair of a damaged log transfers all of those.
    pub(crate) fn with_many_values(&self) -> Option<StarId> {
        let allowed = |star: &Star| self.slack_bytes + LOGGED_PER_SNAPSHOT * star.snapshot.map_or(0, |file| file.bytes);
        self.find(|star| star.logged_bytes > allowed(star))
    }

    /// Returns a star whose snapshot or log keeps one of these value files from being removed.
    pub(crate) fn referencing(&self, files: &BTreeSet<u32>) -> Option<StarId> {
        let holds_old = self.holds_value_file(0);
        let removable = files.iter().filter(|file| !holds_old || **file > self.last_old_values);
        self.find(|star| removable.clone().any(|file| star.references(*file)))
    }
}
