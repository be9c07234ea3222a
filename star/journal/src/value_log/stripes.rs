//! Spreads new records over the disks in proportion to their free space, so that they work in parallel and fill up together.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use bytes::Bytes;

use super::{Appending, Cursor, Disk, LentRecord, Spot, ValueLog, location};

/// Records stay on one disk for this long, so that a batch of short ones needs few syncs.
const UNIT_BYTES: usize = 1 << 20;

/// A disk with less free space is used only if it has the most. Other journals may be writing to it.
const FREE_BYTES_MIN: u64 = 32 << 20;

/// The append positions of the value log, one for each disk that takes values.
#[derive(Debug, Default)]
pub struct Stripes {
    disks: Vec<Stripe>,
    /// The stripe that takes the next record, and the bytes that it has taken in a row.
    current: usize,
    taken_bytes: usize,
    /// The highest file number that was used or skipped.
    last_file: u32,
    /// The size of files in a small value log, and now.
    file_bytes_min: u64,
    file_bytes: u64,
}

#[derive(Debug)]
struct Stripe {
    disk: Arc<Disk>,
    /// `None` until the next record begins a file.
    cursor: Option<Cursor>,
    /// As last measured, less the records since.
    free_bytes: u64,
    /// The sum of its records' shares of its free space. The lowest is next (stride scheduling).
    load: f64,
}

impl Stripes {
    /// Begins after all files of the value log.
    pub fn new(files: &ValueLog, file_bytes_min: u64) -> Self {
        let mut stripes = Self { last_file: files.last(), file_bytes_min, ..Self::default() };
        stripes.measure(files);
        stripes
    }

    /// Updates which disks take values, and their free space. This makes a system call for each.
    pub fn measure(&mut self, files: &ValueLog) {
        self.file_bytes = files.file_bytes(self.file_bytes_min);
        let current = self.disks.get(self.current).map(|stripe| stripe.disk.index);
        let least_load =
            self.disks.iter().filter(|stripe| stripe.has_space(0)).map(|stripe| stripe.load).reduce(f64::min);
        let mut before = std::mem::take(&mut self.disks);
        for (disk, volume) in files.writable_disks() {
            let known = before.iter_mut().find(|stripe| stripe.disk.index == disk.index);
            let (cursor, load) = known.map_or((None, 0.0), |stripe| (stripe.cursor.take(), stripe.load));
            let load = (load - least_load.unwrap_or(load)).max(0.0);
            self.disks.push(Stripe { free_bytes: disk.free_bytes(volume), disk, cursor, load });
        }
        self.current = self.disks.iter().position(|stripe| Some(stripe.disk.index) == current).unwrap_or_default();
    }

    /// Returns the files that are being appended to.
    pub fn files(&self) -> impl Iterator<Item = u32> {
        self.disks.iter().filter_map(|stripe| Some(stripe.cursor.as_ref()?.file()))
    }

    /// Puts no further record into this file, and gives new files higher numbers.
    pub fn skip_past(&mut self, file: u32) {
        self.last_file = self.last_file.max(file);
        for stripe in &mut self.disks {
            stripe.cursor.take_if(|cursor| cursor.file() == file);
        }
    }

    /// Reserves the location for a record, which is a key and its value, and appends the checksums of the value's blocks to it.
    pub fn place(&mut self, files: &ValueLog, record: &mut Vec<u8>, key_bytes: usize, digest: u64) -> Spot {
        let checksums = location::block_checksums(&record[key_bytes..], digest);
        record.extend(checksums);
        self.take(files, record.len(), |_, cursor| cursor.take(record.len()), |spot| *spot)
    }

    /// Reserves the location for a key and its value, which is not copied. `is_logged`: a batch of the log will wait for the record.
    pub fn lend(
        &mut self,
        files: &ValueLog,
        key: &[u8],
        (value, digest): (&Bytes, u64),
        is_logged: bool,
    ) -> LentRecord {
        let reserve = |disk: &Disk, cursor: &mut Cursor| {
            // In memory a whole read costs no I/O, and the checksums would slow down every write.
            LentRecord::reserve(disk, cursor, (key, value.clone()), (!disk.is_in_memory).then_some(digest), is_logged)
        };
        self.take(files, key.len() + value.len(), reserve, LentRecord::spot)
    }

    /// Calls `reserve` with the cursor of the next disk, and again with a new file if the record does not fit into the current one.
    fn take<T>(
        &mut self,
        files: &ValueLog,
        bytes: usize,
        reserve: impl Fn(&Disk, &mut Cursor) -> T,
        spot_of: fn(&T) -> Spot,
    ) -> T {
        loop {
            self.select(files, bytes);
            let stripe = &mut self.disks[self.current];
            if let Some(cursor) = &mut stripe.cursor {
                let file = cursor.file();
                let reserved = reserve(&stripe.disk, cursor);
                if spot_of(&reserved).file == file {
                    stripe.load += bytes as f64 / stripe.free_bytes.max(1) as f64;
                    stripe.free_bytes = stripe.free_bytes.saturating_sub(bytes as u64);
                    self.taken_bytes += bytes;
                    return reserved;
                }
            }
            let is_assigned = assign(files, self.last_file + 1, &stripe.disk);
            stripe.cursor = is_assigned.then(|| Cursor::with_limit(self.last_file, self.file_bytes as u32));
            self.last_file += u32::from(is_assigned);
        }
    }

    /// Makes `current` a disk that takes values.
    fn select(&mut self, files: &ValueLog, bytes: usize) {
        while !self.disks.get(self.current).is_some_and(|stripe| stripe.disk.takes_values.load(Relaxed)) {
            self.measure(files);
        }
        if self.disks.len() == 1 || self.taken_bytes < UNIT_BYTES && self.disks[self.current].has_space(bytes) {
            return;
        }
        let usable = || self.disks.iter().enumerate().filter(|(_, stripe)| stripe.disk.takes_values.load(Relaxed));
        let next = usable()
            .filter(|(_, stripe)| stripe.has_space(bytes))
            .min_by(|first, second| first.1.load.total_cmp(&second.1.load));
        let next = next.or_else(|| usable().max_by_key(|(_, stripe)| stripe.free_bytes));
        self.current = next.map_or(self.current, |(index, _)| index);
        self.taken_bytes = 0;
    }
}

impl Stripe {
    fn has_space(&self, bytes: usize) -> bool {
        self.free_bytes >= FREE_BYTES_MIN + bytes as u64
    }
}

/// Puts a new file on a disk. Returns false if that no longer takes values.
fn assign(files: &ValueLog, number: u32, disk: &Disk) -> bool {
    let mut state = files.state.lock();
    let takes_values = disk.takes_values.load(Relaxed);
    if takes_values {
        state.appending.insert(number, Appending { disk: disk.index, end: 0 });
        state.written = state.written.max(Spot { file: number + 1, at: 0 });
    }
    takes_values
}
