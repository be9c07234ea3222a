//! Objects of any size, with attributes and expiry. `DESIGN/objects.md` describes the protocol.

mod colocate;
mod hold;
mod pacer;
mod pieces;
mod reader;
mod spool;
mod spooling_writer;
mod staged;
mod upload;
mod window;
mod writer;

use star_core::{ErrorCode, Key};

pub(crate) use self::{
    colocate::find_name,
    hold::{random_id, write_hold},
    pacer::Pacer,
    upload::Upload,
};
pub use self::{
    reader::ObjectReader, spool::Spool, spooling_writer::SpoolingWriter, staged::Staged, writer::ObjectWriter,
};
use crate::ClientError;

/// Chunks are whole memory pages on any machine, so that readers can map them side by side.
pub(crate) const PAGE_BYTES_MAX: usize = 64 << 10;

pub(crate) fn replaced(key: &Key) -> ClientError {
    ClientError::refused(ErrorCode::Replaced, format!("{key:?} was replaced or deleted during the read. Read it again"))
}
