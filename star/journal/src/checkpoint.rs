//! Reads and writes the file `checkpoint`, which lets recovery detect that the write-ahead log has lost its end. It holds the number of the
//! last durable batch (the *watermark*), and a few records with the server's log positions. It holds no objects.
//!
//! Each of the two has two slots, written alternately so that a torn write leaves the other intact. A slot is written only after its batch
//! is durable. A stale or missing slot only means that less damage is detected.

use std::{io, sync::Arc};

use xxhash_rust::xxh3::xxh3_64;

use crate::{
    batch::{NUMBER_MAX, word},
    directory::{Directory, Name},
    fs::{BLOCK, File, Mode, if_found},
};

const MAGIC: [u8; 8] = *b"STARCKP1";

/// The size of a slot's header: checksum of the rest of the slot, magic, batch number, `ends_batch`, and length of the records.
const HEAD_BYTES: usize = 40;

const SLOT_BYTES: usize = 256 << 10;
const WATERMARK_SLOTS: [usize; 2] = [0, BLOCK];
const RECORD_SLOTS: [usize; 2] = [2 * BLOCK, 2 * BLOCK + SLOT_BYTES];

/// Records that describe the server's state at the end of a turn.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Records {
    /// The batch that holds the turn.
    pub(crate) batch: u64,
    /// Whether that batch holds no later turn.
    pub(crate) ends_batch: bool,
    pub(crate) bytes: Vec<u8>,
}

impl Records {
    fn encode(&self, out: &mut Vec<u8>) {
        out.clear();
        out.extend([[0; 8], MAGIC].as_flattened());
        out.extend([self.batch, self.ends_batch.into(), self.bytes.len() as u64].map(u64::to_le_bytes).as_flattened());
        out.extend(&self.bytes);
        let sum = xxh3_64(&out[8..]);
        out[..8].copy_from_slice(&sum.to_le_bytes());
    }

    fn decode(slot: &[u8]) -> Option<Self> {
        let head = slot.get(..HEAD_BYTES).filter(|head| head[8..16] == MAGIC && word(head, 2) <= NUMBER_MAX)?;
        let slot = slot.get(..HEAD_BYTES.checked_add(word(head, 4) as usize)?)?;
        let records =
            || Self { batch: word(head, 2), ends_batch: word(head, 3) != 0, bytes: slot[HEAD_BYTES..].to_vec() };
        (word(head, 0) == xxh3_64(&slot[8..])).then(records)
    }

    /// Reads the result of [`Records::save`].
    pub(crate) fn load(directory: &Directory, file: u64) -> io::Result<Option<Self>> {
        Ok(Self::decode(&directory.load(Name::SavedCheckpoint(file))?))
    }

    /// Saves these records in a file of their own, which is kept as long as the log files before `file`. The caller syncs the directory.
    pub(crate) fn save(&self, directory: &Directory, file: u64) -> io::Result<()> {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        directory.replace_file(Name::SavedCheckpoint(file), &bytes)
    }
}

/// The contents of the file.
#[derive(Debug, Default)]
pub(crate) struct Checkpoint {
    /// The last batch that is known to have been durable.
    pub(crate) watermark: u64,
    pub(crate) records: Option<Records>,
    /// The slots to write next, for the watermark and for records.
    next: [usize; 2],
}

impl Checkpoint {
    pub(crate) fn load(directory: &Directory) -> io::Result<Self> {
        let Some(bytes) = if_found(directory.load(Name::Checkpoint))? else { return Ok(Self::default()) };
        let latest = |slots: [usize; 2]| {
            let valid = (0..2).filter_map(|slot| Some((Records::decode(bytes.get(slots[slot]..)?)?, 1 - slot)));
            valid.max_by_key(|(records, _)| (records.batch, records.ends_batch)).unzip()
        };
        let (mark, next_mark) = latest(WATERMARK_SLOTS);
        let (records, next_records) = latest(RECORD_SLOTS);
        let watermark = mark.iter().chain(&records).map(|slot| slot.batch).max().unwrap_or_default();
        Ok(Self { watermark, records, next: [next_mark, next_records].map(Option::unwrap_or_default) })
    }
}

/// The open file. Failed writes are ignored, because they only leave a slot stale.
#[derive(Debug)]
pub(crate) struct CheckpointFile {
    file: Arc<dyn File>,
    next: [usize; 2],
    buffer: Vec<u8>,
}

impl CheckpointFile {
    pub(crate) fn open(directory: &Directory, found: &Checkpoint) -> io::Result<Self> {
        let file = directory.fs.open(&directory.path_of(Name::Checkpoint), Mode::Write)?;
        Ok(Self { file, next: found.next, buffer: Vec::new() })
    }

    /// Creates the file again if it was removed.
    pub(crate) fn keep_linked(&mut self, directory: &Directory) {
        if !self.file.is_linked()
            && let Ok(file) = directory.restore(Name::Checkpoint, &*self.file)
        {
            self.file = file;
        }
    }

    pub(crate) fn write_watermark(&mut self, batch: u64) {
        self.write(0, WATERMARK_SLOTS, &Records { batch, ..Records::default() });
    }

    pub(crate) fn write_records(&mut self, records: &Records) {
        if HEAD_BYTES + records.bytes.len() <= SLOT_BYTES {
            self.write(1, RECORD_SLOTS, records);
        }
    }

    fn write(&mut self, pair: usize, slots: [usize; 2], records: &Records) {
        records.encode(&mut self.buffer);
        if self.file.write_all_at(&self.buffer, slots[self.next[pair]] as u64).is_ok() {
            self.next[pair] ^= 1;
        }
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}
