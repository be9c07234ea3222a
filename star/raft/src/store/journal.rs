//! The journal: a small file beside the database, for entries that come all the time and change no document.
//!
//! Servers renew their leases several times a second. `redb` writes some 28 KB for each change, the journal one page. The next change
//! that goes to the database takes the entries of the journal along. After a clean end there is no journal.
//!
//! ```text
//! file     zeros, FILE_BYTES long; records from its beginning on, each after the one before
//! record   generation, number, bytes of the content, checksum: 8 bytes each; content: (index, entry)s in postcard; zeros to 8 bytes
//! ```
//!
//! The fact "journal" of the database names the generation whose records count. It changes in the very transaction that takes
//! them over, so each record counts until it is in the database.

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::OpenOptionsExt,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
};

use xxhash_rust::xxh3::xxh3_64;

use super::{SlowDisk, decoded, encoded};

/// Some 1500 renewals; a snapshot, which empties the journal, is taken after 1000 entries.
const FILE_BYTES: usize = 1 << 18;
const HEAD_BYTES: usize = 32;

/// Entries by index, encoded.
pub(crate) type Entries = Vec<(u64, Vec<u8>)>;

/// A journal that is written to.
#[derive(Debug)]
pub struct Journal {
    path: PathBuf,
    file: File,
    disk: SlowDisk,
    generation: u64,
    /// Of the next record.
    number: u64,
    /// Where the next record begins.
    end: usize,
}

impl Journal {
    /// Makes an empty one, or empties one that is there. Nothing counts in it before [`Self::begin`].
    pub fn make(path: &Path, disk: SlowDisk) -> io::Result<Self> {
        disk.works()?;
        let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
        // Written once, so that no later write changes more than its own page.
        file.write_all_at(&vec![0; FILE_BYTES], 0)?;
        file.sync_all()?;
        forget(&file);
        File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()?;
        Ok(Self { path: path.to_path_buf(), file, disk, generation: 0, number: 0, end: 0 })
    }

    /// The one that is there, in which nothing counts before [`Self::begin`], and the entries of this generation.
    pub fn open(path: &Path, disk: SlowDisk, generation: u64) -> io::Result<(Self, Entries)> {
        let file = OpenOptions::new().write(true).open(path)?;
        let entries = read(&fs::read(path)?, generation).map_err(io::Error::other)?;
        forget(&file);
        Ok((Self { path: path.to_path_buf(), file, disk, generation, number: 0, end: 0 }, entries))
    }

    /// The generation that comes next.
    pub fn next_generation(&self) -> u64 {
        self.generation + 1
    }

    /// The database has all entries, and says that this generation counts.
    pub fn begin(&mut self, generation: u64) {
        (self.generation, self.number, self.end) = (generation, 0, 0);
    }

    /// Whether whoever opens it by its name finds this very file.
    pub fn is_in_place(&self) -> bool {
        let identity = |found: fs::Metadata| (found.dev(), found.ino());
        let mine = self.file.metadata().map(identity);
        fs::metadata(&self.path).map(identity).is_ok_and(|found| mine.is_ok_and(|mine| found == mine))
    }

    /// Appends entries; they are on disk when this returns `true`. `false`: there is no room for them.
    pub fn append(&mut self, entries: &Entries) -> io::Result<bool> {
        let record = record(self.generation, self.number, &encoded(entries));
        if record.len() > FILE_BYTES - self.end {
            return Ok(false);
        }
        self.disk.works()?;
        self.file.write_all_at(&record, self.end as u64)?;
        self.file.sync_data()?;
        self.number += 1;
        self.end += record.len();
        Ok(true)
    }
}

/// Has the system forget the pages of a file that is on disk. It keeps what was read or written at once in one large piece, and would
/// write all of that for each record.
fn forget(file: &File) {
    // What is not forgotten costs writes, and nothing else.
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
}

