//! Reads and writes the backup file format: a sequence of objects, an end marker, and a checksum of the whole file.
//!
//! `DESIGN/durable.md` specifies the format. Values of any size are streamed.

#[cfg(test)]
mod tests;

use std::{
    fs::File,
    io::{self, Read, Write},
    os::unix::fs::FileExt,
};

use bytes::Bytes;
use star_core::{
    Version,
    admission::KEY_BYTES_LIMIT,
    object::{NewTrailer, ObjectInfo, Trailer},
    store::Encoding,
};
use xxhash_rust::xxh3::Xxh3;

use crate::error::CliError;

/// The first bytes of the file. The last of them is the format version.
const MAGIC: [u8; 8] = *b"STARBAK2";
/// Format 1 has 4-byte sizes, no trailers and no marks.
const MAGIC_1: [u8; 8] = *b"STARBAK1";

/// A value is cut into blocks of this size, and a mark follows each.
const BLOCK_BYTES: u64 = 1 << 20;
const MARK_VALID: u8 = 1;
/// The record ends here, and is not part of the backup.
const MARK_ABANDONED: u8 = 0;

/// Far more than the largest attributes need.
const TRAILER_BYTES_MAX: usize = 1 << 20;

/// The key and the description that precede an object's value.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ObjectHeader {
    pub(crate) key: String,
    pub(crate) info: ObjectInfo,
}

/// Returns whether an object has nothing but its bytes and their encoding.
pub(crate) fn is_plain(info: &ObjectInfo) -> bool {
    *info == ObjectInfo::plain(info.version, info.size, info.encoding)
}

/// A streaming writer of a backup.
pub(crate) struct Writer<W> {
    out: W,
    checksum: Xxh3,
    records: u64,
    /// The size of the current value, and how much of it is written.
    size: u64,
    written: u64,
}

impl<W: Write> Writer<W> {
    pub(crate) fn new(out: W) -> io::Result<Self> {
        let mut writer = Self { out, checksum: Xxh3::new(), records: 0, size: 0, written: 0 };
        writer.write(&MAGIC)?;
        Ok(writer)
    }

    pub(crate) fn get_mut(&mut self) -> &mut W {
        &mut self.out
    }

    /// Begins an object. The caller must then append its whole value, or abandon it.
    pub(crate) fn begin(&mut self, key: &str, info: &ObjectInfo) -> io::Result<()> {
        self.check_complete()?;
        let trailer =
            if is_plain(info) { Vec::new() } else { NewTrailer::new(info.clone(), Vec::new()).append_to(&[]) };
        self.records += 1;
        self.size = info.size;
        self.written = 0;
        self.write(&info.version.0.to_le_bytes())?;
        self.write(&[u8::from(info.encoding == Encoding::Json)])?;
        self.write(&(key.len() as u32).to_le_bytes())?;
        self.write(&(trailer.len() as u32).to_le_bytes())?;
        self.write(&info.size.to_le_bytes())?;
        self.write(key.as_bytes())?;
        self.write(&trailer)
    }

    /// Writes the next bytes of the current value.
    pub(crate) fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        if bytes.len() as u64 > self.size - self.written {
            return Err(io::Error::other("a value is longer than its recorded size"));
        }
        while !bytes.is_empty() {
            let space = rest_of_block(self.written, self.size);
            let (now, rest) = bytes.split_at(space.min(bytes.len()));
            self.write(now)?;
            self.written += now.len() as u64;
            if now.len() == space {
                self.write(&[MARK_VALID])?;
            }
            bytes = rest;
        }
        Ok(())
    }

    /// Ends an incomplete object, so that readers skip it. A pipe cannot take back what was written.
    pub(crate) fn abandon(&mut self) -> io::Result<()> {
        if self.written == self.size {
            return Err(io::Error::other("a complete object cannot be abandoned"));
        }
        self.write(&vec![0; rest_of_block(self.written, self.size)])?;
        self.written = self.size;
        self.write(&[MARK_ABANDONED])
    }

    /// Writes the end marker and the checksum. A reader rejects a file without them.
    pub(crate) fn finish(mut self) -> io::Result<W> {
        self.check_complete()?;
        self.write(&Version(0).0.to_le_bytes())?;
        self.write(&self.records.to_le_bytes())?;
        self.out.write_all(&self.checksum.digest().to_le_bytes())?;
        self.out.flush()?;
        Ok(self.out)
    }

    fn check_complete(&self) -> io::Result<()> {
        if self.written == self.size {
            Ok(())
        } else {
            Err(io::Error::other("a value is shorter than its recorded size"))
        }
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.checksum.update(bytes);
        self.out.write_all(bytes)
    }
}

