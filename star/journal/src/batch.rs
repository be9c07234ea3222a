//! The framing of log and snapshot files: writes, reads and verifies checksummed batches of records, and finds intact ones after damage.
//!
//! In a *salted* sequence the checksums depend on a salt and the batch's number, so each batch can be verified alone and stored values
//! cannot imitate one. Snapshots are *chained*: each checksum is seeded with the previous batch's.

use std::{
    io::{self, Read},
    ops::Range,
};

use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

use crate::{fs::BLOCK, migrate};

const MAGIC: [u8; 8] = *b"STARJRN1";

/// The size of a batch header: magic, batch number, length of the records, their checksum, and a checksum of these fields.
pub(crate) const HEAD_BYTES: usize = 40;

/// The limit of the batch numbers, log file numbers and lengths that are read from files. No journal reaches it, and sums cannot overflow.
pub(crate) const NUMBER_MAX: u64 = 1 << 62;

/// On a disk, batches up to this length are padded with zeros.
pub(crate) const PADDED_BYTES_MAX: usize = 32 << 10;

/// The state that numbers and checksums the next batch. The default starts a chained sequence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Chain {
    number: u64,
    sum: u64,
    salt: Option<u64>,
}

/// The result of [`read`].
#[derive(Debug, PartialEq, Eq)]
pub struct Batches<'b> {
    /// The records of each batch, in order.
    pub records: Vec<&'b [u8]>,
    /// The offset of the next batch.
    pub end: usize,
    /// The numbering and checksum state for the next batch.
    pub chain: Chain,
}

/// An unreadable batch that later ones follow. It was durable, so acknowledged records are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the journal is damaged at byte {at}: batch {number} is unreadable, but later batches exist. The disk may be failing. \
     This server must copy its objects from other replicas"
)]
pub struct Damaged {
    /// The offset at which the batch should be.
    pub at: usize,
    /// Its number.
    pub number: u64,
}

/// A readable batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// Its number. A jump between two batches is a gap.
    pub number: u64,
    /// Where its records are in the scanned bytes.
    pub records: Range<usize>,
}

/// The result of [`scan`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scan {
    /// Every readable batch, in order.
    pub batches: Vec<Found>,
    /// The offset that follows the last readable batch.
    pub end: usize,
    /// The numbering and checksum state after that batch.
    pub chain: Chain,
    /// The highest number in a valid batch header, even if the records of that batch are unreadable.
    pub last_head: u64,
}

/// The fields of a valid batch header.
#[derive(Clone, Copy)]
struct Head {
    number: u64,
    length: usize,
    sum: u64,
}

/// Returns the little-endian `u64` at byte offset `8 * index`.
pub(crate) fn word(bytes: &[u8], index: usize) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|byte| bytes[8 * index + byte]))
}

impl Chain {
    /// Begins a salted sequence whose first batch has the number `after + 1`.
    pub fn salted(salt: u64, after: u64) -> Self {
        Self { number: after, sum: 0, salt: Some(salt) }
    }

    pub(crate) fn chained(number: u64, sum: u64) -> Self {
        Self { number, sum, salt: None }
    }

    /// The number of the last batch; 0 if there is none.
    pub fn number(&self) -> u64 {
        self.number
    }

    pub(crate) fn salt(&self) -> Option<u64> {
        self.salt
    }

    /// Adds the next batch to `out`, padded to a multiple of `block` bytes, so that no later write touches its blocks.
    pub fn append(&mut self, records: &[u8], block: usize, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.next([records].into_iter()));
        out.extend_from_slice(records);
        out.resize(out.len().next_multiple_of(block), 0);
    }

    /// Advances by one batch with these records, and returns its header.
    pub(crate) fn next<'r>(&mut self, records: impl Iterator<Item = &'r [u8]>) -> [u8; HEAD_BYTES] {
        let mut hasher = self.hasher(self.number + 1);
        let mut length = 0;
        for records in records {
            hasher.update(records);
            length += records.len() as u64;
        }
        self.number += 1;
        self.sum = hasher.digest();
        let mut head = [0; HEAD_BYTES];
        head[..8].copy_from_slice(&MAGIC);
        for (place, word) in [self.number, length, self.sum].into_iter().enumerate() {
            head[8 * (place + 1)..][..8].copy_from_slice(&word.to_le_bytes());
        }
        let check = xxh3_64_with_seed(&head[..32], self.salt.unwrap_or(0));
        head[32..].copy_from_slice(&check.to_le_bytes());
        head
    }

    fn hasher(&self, number: u64) -> Xxh3 {
        Xxh3::with_seed(self.salt.map_or(self.sum, |salt| salt.wrapping_add(number)))
    }

    fn after(self, head: Head) -> Self {
        Self { number: head.number, sum: head.sum, ..self }
    }

    fn head(&self, bytes: &[u8]) -> Option<Head> {
        let head = bytes.get(..HEAD_BYTES).filter(|head| head[..8] == MAGIC)?;
        let is_valid = word(head, 4) == xxh3_64_with_seed(&head[..32], self.salt.unwrap_or(0));
        let is_in_range = word(head, 1) <= NUMBER_MAX && word(head, 2) <= NUMBER_MAX;
        (is_valid && is_in_range).then(|| Head {
            number: word(head, 1),
            length: word(head, 2) as usize,
            sum: word(head, 3),
        })
    }

    /// Returns where the records of the batch at `at` are, if they match its header.
    fn records(&self, head: Head, bytes: &[u8], at: usize) -> Option<Range<usize>> {
        let range = at + HEAD_BYTES..(at + HEAD_BYTES).checked_add(head.length)?;
        let mut hasher = self.hasher(head.number);
        hasher.update(bytes.get(range.clone())?);
        (hasher.digest() == head.sum).then_some(range)
    }
}