pub(crate) fn record(generation: u64, number: u64, content: &[u8]) -> Vec<u8> {
    let mut record = Vec::with_capacity(HEAD_BYTES + content.len() + 8);
    for word in [generation, number, content.len() as u64, 0] {
        record.extend(word.to_le_bytes());
    }
    record.extend(content);
    record.resize(record.len().next_multiple_of(8), 0);
    let sum = xxh3_64(&record);
    record[HEAD_BYTES - 8..HEAD_BYTES].copy_from_slice(&sum.to_le_bytes());
    record
}

/// All entries of a generation. A record that was not written to its end is the last one, and nobody was told of it.
pub(crate) fn read(file: &[u8], generation: u64) -> Result<Entries, String> {
    let (mut entries, mut at, mut number) = (Vec::new(), 0, 0);
    while let Some((content, len)) = record_at(file, at, generation, |found| found == number) {
        entries.extend(decoded::<Entries>(content)?);
        at += len;
        number += 1;
    }
    let is_followed =
        (at..file.len()).step_by(8).any(|at| record_at(file, at, generation, |found| found > number).is_some());
    if is_followed { Err(format!("record {number} of the journal is damaged")) } else { Ok(entries) }
}

/// The content of the record that begins here, and how long the record is.
fn record_at(file: &[u8], at: usize, generation: u64, is_it: impl Fn(u64) -> bool) -> Option<(&[u8], usize)> {
    let word = |place: usize| {
        let bytes = file.get(at + place * 8..)?.first_chunk()?;
        Some(u64::from_le_bytes(*bytes))
    };
    if word(0)? != generation || !is_it(word(1)?) {
        return None;
    }
    let content = file.get(at + HEAD_BYTES..)?.get(..usize::try_from(word(2)?).ok()?)?;
    let wanted = record(generation, word(1)?, content);
    (file.get(at..)?.get(..wanted.len())? == wanted).then_some((content, wanted.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(number: u64) -> Entries {
        vec![(number, vec![number as u8; 3 + number as usize]), (number + 100, b"renewed".to_vec())]
    }

    #[test]
    fn what_was_appended_is_read_and_no_other_generation() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("journal");
        let mut journal = Journal::make(&path, SlowDisk::default()).expect("a journal");
        for generation in 1..4 {
            journal.begin(generation);
            // Each is shorter than the one before, so that records of the earlier ones stand behind its last.
            for number in 0..10 - 2 * generation {
                assert!(journal.append(&entries(number)).expect("written"));
            }
            let (_, found) = Journal::open(&path, SlowDisk::default(), generation).expect("sound");
            assert_eq!(found, (0..10 - 2 * generation).flat_map(entries).collect::<Entries>());
            assert_eq!(Journal::open(&path, SlowDisk::default(), generation + 1).expect("sound").1, []);
        }
    }

    #[test]
    fn a_damaged_record_is_found_unless_it_is_the_last() {
        let file: Vec<u8> = (0..5).flat_map(|number| record(7, number, &encoded(&entries(number)))).collect();
        let last = file.len() - record(7, 4, &encoded(&entries(4))).len();
        let all = read(&file, 7).expect("sound");
        assert_eq!(all, (0..5).flat_map(entries).collect::<Entries>());
        for at in 0..file.len() {
            let mut damaged = file.clone();
            damaged[at] ^= 0x10;
            match read(&damaged, 7) {
                Ok(found) => assert!(at >= last && found == all[..8], "byte {at}"),
                Err(why) => assert!(at < last, "byte {at}: {why}"),
            }
        }
        for end in last..file.len() {
            assert_eq!(read(&file[..end], 7).expect("the last was not written to its end"), all[..8]);
        }
    }

    #[test]
    fn a_full_one_says_so() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut journal = Journal::make(&directory.path().join("journal"), SlowDisk::default()).expect("a journal");
        journal.begin(1);
        let large: Entries = vec![(1, vec![1; FILE_BYTES / 3])];
        let written = (0..4).map(|_| journal.append(&large).expect("written")).collect::<Vec<_>>();
        assert_eq!(written, [true, true, false, false]);
    }
}
