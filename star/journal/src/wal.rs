//! Appends batches of records to the current write-ahead log file, and syncs it. Also creates, preallocates and reopens log files.
//!
//! A new file is created only after the previous one is synced. So only the last file can end in a torn write.

pub(crate) mod recovery;

use std::{
    collections::VecDeque,
    hash::{BuildHasher, RandomState},
    io, iter,
    sync::Arc,
};

use xxhash_rust::xxh3::xxh3_64;

use self::recovery::Segment;
use crate::{
    JournalOptions,
    batch::{self, Chain, NUMBER_MAX, PADDED_BYTES_MAX, word},
    directory::{Directory, Name},
    format::{self, FORMAT},
    fs::{BLOCK, File, Mode, Stat, if_found},
    migrate,
};

/// Longer batches go through the page cache, and the kernel schedules their write-back.
const DIRECT_BYTES_MAX: usize = 256 << 10;

/// The step by which a file is preallocated. Syncing blocks that were written before takes half the time of new ones.
const GROWTH_BYTES: u64 = 2 << 20;

/// Longer batches trigger no preallocation: their own bytes dominate the time of a sync.
const GROWS_FOR_BYTES_MAX: usize = 64 << 10;

/// The log remembers the turns of this many recent batches, for checkpoints.
const RECENT_MAX: usize = 1024;

/// A batch's number, and the last turn that it holds.
#[derive(Clone, Copy, Debug, Default)]
struct RecentBatch {
    number: u64,
    last_turn: u64,
}

static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// The number, used length and `stat` of a log file, for scrubbing and retention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) number: u64,
    /// Where its batches end.
    pub(crate) end: u64,
    pub(crate) stat: Stat,
}

/// The log file that is being appended to.
#[derive(Debug)]
pub(crate) struct Log {
    options: JournalOptions,
    directory: Directory,
    file: Arc<dyn File>,
    /// The same file, opened for direct I/O.
    direct: Option<Arc<dyn File>>,
    pub(crate) number: u64,
    /// Batches begin at multiples of this.
    block: usize,
    /// Where the next batch goes.
    end: u64,
    /// The length of the file. The padding of the last batch may be missing.
    written: u64,
    /// Whether the file grows ahead of its batches.
    pub(crate) preallocates: bool,
    chain: Chain,
    /// The number of the last batch that is known to be durable.
    pub(crate) durable: u64,
    /// The recent batches, oldest first.
    recent: VecDeque<RecentBatch>,
    /// A buffer to assemble a batch, and the aligned offset at which the batch begins there.
    batch: Vec<u8>,
    begin: usize,
}

/// Returns the alignment of batches in new files of this directory.
pub(crate) fn block_in(directory: &Directory) -> io::Result<usize> {
    Ok(if directory.fs.volume(&directory.path)?.is_memory { MEMORY_BLOCK } else { BLOCK })
}

impl Log {
    /// Makes the batches of an intact last file durable, and continues after them. Batches up to `watermark` are durable already.
    pub(crate) fn resume(
        options: &JournalOptions,
        directory: &Directory,
        last: Segment,
        header: Header,
        watermark: u64,
    ) -> io::Result<Self> {
        let file = directory.fs.open(&directory.path_of(Name::Log(last.number)), Mode::Write)?;
        // After a failed sync the kernel marks these pages clean, although they are only in memory.
        let unsure = last.batches.iter().find(|batch| batch.number > watermark).zip(last.batches.last());
        let unsure = unsure.filter(|_| header.block == BLOCK);
        let unsure = unsure.map_or(0..0, |(first, last)| first.records.start - batch::HEAD_BYTES..last.records.end);
        let bytes = last.contents[unsure.clone()].to_vec();
        let written = if last.has_remains { last.end } else { last.contents.len() } as u64;
        let end = last.end as u64;
        let chain = last.chain;
        drop(last);
        file.write_all_at(&bytes, unsure.start as u64)?;
        file.set_len(written)?;
        file.sync_all()?;
        Ok(Self { end, ..Self::of(options, directory, file, Header { chain, ..header }, written) })
    }

