//! Backup files.

use star_cli::decoders::{read_backup, write_backup};
use star_core::{Version, object::ObjectInfo, store::Encoding};
use xxhash_rust::xxh3::xxh3_64;

use crate::messages;

const VALUE_BYTES_MAX: u64 = 1 << 10;

/// Reads a backup that lacks its final checksum, which the target adds.
pub(crate) fn run(input: &[u8]) -> bool {
    let file = [input, &xxh3_64(input).to_le_bytes()].concat();
    let Ok(objects) = read_backup(&file, VALUE_BYTES_MAX) else { return false };
    let again = write_backup(&objects).expect("the objects are valid");
    assert_eq!(read_backup(&again, VALUE_BYTES_MAX).ok(), Some(objects));
    true
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let plain = ("a".to_owned(), ObjectInfo::plain(Version(1), 2, Encoding::Json), "42".into());
    let mut file =
        write_backup(&[plain, ("b".to_owned(), messages::info(), "value".into())]).expect("the objects are valid");
    file.truncate(file.len() - 8);
    // No release writes format 1 any more: version, encoding, lengths, key, value, end marker, count.
    let words = [1_u64, 0].map(u64::to_le_bytes);
    let format_1 = [b"STARBAK1", &words[0][..], b"\0\x01\0\0\0\x01\0\0\0kv", &words[1], &words[0]].concat();
    vec![file, format_1]
}
