//! The log's files: each begins with a block that says where it belongs, and goes on with batches.
//!
//! A new file is begun when the one before is synced. So only the last file can have a torn end.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, IoSlice},
    iter,
    ops::Range,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
};

use memmap2::Mmap;
use rustix::fs::OFlags;
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    JournalOptions,
    batch::{self, Chain, read},
    error::JournalError,
    files::{log_path, new_log_path, sync_directory},
};

/// No write to a disk touches a block in which another batch is: a torn write would damage that one.
const BLOCK: usize = 4096;

/// Where a batch begins in memory, which has no blocks.
const MEMORY_BLOCK: usize = 64;

/// Longer batches go through the system's cache, from where the disk takes them in its own order.
const DIRECT_BYTES_MAX: usize = 256 << 10;

/// The parts of a longer batch that goes through the cache are written one by one: copying them takes longer.
const COPIED_BYTES_MAX: usize = 32 << 10;

/// A file grows by so much at a time. Syncing blocks that were written before takes half the time of new ones.
const GROWTH_BYTES: u64 = 2 << 20;

/// Longer batches take long because of their own bytes.
const GROWS_FOR_BYTES_MAX: usize = 64 << 10;

static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// The last byte is the version. 1: no snapshot names values that are in files of their own. 3: the file was written in memory.
const MAGIC: [u8; 7] = *b"STARLOG";
const ON_DISK: u8 = b'2';
const IN_MEMORY: u8 = b'3';
const HEAD_BYTES: usize = 40;

/// A file of the log as it was left.
#[derive(Debug)]
pub(crate) struct Part {
    pub(crate) number: u64,
    map: Mmap,
    batches: Vec<Range<usize>>,
    /// Where the next batch goes, and what it continues.
    end: usize,
    chain: Chain,
    /// What is written in it; see [`MAGIC`].
    pub(crate) version: u8,
    /// Whether something is behind the end that counts for nothing.
    has_remains: bool,
}

impl Part {
    pub(crate) fn batches(&self) -> impl Iterator<Item = &[u8]> {
        self.batches.iter().map(|range| &self.map[range.clone()])
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.map.len() as u64
    }
}

/// The files of these numbers, which are in order. `lacks_end`: of what was not synced the disk may have any part.
pub(crate) fn read_all(directory: &Path, numbers: &[u64], lacks_end: bool) -> Result<Vec<Part>, JournalError> {
    let mut parts: Vec<Part> = Vec::new();
    for number in numbers {
        let path = log_path(directory, *number);
        let damaged = |what: String| JournalError::Damaged { path: path.clone(), what };
        let map = map(&path).map_err(JournalError::io("read", &path))?;
        let (version, chain) = begin_of(&map, &path, *number)?;
        let block = block_of(version);
        if let Some(before) = parts.last()
            && (before.number + 1 != *number || before.chain != chain)
        {
            return Err(damaged("the end of the file before it cannot be read".to_owned()));
        }
        let bytes = &map[BLOCK.min(map.len())..];
        let (found, has_remains) = match read(bytes, block, chain) {
            Err(error) if lacks_end && Some(number) == numbers.last() => (read(&bytes[..error.at], block, chain), true),
            found => (found, false),
        };
        let found = found.map_err(|error| damaged(error.to_string()))?;
        let begin = map.as_ptr().addr();
        let range = |records: &&[u8]| {
            let at = records.as_ptr().addr() - begin;
            at..at + records.len()
        };
        let batches = found.records.iter().map(range).collect();
        let (end, chain) = (BLOCK + found.end, found.chain);
        parts.push(Part { number: *number, batches, end, chain, map, version, has_remains });
    }
    Ok(parts)
}

#[allow(unsafe_code, reason = "a mapping is only sound while nobody cuts the file")]
pub(crate) fn map(path: &Path) -> io::Result<Mmap> {
    let file = File::open(path)?;
    // SAFETY: only the process that holds the journal's lock writes to its files, and it does so after all mappings are gone.
    unsafe { Mmap::map(&file) }
}

/// Where batches begin in a file of this version.
fn block_of(version: u8) -> usize {
    if version == IN_MEMORY { MEMORY_BLOCK } else { BLOCK }
}