    /// Creates a log file, or reuses a spare that was renamed to its temporary path. `previous` is the salt of the previous file, or 0.
    pub(crate) fn begin(
        options: &JournalOptions,
        directory: &Directory,
        (number, after): (u64, u64),
        previous: u64,
        follows_gap: bool,
    ) -> io::Result<Self> {
        // The standard library seeds these keys from the kernel's random source.
        let chain = Chain::salted(RandomState::new().hash_one(number).max(1), after);
        let block = block_in(directory)?;
        let header = Header { format: FORMAT, number, chain, block, first_batch: FIRST_BATCH, previous, follows_gap };
        let file = directory.fs.open(&directory.new_path_of(Name::Log(number)), Mode::Write)?;
        file.write_all_at(&header.encode(), 0)?;
        file.sync_all()?;
        let written = file.stat()?.bytes;
        directory.publish(Name::Log(number))?;
        directory.sync()?;
        Ok(Self::of(options, directory, file, header, written))
    }

    fn of(options: &JournalOptions, directory: &Directory, file: Arc<dyn File>, header: Header, written: u64) -> Self {
        let Header { number, chain, block, .. } = header;
        // Direct I/O leaves a sync less to do. Batches that are synced later must be in the page cache, to outlive the process.
        let is_direct = block == BLOCK && options.sync_within.is_none();
        let direct = is_direct.then(|| directory.fs.open(&directory.path_of(Name::Log(number)), Mode::WriteDirect));
        Self {
            options: options.clone(),
            directory: directory.clone(),
            file,
            direct: direct.and_then(Result::ok),
            number,
            block,
            end: FIRST_BATCH as u64,
            written,
            preallocates: true,
            chain,
            durable: chain.number(),
            recent: VecDeque::from([RecentBatch::default()]),
            batch: Vec::new(),
            begin: 0,
        }
    }

    /// Creates the next log file. Its batch numbers continue this file's, and exceed `after_min`.
    pub(crate) fn next(&mut self, after_min: u64) -> io::Result<Self> {
        let position = (self.number + 1, self.chain.number().max(after_min));
        let next = Self::begin(&self.options, &self.directory, position, self.chain.salt().unwrap_or(0), false)?;
        Ok(Self { batch: std::mem::take(&mut self.batch), recent: std::mem::take(&mut self.recent), ..next })
    }

    /// Returns whether this file has the alignment of a new one. It may have been copied from another file system.
    pub(crate) fn suits_file_system(&self) -> io::Result<bool> {
        Ok(self.block == block_in(&self.directory)?)
    }

    pub(crate) fn extent(&self) -> io::Result<Extent> {
        Ok(Extent { number: self.number, end: self.end, stat: self.file.stat()? })
    }

    /// Returns false if the file was removed. This check is cheap enough for each batch.
    pub(crate) fn is_linked(&self) -> bool {
        self.file.is_linked()
    }

    /// Returns whether the file is known to be removed, replaced or truncated.
    pub(crate) fn is_lost(&self) -> bool {
        match (if_found(self.directory.fs.stat(&self.directory.path_of(Name::Log(self.number)))), self.file.stat()) {
            (Ok(None), _) => true,
            (Ok(Some(named)), Ok(open)) => !named.is_same_file(&open) || open.bytes + self.block as u64 <= self.end,
            _ => false,
        }
    }

    /// Re-creates the file from its open descriptor, if it was deleted or replaced.
    pub(crate) fn restore(&mut self) -> io::Result<()> {
        let name = Name::Log(self.number);
        let open = self.file.stat()?;
        if !if_found(self.directory.fs.stat(&self.directory.path_of(name)))?
            .is_some_and(|named| named.is_same_file(&open))
        {
            self.file = self.directory.restore(name, &*self.file)?;
            self.direct = None;
        }
        Ok(())
    }

    fn record_turn(&mut self, turn: u64) {
        if self.recent.back().is_none_or(|batch| batch.last_turn < turn) {
            if self.recent.len() == RECENT_MAX {
                self.recent.pop_front();
            }
            self.recent.push_back(RecentBatch { number: self.chain.number(), last_turn: turn });
        }
    }

    /// Returns the number of the batch that holds a recent turn, and whether that turn is its last.
    pub(crate) fn batch_of(&self, turn: u64) -> Option<(u64, bool)> {
        // The oldest entry may also stand for turns of batches that were dropped from the list.
        let index = Some(self.recent.partition_point(|batch| batch.last_turn < turn)).filter(|index| *index > 0)?;
        self.recent.get(index).map(|batch| (batch.number, batch.last_turn == turn))
    }

