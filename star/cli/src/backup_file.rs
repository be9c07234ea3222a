//! Reads and writes the backup file format: a sequence of objects, an end marker, and a checksum of the whole file.
//!
//! `DESIGN/durable.md` specifies the format. At most one object is in memory at a time.

use std::io::{self, Read, Write};

use bytes::Bytes;
use star_core::{Version, admission::KEY_BYTES_LIMIT, store::Encoding};
use xxhash_rust::xxh3::Xxh3;

use crate::error::CliError;

/// The first bytes of the file. The last of them is the format version.
const MAGIC: [u8; 8] = *b"STARBAK1";

const SKIP_BUFFER_BYTES: usize = 1 << 20;

/// The metadata that precedes an object's value.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ObjectHeader {
    pub(crate) key: String,
    pub(crate) version: Version,
    pub(crate) encoding: Encoding,
    pub(crate) value_bytes: u32,
}

/// A streaming writer of a backup.
pub(crate) struct Writer<W> {
    out: W,
    checksum: Xxh3,
    objects: u64,
}

impl<W: Write> Writer<W> {
    pub(crate) fn new(out: W) -> io::Result<Self> {
        let mut writer = Self { out, checksum: Xxh3::new(), objects: 0 };
        writer.write(&MAGIC)?;
        Ok(writer)
    }

    pub(crate) fn add(&mut self, key: &str, version: Version, encoding: Encoding, value: &[u8]) -> io::Result<()> {
        self.objects += 1;
        self.write(&version.0.to_le_bytes())?;
        self.write(&[u8::from(encoding == Encoding::Json)])?;
        self.write(&(key.len() as u32).to_le_bytes())?;
        self.write(&(value.len() as u32).to_le_bytes())?;
        self.write(key.as_bytes())?;
        self.write(value)
    }

    /// Writes the end marker and the checksum. A reader rejects a file without them.
    pub(crate) fn finish(mut self) -> io::Result<W> {
        self.write(&Version(0).0.to_le_bytes())?;
        self.write(&self.objects.to_le_bytes())?;
        self.out.write_all(&self.checksum.digest().to_le_bytes())?;
        self.out.flush()?;
        Ok(self.out)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.checksum.update(bytes);
        self.out.write_all(bytes)
    }
}

/// A streaming reader of a backup.
pub(crate) struct Reader<R> {
    input: R,
    /// The file's name in error messages.
    name: String,
    checksum: Xxh3,
    objects: u64,
}

impl<R: Read> Reader<R> {
    pub(crate) fn new(input: R, name: &str) -> Result<Self, CliError> {
        let mut reader = Self { input, name: name.to_owned(), checksum: Xxh3::new(), objects: 0 };
        let mut magic = [0; MAGIC.len()];
        let read = reader.input.read_exact(&mut magic);
        let is_backup = read.is_ok() && magic[..7] == MAGIC[..7];
        match read {
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(reader.unreadable(&error)),
            _ if !is_backup => Err(CliError::new(format!("{name} is not a Star backup"))),
            _ if magic != MAGIC => {
                let message = format!("{name} has a backup format that this version of Star does not support");
                Err(CliError::new(message).hint("use the version that wrote it, or a newer one"))
            }
            _ => {
                reader.checksum.update(&magic);
                Ok(reader)
            }
        }
    }

    /// Reads the next object's header. The caller must then read or skip its value. At the end, verifies the checksum and returns `None`.
    pub(crate) fn next(&mut self) -> Result<Option<ObjectHeader>, CliError> {
        let version = Version(u64::from_le_bytes(self.array()?));
        if version == Version(0) {
            return self.check_end().map(|()| None);
        }
        let [encoding] = self.array()?;
        let key_bytes = u32::from_le_bytes(self.array()?) as usize;
        let value_bytes = u32::from_le_bytes(self.array()?);
        let encoding = match encoding {
            0 => Encoding::Raw,
            1 => Encoding::Json,
            _ => return Err(self.damaged()),
        };
        if key_bytes > KEY_BYTES_LIMIT {
            return Err(self.damaged());
        }
        let mut key = vec![0; key_bytes];
        self.read(&mut key)?;
        let key = String::from_utf8(key).map_err(|_| self.damaged())?;
        self.objects += 1;
        Ok(Some(ObjectHeader { key, version, encoding, value_bytes }))
    }

    pub(crate) fn read_value(&mut self, header: &ObjectHeader) -> Result<Bytes, CliError> {
        let mut value = vec![0; header.value_bytes as usize];
        self.read(&mut value)?;
        Ok(value.into())
    }

