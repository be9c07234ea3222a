//! The backup file. [`Writer`] writes format 4, and [`Reader`] also reads the earlier ones.
//!
//! `DESIGN/backup.md` specifies the formats. Values of any size are streamed.

mod frame;
mod reader;
#[cfg(test)]
mod tests;
mod value;
mod writer;

use std::{fs::File, io, os::unix::fs::FileExt};

use rustix::io::Errno;
use star_core::object::ObjectInfo;

pub(crate) use self::{
    frame::Origin,
    value::{Block, Suffix, rest_of_block},
};
pub use self::{
    reader::{Item, Reader, Record},
    value::FileValue,
    writer::Writer,
};
use crate::Error;

/// The first bytes of the file. The last of them is the format version.
const MAGIC: [u8; 8] = *b"STARBAK4";

/// The key and the description that precede an object's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectHeader {
    /// The object's key.
    pub key: String,
    /// Its version, size, times and attributes.
    pub info: ObjectInfo,
}

impl ObjectHeader {
    /// Creates a header.
    pub fn new(key: String, info: ObjectInfo) -> Self {
        Self { key, info }
    }
}

/// The least number of bytes that a [`Window`] reads at once.
const WINDOW_BYTES: usize = 1 << 20;
/// The unit in which a disk fails to read.
const PAGE_BYTES: u64 = 4096;

/// The bytes of a backup, such as a [`File`] or a `&[u8]`.
pub trait Input {
    /// Returns their number.
    fn size(&self) -> io::Result<u64>;

    /// Fills `buffer` with the bytes at `offset`.
    fn fill(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

impl Input for File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn fill(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }
}

impl Input for &[u8] {
    fn size(&self) -> io::Result<u64> {
        Ok(self.len() as u64)
    }

    fn fill(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        io::Read::read_exact(&mut self.get(offset as usize..).unwrap_or_default(), buffer)
    }
}

/// An input with its name in messages.
#[derive(Clone, Copy)]
pub(crate) struct NamedInput<'a> {
    input: &'a dyn Input,
    pub(crate) name: &'a str,
}

impl NamedInput<'_> {
    /// Fills `buffer`. Bad sectors read as zeros, so that checksums find the records that they touch.
    fn fill(self, mut buffer: &mut [u8], mut offset: u64) -> Result<(), Error> {
        if self.try_fill(buffer, offset)? {
            return Ok(());
        }
        while !buffer.is_empty() {
            let length = buffer.len().min((PAGE_BYTES - offset % PAGE_BYTES) as usize);
            let (page, rest) = buffer.split_at_mut(length);
            if !self.try_fill(page, offset)? {
                page.fill(0);
            }
            buffer = rest;
            offset += length as u64;
        }
        Ok(())
    }

    /// Returns `false` at a bad sector.
    fn try_fill(self, buffer: &mut [u8], offset: u64) -> Result<bool, Error> {
        match self.input.fill(buffer, offset) {
            Ok(()) => Ok(true),
            Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => Ok(false),
            Err(error) => Err(self.unreadable(error)),
        }
    }

    fn unreadable(self, error: io::Error) -> Error {
        Error::Read { name: self.name.to_owned(), error }
    }
}

/// A buffer for reads that mostly ascend.
pub(crate) struct Window<'a> {
    pub(crate) file: NamedInput<'a>,
    /// The length of the file.
    pub(crate) size: u64,
    /// The offset of `buffer` in the file.
    start: u64,
    buffer: Vec<u8>,
}

impl<'a> Window<'a> {
    fn new(file: NamedInput<'a>) -> Result<Self, Error> {
        let size = file.input.size().map_err(|error| file.unreadable(error))?;
        Ok(Self { file, size, start: 0, buffer: Vec::new() })
    }

    /// Returns `length` or more bytes from `offset` on. There are fewer only at the end of the file.
    fn at_least(&mut self, offset: u64, length: usize) -> Result<&[u8], Error> {
        let offset = offset.min(self.size);
        let rest = self.size - offset;
        if offset < self.start || offset + rest.min(length as u64) > self.start + self.buffer.len() as u64 {
            self.start = offset;
            self.buffer.resize(rest.min(length.max(WINDOW_BYTES) as u64) as usize, 0);
            self.file.fill(&mut self.buffer, offset)?;
        }
        Ok(&self.buffer[(offset - self.start) as usize..])
    }

    /// Returns `length` bytes from `offset` on; `None` if the file ends earlier.
    pub(crate) fn exactly(&mut self, offset: u64, length: usize) -> Result<Option<&[u8]>, Error> {
        Ok(self.at_least(offset, length)?.get(..length))
    }
}