    /// Returns whether a batch of this length belongs in the next file.
    pub(crate) fn is_full(&self, batch: usize) -> bool {
        self.end > FIRST_BATCH as u64 && self.end + batch as u64 > self.options.segment_bytes
    }

    /// Returns the offset behind the last batch.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.end
    }

    /// Returns the length of the file.
    pub(crate) fn bytes(&self) -> u64 {
        self.written
    }

    /// Writes the next batch, of the records of these turns. After an error it can be tried again.
    pub(crate) fn add(&mut self, turns: &[impl AsRef<[u8]>], last_turn: u64) -> io::Result<()> {
        let records = turns.iter().map(AsRef::as_ref);
        let bytes = batch::HEAD_BYTES + records.clone().map(<[u8]>::len).sum::<usize>();
        let end = self.end + bytes.next_multiple_of(self.block) as u64;
        let mut chain = self.chain;
        let head = chain.next(records.clone());
        let parts = iter::once(&head[..]).chain(records);
        let grows = end > self.written;
        if self.direct.is_some() && !grows && bytes <= DIRECT_BYTES_MAX {
            self.write_direct(parts, bytes)?;
        } else if bytes <= PADDED_BYTES_MAX {
            self.gather(parts, bytes);
            self.file.write_all_at(&self.batch[self.begin..], self.end)?;
        } else {
            let mut at = self.end;
            for part in parts {
                self.file.write_all_at(part, at)?;
                at += part.len() as u64;
            }
        }
        if grows {
            self.written = end;
            if self.preallocates && self.block == BLOCK && bytes <= GROWS_FOR_BYTES_MAX {
                // A failed preallocation only makes later batches slower.
                let _ = self.grow();
            }
        }
        self.chain = chain;
        self.end = end;
        self.record_turn(last_turn);
        Ok(())
    }

    /// Copies the parts of a batch into one buffer, whose address and length are block-aligned for direct I/O.
    fn gather<'p>(&mut self, parts: impl Iterator<Item = &'p [u8]>, bytes: usize) {
        let block = self.block;
        let Self { batch, begin, .. } = self;
        let bytes = bytes.next_multiple_of(block);
        batch.clear();
        batch.reserve(bytes + block);
        *begin = batch.as_ptr().align_offset(block);
        batch.resize(*begin, 0);
        parts.for_each(|part| batch.extend_from_slice(part));
        batch.resize(*begin + bytes, 0);
    }

    fn write_direct<'p>(&mut self, parts: impl Iterator<Item = &'p [u8]>, bytes: usize) -> io::Result<()> {
        self.gather(parts, bytes);
        let batch = &self.batch[self.begin..];
        match self.direct.as_ref().unwrap_or(&self.file).write_all_at(batch, self.end) {
            // Some file systems accept `O_DIRECT` at open, and then reject the write.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                self.direct = None;
                self.file.write_all_at(batch, self.end)
            }
            written => written,
        }
    }

    /// Preallocates space for later batches by writing zeros.
    fn grow(&mut self) -> io::Result<()> {
        let end = self.written.next_multiple_of(GROWTH_BYTES).min(self.options.segment_bytes);
        while self.written < end {
            let zeros = &ZEROS[..ZEROS.len().min((end - self.written) as usize)];
            self.file.write_all_at(zeros, self.written)?;
            self.written += zeros.len() as u64;
        }
        Ok(())
    }

    /// Writes a turn on the server's thread if the log is on a memory file system, where that is no slower than a handoff.
    /// Returns false if the journal's thread must write it, which also rotates files and checks the free space.
    pub(crate) fn write_at_once(&mut self, turn: u64, records: &[u8]) -> bool {
        const STEP: u64 = 1 << 20;
        let end = self.end + (batch::HEAD_BYTES + records.len()).next_multiple_of(MEMORY_BLOCK) as u64;
        let is_fast = self.block == MEMORY_BLOCK && records.len() <= PADDED_BYTES_MAX;
        if !is_fast || end / STEP != self.end / STEP || end > self.options.segment_bytes {
            return false;
        }
        let mut chain = self.chain;
        let head = chain.next([records].into_iter());
        // After a short write, the journal's thread writes the entire batch again.
        let written = self.file.write_pair_at(&head, records, self.end);
        let is_complete = written.is_ok_and(|written| written == head.len() + records.len());
        if is_complete {
            self.chain = chain;
            self.end = end;
            self.written = self.written.max(end);
            self.durable = chain.number();
            self.record_turn(turn);
        }
        is_complete
    }

    /// Makes all batches durable. An error is final: the kernel may have dropped the pages, and a second sync would succeed.
    pub(crate) fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data()?;
        self.durable = self.chain.number();
        Ok(())
    }
}

