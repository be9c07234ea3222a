//! Exposes the backup format to the fuzz targets. It is not part of the API.

use std::io;

use bytes::Bytes;
use star_backup::{
    file::{Item, Reader, Writer},
    restore::Value,
};
use star_core::object::ObjectInfo;

use crate::error::CliError;

/// An object's key, metadata and value.
pub type Object = (String, ObjectInfo, Bytes);

/// Returns the objects of a backup without flaws. It loads only values of at most `value_bytes_max`, and skips the others.
pub fn read_backup(file: &[u8], value_bytes_max: u64) -> Result<Vec<Object>, CliError> {
    let mut reader = Reader::new(&file, "the backup")?;
    let mut objects = Vec::new();
    while let Some(item) = reader.next_item()? {
        match item {
            Item::Object(record) if record.header.info.size <= value_bytes_max => {
                let value = record.value.read_all(record.header.info.size)?;
                objects.push((record.header.key, record.header.info, value));
            }
            Item::Flaw(flaw) => return Err(CliError::new(flaw.to_string())),
            Item::Object(_) => {}
        }
    }
    Ok(objects)
}

/// Returns a backup file with these objects.
pub fn write_backup(objects: &[Object]) -> io::Result<Vec<u8>> {
    let mut writer = Writer::new(Vec::new())?;
    for (key, info, value) in objects {
        writer.begin(key, info)?;
        writer.append(value)?;
    }
    writer.finish()
}
