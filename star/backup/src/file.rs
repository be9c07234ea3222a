//! The backup file. [`Writer`] writes format 3, and [`Reader`] also reads formats 1 and 2.
//!
//! `DESIGN/backup.md` specifies the formats. Values of any size are streamed.

mod frame;
mod input;
mod reader;
mod scanner;
#[cfg(test)]
mod tests;
mod value;
mod writer;

use star_core::object::ObjectInfo;

pub(crate) use self::{
    frame::Origin,
    input::Window,
    value::{Block, Suffix, rest_of_block},
};
pub use self::{
    input::Input,
    reader::{Item, Reader, Record},
    value::FileValue,
    writer::Writer,
};

/// The first bytes of the file. The last of them is the format version.
const MAGIC: [u8; 8] = *b"STARBAK3";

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