    /// Skips a value, but includes it in the checksum.
    pub(crate) fn skip_value(&mut self, header: &ObjectHeader) -> Result<(), CliError> {
        let mut left = header.value_bytes as usize;
        let mut buffer = vec![0; left.min(SKIP_BUFFER_BYTES)];
        while left > 0 {
            let length = left.min(SKIP_BUFFER_BYTES);
            self.read(&mut buffer[..length])?;
            left -= length;
        }
        Ok(())
    }

    fn check_end(&mut self) -> Result<(), CliError> {
        let objects = u64::from_le_bytes(self.array()?);
        let checksum = self.checksum.digest();
        if objects != self.objects || u64::from_le_bytes(self.array()?) != checksum {
            return Err(self.damaged());
        }
        match self.input.read(&mut [0]) {
            Ok(0) => Ok(()),
            Ok(_) => Err(CliError::new(format!("{} has trailing data after the end of the backup", self.name))),
            Err(error) => Err(self.unreadable(&error)),
        }
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], CliError> {
        let mut bytes = [0; N];
        self.read(&mut bytes)?;
        Ok(bytes)
    }

    fn read(&mut self, bytes: &mut [u8]) -> Result<(), CliError> {
        match self.input.read_exact(bytes) {
            Ok(()) => {
                self.checksum.update(bytes);
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(CliError::new(format!("{} is truncated: the end marker is missing", self.name)))
            }
            Err(error) => Err(self.unreadable(&error)),
        }
    }

    fn damaged(&self) -> CliError {
        CliError::new(format!("{} is damaged: it has an invalid record or a wrong checksum", self.name))
    }

    fn unreadable(&self, error: &io::Error) -> CliError {
        CliError::new(format!("cannot read {}: {error}", self.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OBJECTS: [(&str, u64, Encoding, &[u8]); 3] =
        [("a", 1, Encoding::Raw, b"one"), ("ä/b", 7, Encoding::Json, b"[2]"), ("c", 2, Encoding::Raw, b"")];

    fn sample_backup() -> Vec<u8> {
        let mut writer = Writer::new(Vec::new()).expect("a write to memory");
        for (key, version, encoding, value) in OBJECTS {
            writer.add(key, Version(version), encoding, value).expect("a write to memory");
        }
        writer.finish().expect("a write to memory")
    }

    /// Reads all objects of a backup, with or without their values.
    fn read(bytes: &[u8], skips_values: bool) -> Result<Vec<(ObjectHeader, Bytes)>, String> {
        let mut objects = Vec::new();
        let mut reader = Reader::new(bytes, "it").map_err(|error| error.message())?;
        while let Some(header) = reader.next().map_err(|error| error.message())? {
            let value = if skips_values {
                reader.skip_value(&header).map(|()| Bytes::new())
            } else {
                reader.read_value(&header)
            };
            objects.push((header, value.map_err(|error| error.message())?));
        }
        Ok(objects)
    }

    #[test]
    fn objects_survive_a_round_trip() {
        let found = read(&sample_backup(), false).expect("an intact backup");
        let found: Vec<_> = found
            .iter()
            .map(|(header, value)| (&*header.key, header.version.0, header.encoding, value.as_ref()))
            .collect();
        assert_eq!(found, OBJECTS);
        assert_eq!(read(&sample_backup(), true).expect("an intact backup").len(), OBJECTS.len());
        assert!(read(&Writer::new(Vec::new()).unwrap().finish().unwrap(), false).expect("an intact backup").is_empty());
    }

    #[test]
    fn truncation_and_bit_flips_anywhere_are_rejected() {
        let intact = sample_backup();
        for end in 0..intact.len() {
            let error = read(&intact[..end], true).expect_err("a truncated backup");
            assert!(error.contains(if end < 8 { "is not a Star backup" } else { "is truncated" }), "{end}: {error}");
        }
        for at in 0..intact.len() {
            for bit in 0..8 {
                let mut bytes = intact.clone();
                bytes[at] ^= 1 << bit;
                assert!(read(&bytes, true).is_err(), "byte {at}, bit {bit}");
            }
        }
        let twice = [&intact[..], &intact].concat();
        assert!(read(&twice, true).expect_err("two backups in one file").contains("trailing data"));
        let newer = [b"STARBAK2", &intact[8..]].concat();
        assert!(read(&newer, true).expect_err("a newer format").contains("does not support"));
    }
}
