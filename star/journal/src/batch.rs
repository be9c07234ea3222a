//! Batches of records one after another, each with a checksum that continues the one before.
//!
//! A writer syncs each batch before it writes the next. So after a power failure only the last batch can be incomplete, and a batch
//! that another one follows was on disk. That is how [`read`] tells a torn end, which is normal, from damage.

use xxhash_rust::xxh3::{Xxh3, xxh3_64};

const MAGIC: [u8; 8] = *b"STARJRN1";

/// Magic, number of the batch, length of its records, their checksum, and the checksum of all that.
pub(crate) const HEAD_BYTES: usize = 40;

/// Where a journal goes on: its last batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Chain {
    number: u64,
    sum: u64,
}

/// What a journal holds.
#[derive(Debug, PartialEq, Eq)]
pub struct Batches<'b> {
    /// The records of each batch, in order.
    pub records: Vec<&'b [u8]>,
    /// Where the next batch belongs.
    pub end: usize,
    /// What it continues.
    pub chain: Chain,
}

/// A batch that was on disk cannot be read: the journal does not have everything that was acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the journal is damaged at byte {at}: batch {number} cannot be read, and later ones are there. The disk may be failing. This \
     server must copy its objects from others"
)]
pub struct Damaged {
    /// Where the batch should be.
    pub at: usize,
    /// Its number.
    pub number: u64,
}

impl Chain {
    /// The number of the last batch; 0 if there is none.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// For who writes down where a part of a journal begins.
    pub(crate) fn words(self) -> [u64; 2] {
        [self.number, self.sum]
    }

    pub(crate) fn from_words([number, sum]: [u64; 2]) -> Self {
        Self { number, sum }
    }

    /// Adds the next batch to `out`, up to the next multiple of `block` bytes: no later write touches a block of this one.
    pub fn append(&mut self, records: &[u8], block: usize, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.next([records].into_iter()));
        out.extend_from_slice(records);
        out.resize(out.len().next_multiple_of(block), 0);
    }

    /// The head of the next batch, which has these records.
    pub(crate) fn next<'r>(&mut self, records: impl Iterator<Item = &'r [u8]> + Clone) -> [u8; HEAD_BYTES] {
        let mut head = [0; HEAD_BYTES];
        let length = records.clone().map(<[u8]>::len).sum::<usize>() as u64;
        self.number += 1;
        self.sum = sum(self.sum, records);
        head[..8].copy_from_slice(&MAGIC);
        for (place, word) in [self.number, length, self.sum].into_iter().enumerate() {
            head[8 * (place + 1)..][..8].copy_from_slice(&word.to_le_bytes());
        }
        let check = xxh3_64(&head[..32]);
        head[32..].copy_from_slice(&check.to_le_bytes());
        head
    }
}

/// Reads batches that were written in blocks of `block` bytes and continue `chain`, up to their end or a torn one.
pub fn read(bytes: &[u8], block: usize, chain: Chain) -> Result<Batches<'_>, Damaged> {
    let mut found = Batches { records: Vec::new(), end: 0, chain };
    while let Some((chain, records)) = next(&bytes[found.end.min(bytes.len())..], found.chain) {
        found.records.push(records);
        found.end = (found.end + HEAD_BYTES + records.len()).next_multiple_of(block);
        found.chain = chain;
    }
    let is_later = |at: usize| head(&bytes[at..]).is_some_and(|(number, ..)| number > found.chain.number);
    // The batch that cannot be read may still have its head: that says nothing.
    let after = found.end.saturating_add(block);
    if (after..bytes.len()).step_by(block).any(is_later) {
        return Err(Damaged { at: found.end, number: found.chain.number + 1 });
    }
    Ok(found)
}

/// The batch that continues `chain`, if it is whole.
fn next(bytes: &[u8], chain: Chain) -> Option<(Chain, &[u8])> {
    let (number, length, expected) = head(bytes)?;
    let records = bytes.get(HEAD_BYTES..HEAD_BYTES.checked_add(usize::try_from(length).ok()?)?)?;
    let is_next = number == chain.number + 1 && sum(chain.sum, [records].into_iter()) == expected;
    is_next.then_some((Chain { number, sum: expected }, records))
}

/// What a whole head says: the number, the length of the records, and their checksum.
fn head(bytes: &[u8]) -> Option<(u64, u64, u64)> {
    let head = bytes.get(..HEAD_BYTES)?;
    let word = |place: usize| u64::from_le_bytes(std::array::from_fn(|byte| head[8 * place + byte]));
    (head[..8] == MAGIC && word(4) == xxh3_64(&head[..32])).then(|| (word(1), word(2), word(3)))
}

fn sum<'r>(before: u64, records: impl Iterator<Item = &'r [u8]>) -> u64 {
    let mut sum = Xxh3::with_seed(before);
    records.for_each(|records| sum.update(records));
    sum.digest()
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: usize = 64;

    /// Batches of 0, 37, 74 … bytes, and where each begins.
    fn journal(count: usize) -> (Vec<u8>, Vec<Vec<u8>>, Vec<usize>) {
        let (mut bytes, mut chain, mut begins) = (Vec::new(), Chain::default(), Vec::new());
        let batches: Vec<Vec<u8>> = (0..count).map(|number| vec![number as u8 + 1; number * 37]).collect();
        for records in &batches {
            begins.push(bytes.len());
            chain.append(records, BLOCK, &mut bytes);
        }
        (bytes, batches, begins)
    }

    #[test]
    fn what_was_written_is_read_and_goes_on() {
        let (mut bytes, mut batches, _) = journal(9);
        let found = read(&bytes, BLOCK, Chain::default()).expect("it is whole");
        assert_eq!((found.records.len(), found.end), (9, bytes.len()));
        let mut chain = found.chain;
        chain.append(b"more", BLOCK, &mut bytes);
        batches.push(b"more".to_vec());
        assert_eq!(read(&bytes, BLOCK, Chain::default()).expect("it is whole").records, batches);
    }

    #[test]
    fn a_torn_end_is_dropped_wherever_it_was_torn() {
        let (bytes, batches, begins) = journal(6);
        for end in 0..bytes.len() {
            let found = read(&bytes[..end], BLOCK, Chain::default()).expect("a torn end is normal");
            // Only the padding behind the last one may be missing.
            let whole =
                begins.iter().zip(&batches).filter(|(begin, records)| *begin + HEAD_BYTES + records.len() <= end);
            assert_eq!(found.records, batches[..whole.count()], "{end} bytes");
            assert_eq!(Some(&found.end), begins.get(found.records.len()).or(Some(&bytes.len())));
        }
    }

    #[test]
    fn damage_is_named_wherever_it_is_but_in_the_last_batch() {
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
    fn what_an_earlier_journal_left_in_the_blocks_does_not_count() {
        let (old, ..) = journal(8);
        let (mut bytes, batches, _) = journal(3);
        let end = bytes.len();
        // Its first batches, so their numbers are not higher.
        bytes.extend_from_slice(&old[..end]);
        let found = read(&bytes, BLOCK, Chain::default()).expect("it is whole");
        assert_eq!((found.records, found.end), (batches.iter().map(Vec::as_slice).collect(), end));
    }
}
