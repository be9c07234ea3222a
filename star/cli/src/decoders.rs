//! Exposes the backup format to the fuzz targets. It is not part of the API.

use std::io;

use bytes::Bytes;
use star_core::object::ObjectInfo;

use crate::{
    backup_file::{Reader, Writer},
    error::CliError,
};

/// An object's key, metadata and value.
pub type Object = (String, ObjectInfo, Bytes);

/// Returns the objects of a backup. Like a restore, it loads only values of at most `value_bytes_max`, and skips the others.
pub fn read_backup(file: &[u8], value_bytes_max: u64) -> Result<Vec<Object>, CliError> {
    let mut reader = Reader::new(file, "the backup")?;
    let mut objects = Vec::new();
    while let Some(header) = reader.next()? {
        if header.info.size > value_bytes_max {
            reader.skip_value(&header)?;
        } else if let Some(value) = reader.read_value(&header)? {
            objects.push((header.key, header.info, value));
        }
    }
    Ok(objects)
}

pub fn write_backup(objects: &[Object]) -> io::Result<Vec<u8>> {
    let mut writer = Writer::new(Vec::new())?;
    for (key, info, value) in objects {
        writer.begin(key, info)?;
        writer.append(value)?;
    }
    writer.finish()
}
