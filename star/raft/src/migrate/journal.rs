//! Reads `control.journal`, a file beside a store of format 1. Releases 0.1.1 to 0.3.0 appended logged renewals to it, and removed it at
//! a clean stop.
//!
//! ```text
//! file     records from its beginning on, each after the one before; then zeros, or records of earlier generations
//! record   generation, number, bytes of the content, checksum: 8 bytes each; content: (index, entry)s in postcard; zeros to 8 bytes
//! ```

use xxhash_rust::xxh3::xxh3_64;

use crate::store::decoded;

const HEAD_BYTES: usize = 32;

/// Entries by index, encoded.
pub(crate) type Entries = Vec<(u64, Vec<u8>)>;

/// Returns the only valid record with this content.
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
    use crate::store::encoded;

    fn entries(number: u64) -> Entries {
        vec![(number, vec![number as u8; 3 + number as usize]), (number + 100, b"renewed".to_vec())]
    }

    #[test]
    fn only_one_generation_is_read() {
        let records = |generation, numbers: std::ops::Range<u64>| {
            numbers.flat_map(move |number| record(generation, number, &encoded(&entries(number))))
        };
        let file: Vec<u8> = records(2, 0..3).chain(records(1, 3..8)).collect();
        assert_eq!(read(&file, 2).expect("sound"), (0..3).flat_map(entries).collect::<Entries>());
        assert_eq!(read(&file, 3).expect("sound"), []);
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
}