/// Returns the number of bytes from `offset` to the end of its block, in a value of `size` bytes.
fn rest_of_block(offset: u64, size: u64) -> usize {
    (BLOCK_BYTES - offset % BLOCK_BYTES).min(size - offset) as usize
}

/// The position of a value in a backup file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ValuePosition {
    start: u64,
    size: u64,
    has_marks: bool,
}

impl ValuePosition {
    /// Returns the position in the file of the value's byte at `offset`.
    pub(crate) fn of(self, offset: u64) -> u64 {
        self.start + offset + if self.has_marks { offset / BLOCK_BYTES } else { 0 }
    }

    /// Reads the value from `offset` to the end of that block.
    pub(crate) fn read_at(self, file: &File, offset: u64) -> io::Result<Bytes> {
        let mut bytes = vec![0; rest_of_block(offset, self.size)];
        file.read_exact_at(&mut bytes, self.of(offset))?;
        Ok(bytes.into())
    }
}

/// A streaming reader of a backup.
pub(crate) struct Reader<R> {
    input: R,
    /// The file's name in error messages.
    name: String,
    checksum: Xxh3,
    records: u64,
    position: u64,
    is_format_1: bool,
}

impl<R: Read> Reader<R> {
    pub(crate) fn new(input: R, name: &str) -> Result<Self, CliError> {
        let name = name.to_owned();
        let position = MAGIC.len() as u64;
        let mut reader =
            Self { input, name: name.clone(), checksum: Xxh3::new(), records: 0, position, is_format_1: false };
        let mut magic = [0; MAGIC.len()];
        let read = reader.input.read_exact(&mut magic);
        let is_backup = read.is_ok() && magic[..7] == MAGIC[..7];
        match read {
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(reader.unreadable(&error)),
            _ if !is_backup => Err(CliError::new(format!("{name} is not a Star backup"))),
            _ if magic != MAGIC && magic != MAGIC_1 => {
                let message = format!("{name} has a backup format that this version of Star does not support");
                Err(CliError::new(message).hint("use the version that wrote it, or a newer one"))
            }
            _ => {
                reader.checksum.update(&magic);
                reader.is_format_1 = magic == MAGIC_1;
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
        let mut key = vec![0; key_bytes];
        self.read(&mut key)?;
        let key = String::from_utf8(key).map_err(|_| self.damaged())?;
        let mut info = ObjectInfo::plain(version, size, encoding);
        if trailer_bytes > 0 {
            let mut trailer = vec![0; trailer_bytes];
            self.read(&mut trailer)?;
            let described = Trailer::split(&trailer).map(|(_, trailer)| trailer.info(version));
            info = described.filter(|info| info.size == size).ok_or_else(|| self.damaged())?;
        }
        self.records += 1;
        Ok(Some(ObjectHeader { key, info }))
    }

    /// Reads a whole value. Returns `None` if its object was abandoned.
    pub(crate) fn read_value(&mut self, header: &ObjectHeader) -> Result<Option<Bytes>, CliError> {
        let mut value = vec![0; header.info.size as usize];
        for block in value.chunks_mut(BLOCK_BYTES as usize) {
            if !self.read_block(block)? {
                return Ok(None);
            }
        }
        Ok(Some(value.into()))
    }

    /// Skips a value, but includes it in the checksum. Returns its position, or `None` if its object was abandoned.
    pub(crate) fn skip_value(&mut self, header: &ObjectHeader) -> Result<Option<ValuePosition>, CliError> {
        let size = header.info.size;
        let position = ValuePosition { start: self.position, size, has_marks: !self.is_format_1 };
        let mut buffer = vec![0; rest_of_block(0, size)];
        let mut offset = 0;
        while offset < size {
            let length = rest_of_block(offset, size);
            if !self.read_block(&mut buffer[..length])? {
                return Ok(None);
            }
            offset += length as u64;
        }
        Ok(Some(position))
    }

    /// Reads a block and its mark, and returns whether the block is valid.
    fn read_block(&mut self, block: &mut [u8]) -> Result<bool, CliError> {
        self.read(block)?;
        match if self.is_format_1 { [MARK_VALID] } else { self.array()? } {
            [MARK_VALID] => Ok(true),
            [MARK_ABANDONED] => Ok(false),
            _ => Err(self.damaged()),
        }
    }

    fn check_end(&mut self) -> Result<(), CliError> {
        let records = u64::from_le_bytes(self.array()?);
        let checksum = self.checksum.digest();
        if records != self.records || u64::from_le_bytes(self.array()?) != checksum {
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
                self.position += bytes.len() as u64;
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
