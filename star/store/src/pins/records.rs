//! Claims and releases one reader's records in the shared pin table, where it lists the objects that the server must not free (like hazard
//! pointers). File locks guard the records, so the kernel releases them when the process exits.

use std::{
    collections::BTreeSet,
    fs::{File, OpenOptions},
    io,
    ops::Range,
    path::Path,
    ptr::NonNull,
    sync::{
        Mutex, PoisonError,
        atomic::{
            AtomicU16, AtomicU64, AtomicUsize,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
};

use super::{PinTable, PinWord, SLOTS, inherited};
use crate::{
    descriptor::Descriptor,
    forks::OwnerProcess,
    layout::{Geometry, HEADER_BYTES, PIN_RECORD_WORDS, PIN_RECORDS, PINS_BYTES, WORD},
    lock,
    memory::Memory,
    reader::SharedPins,
};

/// Records that one reader may claim: enough for 896 pins.
const RECORDS_MAX: usize = 16;

/// One reader's pin records. They are claimed on demand with file locks, and released on drop or when the process exits.
#[derive(Debug)]
pub(crate) struct Records {
    /// The open file description that has the locks. Only `memory` and `anchor` map it, so a forked child can give it up.
    locks: Descriptor,
    /// A mapping that only holds the locks. A child takes it if the parent lends its pins.
    anchor: Mutex<Option<Memory>>,
    /// A read-only description without locks, through which objects are mapped.
    pub(crate) source: Descriptor,
    /// The pin table, the only part of the file that a reader may write. The counts of [`PinWord`] follow it.
    pub(super) memory: Memory,
    pub(super) table: PinTable,
    /// The addresses at which the reader has mapped the file.
    mapped: Range<usize>,
    pins_at: usize,
    numbers: [AtomicU16; RECORDS_MAX],
    claimed: AtomicUsize,
    /// The objects whose references share a pin.
    pub(crate) shared: SharedPins,
    pub(super) owner: OwnerProcess,
}

impl Records {
    /// Maps the pin table for writing. Returns `None` if that fails, for example without write access, or if `path` is not `same`.
    pub(super) fn open(path: &Path, same: File, geometry: &Geometry, mapped: Range<usize>) -> Option<Self> {
        use std::os::unix::fs::MetadataExt;
        let file = OpenOptions::new().read(true).write(true).open(path).ok()?;
        let ours = file.metadata().ok()?;
        let theirs = same.metadata().ok()?;
        // Another file may have replaced it since the reader opened it.
        if (ours.dev(), ours.ino()) != (theirs.dev(), theirs.ino()) {
            return None;
        }
        let memory = Memory::with_private_twin(&file, geometry.pins_at, PINS_BYTES).ok()?;
        let numbers = Default::default();
        let claimed = AtomicUsize::new(0);
        let owner = OwnerProcess::current();
        Some(Self {
            anchor: Mutex::new(Some(Memory::read_only(&file, HEADER_BYTES).ok()?)),
            locks: Descriptor::new(file).ok()?,
            source: Descriptor::new(same).ok()?,
            memory,
            table: PinTable::alone(),
            mapped,
            pins_at: geometry.pins_at,
            numbers,
            claimed,
            shared: SharedPins::new(),
            owner,
        })
    }

    /// Returns the addresses at which the reader has mapped the file.
    pub(crate) fn mapped(&self) -> Range<usize> {
        self.mapped.clone()
    }

    /// Returns the number of claimed records.
    pub(super) fn count(&self) -> usize {
        self.claimed.load(Acquire)
    }

    /// Returns the table indexes of a range of the claimed records.
    pub(super) fn numbers(&self, which: Range<usize>) -> impl Iterator<Item = usize> {
        self.numbers[which].iter().map(|number| usize::from(number.load(Relaxed)))
    }

    /// Claims one more record and returns its index, or `None` if none is available. Only one thread may call this at a time.
    pub(super) fn claim(&self) -> Option<usize> {
        let known = self.count();
        if known == RECORDS_MAX {
            return None;
        }
        // A lock that this open file has already is granted again.
        let ours = |record: usize| self.numbers(0..known).any(|one| one == record);
        let file = self.locks.get().ok()?;
        let record = (1..PIN_RECORDS).find(|record| !ours(*record) && self.try_claim(file, *record))?;
        self.numbers[known].store(record as u16, Relaxed);
        self.claimed.store(known + 1, Release);
        Some(record)
    }

    fn try_claim(&self, file: &File, record: usize) -> bool {
        let is_free = lock::try_lock(file, self.byte_of(record)).unwrap_or(false);
        if is_free {
            self.table.take_over(&self.memory, record, std::process::id());
        }
        is_free
    }

    /// Returns whether any pin is active. No other thread may be adding a pin meanwhile.
    pub(super) fn has_pins(&self) -> bool {
        self.numbers(0..self.count()).any(|record| self.table.has_pins(&self.memory, record))
    }

    /// Returns the word at an index of the pin table.
    #[allow(unsafe_code, reason = "only these records know how their table is mapped")]
    pub(super) fn pin_word(&self, word: usize) -> PinWord<'_> {
        // SAFETY: the word is in the table, and the result borrows `self`.
        unsafe { PinWord::new(NonNull::from(&self.memory.pins()[word])) }
    }

    /// Pins a block in a range of the claimed records, and begins to search each at slot `from`. Returns `None` if they are full.
    pub(super) fn pin(&self, which: Range<usize>, from: usize, block_at: usize) -> Option<NonNull<AtomicU64>> {
        loop {
            let word =
                self.numbers(which.clone()).find_map(|record| self.table.pin(&self.memory, record, from, block_at))?;
            let pin = &self.memory.pins()[word];
            if inherited::confirm_pin(pin) {
                return Some(NonNull::from(pin));
            }
            inherited::wait_for_fork();
        }
    }

    /// Returns the word index and the block offset of each active pin.
    pub(super) fn active_pins(&self) -> Vec<(usize, u64)> {
        let words = self.numbers(0..self.count()).flat_map(|record| self.table.slots(record));
        words.map(|word| (word, self.memory.load(word, Acquire))).filter(|(_, pinned)| *pinned != 0).collect()
    }

    /// Duplicates `pins` into records that a new open file description locks. Returns a mapping that holds those locks.
    ///
    /// The writer scans the records in order, possibly right now. It finds the old pin or the new one, because the new one is in
    /// a later record.
    pub(super) fn duplicate_pins(&self, pins: &[(usize, u64)]) -> io::Result<Memory> {
        let file = self.locks.reopen(OpenOptions::new().read(true).write(true))?;
        let blocks: BTreeSet<u64> = pins.iter().map(|(_, block_at)| *block_at).collect();
        let mut left = blocks.into_iter().peekable();
        let last = self.numbers(0..self.count()).max().unwrap_or(0);
        let mut claimed = (last + 1..PIN_RECORDS).filter(|record| self.try_claim(&file, *record));
        while left.peek().is_some() {
            let record = claimed.next().ok_or(io::ErrorKind::StorageFull)?;
            for block_at in left.by_ref().take(SLOTS) {
                self.table.pin(&self.memory, record, 0, block_at as usize).ok_or(io::ErrorKind::StorageFull)?;
            }
        }
        Memory::read_only(&file, HEADER_BYTES)
    }

    /// Replaces the pin table by a private one with only `pins`. Runs in a forked child, which from then on shares the parent's locks
    /// only through the returned mapping.
    pub(super) fn detach(&self, pins: &[(usize, u64)]) -> Option<Memory> {
        self.memory.detach();
        pins.iter().for_each(|(word, pinned)| self.memory.store(*word, *pinned, Relaxed));
        self.locks.close();
        self.anchor.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Gives up the file. No pin may stand, and no read may succeed any more. Returns false if cached mappings remain.
    pub(super) fn close(&self) -> bool {
        drop(self.detach(&[]));
        self.source.close();
        self.shared.clear_mappings()
    }

    fn byte_of(&self, record: usize) -> usize {
        self.pins_at + record * PIN_RECORD_WORDS * WORD
    }

    /// Releases the locks, as the kernel does when the process exits.
    #[cfg(test)]
    pub(super) fn die(&self) {
        self.numbers(0..self.count())
            .for_each(|record| lock::unlock(self.locks.get().unwrap(), self.byte_of(record)).unwrap());
    }
}

impl Drop for Records {
    fn drop(&mut self) {
        // The locks belong to the process that took them, not to a forked child.
        if self.owner.is_current()
            && let Ok(file) = self.locks.get()
        {
            // Unlock explicitly: a child that is about to call `exec` shares the open file, so closing it would not release the locks.
            self.numbers(0..self.count()).for_each(|record| _ = lock::unlock(file, self.byte_of(record)));
        }
    }
}