// Encodes and decodes the header of a write-ahead log file, which identifies the file and its place in the log.
//
// It starts with the [prefix](crate::format): magic and format, file number, number of the last batch in earlier files, seed (salt) of
// the batch checksums, and a checksum of these fields. 32 bytes follow: alignment of batches, salt of the previous file, a flag for lost
// batches before this file, and another checksum. The second 4 KiB block has a copy of the header, in case the first is damaged.

/// The alignment of batches on a memory file system, which has no blocks.
pub(crate) const MEMORY_BLOCK: usize = 64;

/// The offset of the first batch, after both copies of the header.
pub(crate) const FIRST_BATCH: usize = 2 * BLOCK;

/// The fields of a log file's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) format: u8,
    pub(crate) number: u64,
    /// The numbering and checksum state for the file's first batch.
    pub(crate) chain: Chain,
    /// Batches begin at multiples of this.
    pub(crate) block: usize,
    /// The offset of the first batch.
    pub(crate) first_batch: usize,
    /// The salt of the previous log file; 0 if that is unknown.
    pub(crate) previous: u64,
    /// Whether batches were missing at the end of the log when this file was created.
    pub(crate) follows_gap: bool,
}

/// The result of reading a header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decoded {
    Intact(Header),
    /// The copy at the offset `damaged_at` is damaged, and the other one is valid.
    OneCopy {
        header: Header,
        damaged_at: usize,
    },
    Damaged,
    Newer,
}

impl Header {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = format::encode_prefix([self.number, self.chain.number(), self.chain.salt().unwrap_or(0)]);
        bytes.extend([self.block as u64, self.previous, self.follows_gap.into()].map(u64::to_le_bytes).as_flattened());
        bytes.extend(xxh3_64(&bytes).to_le_bytes());
        bytes.resize(BLOCK, 0);
        bytes.repeat(2)
    }

    /// Reads the header at the start of `bytes`, which must belong to the file of this number.
    pub(crate) fn decode(bytes: &[u8], number: u64) -> Decoded {
        let copy = |at: usize| decode_copy(bytes.get(at..).unwrap_or_default(), number);
        match (copy(0), copy(BLOCK)) {
            // Its batches leave no space for a copy.
            (Decoded::Intact(header), _) if header.first_batch == BLOCK => Decoded::Intact(header),
            (Decoded::Intact(header), second) if second != Decoded::Intact(header) => {
                Decoded::OneCopy { header, damaged_at: BLOCK }
            }
            (Decoded::Damaged, Decoded::Intact(header)) => Decoded::OneCopy { header, damaged_at: 0 },
            (Decoded::Damaged, second) => second,
            (first, _) => first,
        }
    }

    /// Decodes one copy whose prefix is verified. Returns `None` if the rest is damaged.
    pub(crate) fn decode_fields(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..72).filter(|bytes| word(bytes, 8) == xxh3_64(&bytes[..64]))?;
        Some(Self {
            format: bytes[7],
            number: word(bytes, 1),
            chain: Chain::salted(word(bytes, 3), word(bytes, 2)),
            block: Some(word(bytes, 5) as usize).filter(|block| [BLOCK, MEMORY_BLOCK].contains(block))?,
            first_batch: FIRST_BATCH,
            previous: word(bytes, 6),
            follows_gap: word(bytes, 7) != 0,
        })
    }
}

fn decode_copy(bytes: &[u8], number: u64) -> Decoded {
    let header = match format::of_prefix(bytes) {
        None => None,
        Some(FORMAT) => Header::decode_fields(bytes),
        Some(found) if found > FORMAT => return Decoded::Newer,
        Some(_) => migrate::log_header(bytes),
    };
    let is_valid = |header: &Header| header.number == number && header.chain.number() <= NUMBER_MAX;
    header.filter(is_valid).map_or(Decoded::Damaged, Decoded::Intact)
}