/// Returns the number and the length in the header of a chained batch, if `bytes` begin with a valid one.
pub(crate) fn unsalted_head(bytes: &[u8]) -> Option<(u64, usize)> {
    Chain::default().head(bytes).map(|head| (head.number, head.length))
}

/// Returns whether this is the intact header of a chained batch in a newer format. The magic ends with the format's number.
pub(crate) fn is_newer(head: &[u8; HEAD_BYTES]) -> bool {
    head[..7] == MAGIC[..7] && head[7] > MAGIC[7] && word(head, 4) == xxh3_64_with_seed(&head[..32], 0)
}

/// Reads batches that were written in blocks of `block` bytes and continue `chain`, up to their end or a torn one.
pub fn read(bytes: &[u8], block: usize, chain: Chain) -> Result<Batches<'_>, Damaged> {
    let Scan { batches, end, chain, .. } = prefix(bytes, block, chain);
    let is_later = |at: usize| chain.head(&bytes[at..]).is_some_and(|head| head.number > chain.number);
    // A torn batch may still have a valid header, which does not prove that it was durable.
    if (end.saturating_add(block)..bytes.len()).step_by(block).any(is_later) {
        return Err(Damaged { at: end, number: chain.number + 1 });
    }
    Ok(Batches { records: batches.into_iter().map(|found| &bytes[found.records]).collect(), end, chain })
}

/// Reads the batches before the first unreadable one.
pub(crate) fn prefix(bytes: &[u8], block: usize, chain: Chain) -> Scan {
    let mut scan = Scan { batches: Vec::new(), end: 0, chain, last_head: chain.number };
    while let Some(head) = bytes.get(scan.end..).and_then(|rest| scan.chain.head(rest))
        && head.number == scan.chain.number + 1
        && let Some(records) = scan.chain.records(head, bytes, scan.end)
    {
        scan.add(head, records, block);
    }
    scan
}

/// Finds every readable batch after `chain`, also after unreadable ones. Batches begin at multiples of `block`.
///
/// ```
/// use star_journal::{Chain, scan};
///
/// let (mut bytes, mut chain) = (Vec::new(), Chain::salted(7, 0));
/// [b"one", b"two", b"six"].iter().for_each(|records| chain.append(*records, 64, &mut bytes));
/// bytes[64] ^= 1;
/// let found = scan(&bytes, 64, Chain::salted(7, 0)).batches;
/// assert_eq!(found.iter().map(|batch| batch.number).collect::<Vec<_>>(), [1, 3]);
/// assert_eq!(&bytes[found[1].records.clone()], b"six");
/// ```
pub fn scan(bytes: &[u8], block: usize, chain: Chain) -> Scan {
    let mut scan = prefix(bytes, block, chain);
    // The last valid header. In a chained sequence it has the seed of the next batch.
    let mut previous = scan.chain;
    let mut at = scan.end;
    while at < bytes.len() {
        let head = chain.head(&bytes[at..]).filter(|head| head.number > previous.number);
        let Some(head) = head.filter(|head| chain.salt.is_some() || scan.is_plausible(*head, bytes, at, block)) else {
            at += block;
            continue;
        };
        scan.last_head = head.number;
        match previous.records(head, bytes, at) {
            Some(records) => {
                scan.add(head, records, block);
                at = scan.end;
            }
            None => at += block,
        }
        previous = previous.after(head);
    }
    scan
}

impl Scan {
    fn add(&mut self, head: Head, records: Range<usize>, block: usize) {
        self.end = records.end.next_multiple_of(block);
        self.chain = self.chain.after(head);
        self.last_head = head.number;
        self.batches.push(Found { number: head.number, records });
    }