/// The version of a file, and what its first batch continues.
fn begin_of(bytes: &[u8], path: &Path, number: u64) -> Result<(u8, Chain), JournalError> {
    let head = bytes.get(..HEAD_BYTES).unwrap_or_default();
    if head.len() == HEAD_BYTES && head[..7] == MAGIC && head[7] > IN_MEMORY {
        return Err(JournalError::NewerFormat { path: path.to_owned() });
    }
    let word = |place: usize| u64::from_le_bytes(std::array::from_fn(|byte| head[8 * place + byte]));
    let is_ours = head.len() == HEAD_BYTES && head[..7] == MAGIC && head[7] >= b'1';
    if !is_ours || word(4) != xxh3_64(&head[..32]) || word(1) != number {
        return Err(JournalError::Damaged { path: path.to_owned(), what: "its first block cannot be read".to_owned() });
    }
    Ok((head[7], Chain::from_words([word(2), word(3)])))
}

fn first_block(version: u8, number: u64, chain: Chain) -> Vec<u8> {
    let [last, sum] = chain.words();
    let mut block = vec![0; BLOCK];
    block[..7].copy_from_slice(&MAGIC);
    block[7] = version;
    for (place, word) in [number, last, sum].into_iter().enumerate() {
        block[8 * (place + 1)..][..8].copy_from_slice(&word.to_le_bytes());
    }
    let check = xxh3_64(&block[..32]);
    block[32..HEAD_BYTES].copy_from_slice(&check.to_le_bytes());
    block
}

/// The version of files in this directory.
pub(crate) fn version_in(directory: &Path) -> io::Result<u8> {
    const TMPFS: u64 = 0x0102_1994;
    const RAMFS: u64 = 0x8584_58f6;
    let kind = rustix::fs::statfs(directory)?.f_type as u64;
    Ok(if matches!(kind, TMPFS | RAMFS) { IN_MEMORY } else { ON_DISK })
}

/// Opens a file to write past the system's cache, where the file system can do that: a sync then has less to do. None where batches are
/// not synced one by one: in the cache they are safe from everything but a failure of the machine.
fn open_direct(version: u8, path: &Path, options: &JournalOptions) -> Option<File> {
    if version == IN_MEMORY || options.sync_within.is_some() {
        return None;
    }
    let direct = i32::try_from(OFlags::DIRECT.bits()).ok()?;
    OpenOptions::new().write(true).custom_flags(direct).open(path).ok()
}

/// The file that is written.
#[derive(Debug)]
pub(crate) struct Log {
    options: JournalOptions,
    file: File,
    /// The same file, past the system's cache.
    direct: Option<File>,
    pub(crate) number: u64,
    version: u8,
    /// Where the next batch goes.
    end: u64,
    /// How long the file is.
    written: u64,
    chain: Chain,
    /// Room to put a batch together, and where it begins there: writing past the system's cache asks for a multiple of a block.
    batch: Vec<u8>,
    begin: usize,
}

impl Log {
    /// Goes on after a file, or begins the first one.
    pub(crate) fn go_on(options: &JournalOptions, last: Option<Part>) -> io::Result<Self> {
        let Some(Part { number, version, map, batches, end, chain, has_remains }) = last else {
            return Self::begin(options, 1, Chain::default());
        };
        let path = log_path(&options.directory, number);
        let file = OpenOptions::new().write(true).open(&path)?;
        if let Some(batch) = batches.last() {
            // It may be in the system's memory only: also if a sync has failed, after which the system takes it for written.
            let begin = batch.start - batch::HEAD_BYTES;
            let bytes = map[begin..batch.end].to_vec();
            file.write_all_at(&bytes, begin as u64)?;
        }
        let written = if has_remains { end } else { map.len() } as u64;
        drop(map);
        file.set_len(written)?;
        file.sync_all()?;
        let direct = open_direct(version, &path, options);
        Ok(Self { direct, end: end as u64, written, ..Self::of(options, file, number, version, chain) })
    }

    /// An empty file.
    fn of(options: &JournalOptions, file: File, number: u64, version: u8, chain: Chain) -> Self {
        let (options, end, written) = (options.clone(), BLOCK as u64, BLOCK as u64);
        Self { options, file, direct: None, number, version, end, written, chain, batch: Vec::new(), begin: 0 }
    }

