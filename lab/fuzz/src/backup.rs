//! Backup files.

use std::io;

use bytes::Bytes;
use star_backup::{
    file::{Item, Reader, Writer},
    restore::Value,
};
use star_core::{Version, object::ObjectInfo, store::Encoding};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::messages;

const VALUE_BYTES_MAX: u64 = 1 << 10;
/// The file id, which begins each frame.
const FILE_ID: [u8; 8] = *b"file  id";
const FRAME_HEADER_BYTES: usize = 29;

/// An object's key, metadata and value.
type Object = (String, ObjectInfo, Bytes);

/// Reads a backup as it is, with the checksums of its frames corrected, and with the final checksum of formats 1 and 2 added.
pub(crate) fn run(input: &[u8]) -> bool {
    read(input) | read(&with_frame_checksums(input)) | read(&[input, &xxh3_64(input).to_le_bytes()].concat())
}

fn read(file: &[u8]) -> bool {
    let Ok(mut reader) = Reader::new(&file, "the backup") else { return false };
    let mut end = 0;
    while let Ok(Some(item)) = reader.next_item() {
        if let Item::Object(record) = item {
            assert!(end <= record.range.start && record.range.end <= file.len() as u64);
            end = record.range.end;
            record.value.read_at(0).expect("the reader has verified the value");
        }
    }
    let Some(objects) = read_backup(file) else { return false };
    let again = write_backup(&objects).expect("the objects are valid");
    assert_eq!(read_backup(&again), Some(objects));
    true
}

/// Returns the objects of a backup without flaws, except those larger than [`VALUE_BYTES_MAX`].
fn read_backup(file: &[u8]) -> Option<Vec<Object>> {
    let mut reader = Reader::new(&file, "the backup").ok()?;
    let mut objects = Vec::new();
    while let Some(item) = reader.next_item().ok()? {
        match item {
            Item::Object(record) if record.header.info.size <= VALUE_BYTES_MAX => {
                let value = record.value.read_all(record.header.info.size).ok()?;
                objects.push((record.header.key, record.header.info, value));
            }
            Item::Flaw(_) => return None,
            Item::Object(_) => {}
        }
    }
    Some(objects)
}

fn write_backup(objects: &[Object]) -> io::Result<Vec<u8>> {
    let mut writer = Writer::new(Vec::new())?;
    for (key, info, value) in objects {
        writer.begin(key, info)?;
        writer.append(value)?;
    }
    writer.finish()
}

fn with_frame_checksums(input: &[u8]) -> Vec<u8> {
    let mut file = input.to_vec();
    for start in (0..input.len()).filter(|start| input[*start..].starts_with(&FILE_ID)) {
        let Some(length) = input.get(start..start + FRAME_HEADER_BYTES).and_then(<[u8]>::last_chunk) else { break };
        let end = start + FRAME_HEADER_BYTES + u32::from_le_bytes(*length) as usize;
        if end + 8 <= file.len() {
            let checksum = xxh3_64_with_seed(&file[start..end], 4);
            file[end..end + 8].copy_from_slice(&checksum.to_le_bytes());
        }
    }
    file
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let write = || {
        let mut writer = Writer::with_id(Vec::new(), u64::from_le_bytes(FILE_ID))?;
        writer.begin("a", &ObjectInfo::plain(Version(1), 2, Encoding::Json))?;
        writer.append(b"42")?;
        writer.begin("b", &messages::info())?;
        writer.append(b"value")?;
        writer.finish()
    };
    // No release writes formats 1 and 2 any more: version, encoding, lengths, key, value, end marker, count.
    let [one, zero] = [1_u64, 0].map(u64::to_le_bytes);
    let format_1 = [b"STARBAK1", &one[..], b"\0\x01\0\0\0\x01\0\0\0kv", &zero, &one].concat();
    let format_2 = [b"STARBAK2", &one[..], b"\0\x01\0\0\0\0\0\0\0", &one, b"kv\x01", &zero, &one].concat();
    vec![write().expect("the objects are valid"), format_1, format_2]
}