    /// Returns whether an unsalted header can belong to this sequence. A stored value can contain headers of another log.
    fn is_plausible(&self, head: Head, bytes: &[u8], at: usize, block: usize) -> bool {
        let skipped = head.number - self.chain.number - 1;
        let fits = skipped <= ((at - self.end) / block.max(HEAD_BYTES)) as u64 && (skipped > 0 || at == self.end);
        fits && (skipped == 0 || !migrate::lacks_padding(bytes, at, head.length, block))
    }
}

/// Checks the batches in the next `bytes` of a reader, with bounded memory. Returns the offset of the first bad one.
pub(crate) fn verify(reader: &mut impl Read, bytes: u64, block: usize, mut chain: Chain) -> io::Result<Option<u64>> {
    let mut at = 0;
    let mut padding = 0;
    let mut buffer = vec![0; 16 * BLOCK];
    while at < bytes {
        reader.read_exact(&mut buffer[..padding + HEAD_BYTES])?;
        let head = chain.head(&buffer[padding..]).filter(|head| head.number == chain.number + 1);
        let Some(head) = head else { return Ok(Some(at)) };
        let mut hasher = chain.hasher(head.number);
        let mut rest = head.length;
        while rest > 0 {
            let chunk = &mut buffer[..rest.min(16 * BLOCK)];
            reader.read_exact(chunk)?;
            hasher.update(chunk);
            rest -= chunk.len();
        }
        if hasher.digest() != head.sum {
            return Ok(Some(at));
        }
        let length = HEAD_BYTES + head.length;
        padding = length.next_multiple_of(block) - length;
        chain = chain.after(head);
        at += (length + padding) as u64;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: usize = 64;

    /// Batches of 0, 37, 74 … bytes, and where each begins.
    fn journal(count: usize) -> (Vec<u8>, Vec<Vec<u8>>, Vec<usize>) {
        let mut bytes = Vec::new();
        let mut chain = Chain::default();
        let mut begins = Vec::new();
        let batches: Vec<Vec<u8>> = (0..count).map(|number| vec![number as u8 + 1; number * 37]).collect();
        for records in &batches {
            begins.push(bytes.len());
            chain.append(records, BLOCK, &mut bytes);
        }
        (bytes, batches, begins)
    }

    #[test]
    fn written_batches_are_read_back_and_can_be_appended_to() {
        let (mut bytes, mut batches, _) = journal(9);
        let found = read(&bytes, BLOCK, Chain::default()).expect("it is intact");
        assert_eq!((found.records.len(), found.end), (9, bytes.len()));
        let mut chain = found.chain;
        chain.append(b"more", BLOCK, &mut bytes);
        batches.push(b"more".to_vec());
        assert_eq!(read(&bytes, BLOCK, Chain::default()).expect("it is intact").records, batches);
    }

    #[test]
    fn a_torn_end_is_dropped_wherever_it_was_torn() {
        let (bytes, batches, begins) = journal(6);
        for end in 0..bytes.len() {
            let found = read(&bytes[..end], BLOCK, Chain::default()).expect("a torn end is normal");
            // Only the padding after the last batch may be missing.
            let whole =
                begins.iter().zip(&batches).filter(|(begin, records)| *begin + HEAD_BYTES + records.len() <= end);
            assert_eq!(found.records, batches[..whole.count()], "{end} bytes");
            assert_eq!(Some(&found.end), begins.get(found.records.len()).or(Some(&bytes.len())));
        }
    }

    #[test]
    fn damage_is_reported_everywhere_except_in_the_last_batch() {
        let (sound, batches, begins) = journal(6);
        let last = begins[5];
        for at in 0..sound.len() {
            let mut bytes = sound.clone();
            bytes[at] ^= 0x10;
            let place = begins.partition_point(|begin| *begin <= at) - 1;
            let is_padding = at >= begins[place] + HEAD_BYTES + batches[place].len();
            match read(&bytes, BLOCK, Chain::default()) {
                Ok(found) if is_padding => assert_eq!(found.records.len(), 6),
                Ok(found) => assert!(at >= last && found.records == batches[..5], "byte {at}"),
                Err(damaged) => assert_eq!((damaged.at, damaged.number), (begins[place], place as u64 + 1)),
            }
        }
    }

    #[test]
    fn stale_batches_of_an_earlier_journal_are_ignored() {
        let (old, ..) = journal(8);
        let (mut bytes, batches, _) = journal(3);
        let end = bytes.len();
        // Its first batches, so their numbers are not higher.
        bytes.extend_from_slice(&old[..end]);
        let found = read(&bytes, BLOCK, Chain::default()).expect("it is intact");
        assert_eq!((found.records, found.end), (batches.iter().map(Vec::as_slice).collect(), end));
    }
}