    /// Begins a file; over what is there already under its first name, if anything is.
    fn begin(options: &JournalOptions, number: u64, chain: Chain) -> io::Result<Self> {
        let (path, new) = (log_path(&options.directory, number), new_log_path(&options.directory, number));
        let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&new)?;
        let version = version_in(&options.directory)?;
        file.write_all_at(&first_block(version, number, chain), 0)?;
        file.sync_all()?;
        fs::rename(new, &path)?;
        sync_directory(&options.directory)?;
        let written = file.metadata()?.len();
        let direct = open_direct(version, &path, options);
        Ok(Self { direct, written, ..Self::of(options, file, number, version, chain) })
    }

    /// The next file.
    pub(crate) fn next(&mut self) -> io::Result<Self> {
        let next = Self::begin(&self.options, self.number + 1, self.chain)?;
        Ok(Self { batch: std::mem::take(&mut self.batch), ..next })
    }

    /// Whether a batch of this length belongs in the next file.
    pub(crate) fn is_full(&self, batch: usize) -> bool {
        self.end > BLOCK as u64 && self.end + batch as u64 > self.options.segment_bytes
    }

    /// Bytes of the file.
    pub(crate) fn bytes(&self) -> u64 {
        self.written
    }

    /// Writes the next batch, of the records of these turns. After an error it can be tried again.
    pub(crate) fn add(&mut self, turns: &[impl AsRef<[u8]>]) -> io::Result<()> {
        let records = turns.iter().map(AsRef::as_ref);
        let bytes = batch::HEAD_BYTES + records.clone().map(<[u8]>::len).sum::<usize>();
        let end = self.end + bytes.next_multiple_of(block_of(self.version)) as u64;
        let mut chain = self.chain;
        let head = chain.next(records.clone());
        let parts = iter::once(&head[..]).chain(records);
        let grows = end > self.written;
        if self.direct.is_some() && !grows && bytes <= DIRECT_BYTES_MAX {
            self.write_direct(parts, bytes)?;
        } else if bytes <= COPIED_BYTES_MAX {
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
            if self.version != IN_MEMORY && bytes <= GROWS_FOR_BYTES_MAX {
                // Without that, batches to come only take longer.
                let _ = self.grow();
            }
        }
        (self.chain, self.end) = (chain, end);
        Ok(())
    }

    /// Puts the parts of a batch together, in whole blocks. In memory they begin at a multiple of a block as well.
    fn gather<'p>(&mut self, parts: impl Iterator<Item = &'p [u8]>, bytes: usize) {
        let Self { version, batch, begin, .. } = self;
        let block = block_of(*version);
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
            // Some file systems open such a file, and then refuse to write to it.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                self.direct = None;
                self.file.write_all_at(batch, self.end)
            }
            written => written,
        }
    }

    /// Writes zeros for batches to come.
    fn grow(&mut self) -> io::Result<()> {
        let end = self.written.next_multiple_of(GROWTH_BYTES).min(self.options.segment_bytes);
        while self.written < end {
            let zeros = &ZEROS[..ZEROS.len().min((end - self.written) as usize)];
            self.file.write_all_at(zeros, self.written)?;
            self.written += zeros.len() as u64;
        }
        Ok(())
    }

    /// Writes the records of a turn on the server's own thread, where that takes no longer than to have another one do it: in memory.
    /// False if it is for the journal's thread, which also looks after the file's length and the room.
    pub(crate) fn write_at_once(&mut self, records: &[u8]) -> bool {
        const STEP: u64 = 1 << 20;
        let end = self.end + (batch::HEAD_BYTES + records.len()).next_multiple_of(MEMORY_BLOCK) as u64;
        let is_fast = self.version == IN_MEMORY && records.len() <= COPIED_BYTES_MAX;
        if !is_fast || end / STEP != self.end / STEP || end > self.options.segment_bytes {
            return false;
        }
        let mut chain = self.chain;
        let head = chain.next([records].into_iter());
        // What is written only in part is written again, as a whole.
        let written = rustix::io::pwritev(&self.file, &[IoSlice::new(&head), IoSlice::new(records)], self.end);
        let is_whole = written.is_ok_and(|written| written == head.len() + records.len());
        if is_whole {
            (self.chain, self.end, self.written) = (chain, end, self.written.max(end));
        }
        is_whole
    }

    /// Waits until everything is on disk. After an error nobody knows what is there, whatever a later sync says.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}
