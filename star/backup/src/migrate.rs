//! Reads the backup files of 0.1.1 (format 1) and of 0.1.2 (format 2).
//!
//! They have one checksum for the whole file, so no record of a damaged file can be trusted.

use star_core::{
    Version,
    admission::KEY_BYTES_LIMIT,
    object::{ObjectInfo, Trailer},
    store::Encoding,
};
use xxhash_rust::xxh3::Xxh3;

use crate::{
    Error,
    file::{Block, FileValue, ObjectHeader, Record, Suffix, Window, rest_of_block},
};

/// Far more than the largest attributes need.
const TRAILER_BYTES_MAX: usize = 1 << 20;

/// Returns whether the first bytes of a file are those of format 1 or 2.
pub(crate) fn has_old_magic(magic: &[u8]) -> bool {
    magic == b"STARBAK1" || magic == b"STARBAK2"
}

/// The magic and the checksum's seed of format 3. It lacks references, and otherwise equals format 4.
pub(crate) const FORMAT_3: (&[u8], u64) = (b"STARBAK3", 3);

/// A reader of format 1 or 2.
pub(crate) struct OldReader<'a> {
    window: Window<'a>,
    pub(crate) position: u64,
    checksum: Xxh3,
    records: u64,
    /// Format 1 has 4-byte sizes, no trailers and no marks.
    is_format_1: bool,
    has_ended: bool,
}

impl<'a> OldReader<'a> {
    pub(crate) fn new(window: Window<'a>) -> Result<Self, Error> {
        let mut reader =
            Self { window, position: 0, checksum: Xxh3::new(), records: 0, is_format_1: false, has_ended: false };
        reader.is_format_1 = reader.array()? == *b"STARBAK1";
        Ok(reader)
    }

    /// Reads the next object that is not abandoned. At the end, verifies the checksum and returns `None`.
    pub(crate) fn next(&mut self) -> Result<Option<Record<'a>>, Error> {
        while !self.has_ended {
            let start = self.position;
            let version = Version(u64::from_le_bytes(self.array()?));
            if version == Version(0) {
                self.check_end()?;
                break;
            }
            let header = self.header(version)?;
            self.records += 1;
            if let Some(value) = self.value(header.info.size)? {
                return Ok(Some(Record { header, value, range: start..self.position }));
            }
        }
        Ok(None)
    }

    fn header(&mut self, version: Version) -> Result<ObjectHeader, Error> {
        let [encoding] = self.array()?;
        let key_bytes = u32::from_le_bytes(self.array()?) as usize;
        let length = u32::from_le_bytes(self.array()?);
        let (trailer_bytes, size) =
            if self.is_format_1 { (0, length.into()) } else { (length as usize, u64::from_le_bytes(self.array()?)) };
        let encoding = match encoding {
            0 => Encoding::Raw,
            1 => Encoding::Json,
            _ => return Err(self.damaged()),
        };
        if key_bytes > KEY_BYTES_LIMIT || trailer_bytes > TRAILER_BYTES_MAX {
            return Err(self.damaged());
        }
        let key = String::from_utf8(self.read(key_bytes)?.to_vec()).map_err(|_| self.damaged())?;
        let mut info = ObjectInfo::plain(version, size, encoding);
        if trailer_bytes > 0 {
            let described = Trailer::split(self.read(trailer_bytes)?).map(|(_, trailer)| trailer.info(version));
            info = described.filter(|info| info.size == size).ok_or_else(|| self.damaged())?;
        }
        Ok(ObjectHeader { key, info })
    }

    /// Includes a value in the checksum. Returns `None` if its object was abandoned.
    fn value(&mut self, size: u64) -> Result<Option<FileValue<'a>>, Error> {
        let suffix = if self.is_format_1 { Suffix::Nothing } else { Suffix::Mark };
        let value = FileValue { file: self.window.file, start: self.position, size, suffix };
        let mut offset = 0;
        while offset < size {
            let length = rest_of_block(offset, size);
            match suffix.check(self.read(length + suffix.bytes())?, offset) {
                Block::Valid => offset += length as u64,
                Block::Abandoned => return Ok(None),
                Block::Damaged => return Err(self.damaged()),
            }
        }
        Ok(Some(value))
    }

    fn check_end(&mut self) -> Result<(), Error> {
        let records = u64::from_le_bytes(self.array()?);
        let checksum = self.checksum.digest();
        if records != self.records || u64::from_le_bytes(self.array()?) != checksum {
            return Err(self.damaged());
        }
        if self.position < self.window.size {
            return Err(Error::TrailingData { name: self.window.file.name.to_owned() });
        }
        self.has_ended = true;
        Ok(())
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let mut bytes = [0; N];
        bytes.copy_from_slice(self.read(N)?);
        Ok(bytes)
    }

    fn read(&mut self, length: usize) -> Result<&[u8], Error> {
        let name = self.window.file.name;
        let bytes = self.window.exactly(self.position, length)?;
        let bytes = bytes.ok_or_else(|| Error::Truncated { name: name.to_owned() })?;
        self.checksum.update(bytes);
        self.position += length as u64;
        Ok(bytes)
    }

    fn damaged(&self) -> Error {
        Error::Damaged { name: self.window.file.name.to_owned() }
    }
}
