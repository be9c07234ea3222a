//! Detaches a reader from a retired store: one whose file is removed, and whose server has ended.
//!
//! Idle threads keep their reader, and a read takes no lock. So the reader stays valid, and private memory replaces its mappings.
//! `DESIGN/objstore.md` explains why reads in flight are safe.

use std::{
    io,
    sync::atomic::{Ordering::SeqCst, fence},
};

use star_core::planted::is_planted;

use super::Reader;
use crate::{header::Header, pins};

impl Reader {
    /// Returns whether no server will use this file again.
    pub(super) fn is_retired(&self) -> bool {
        if !self.moved() {
            return false;
        }
        // The program may have closed the descriptor.
        match self.holder.as_ref().and_then(|holder| holder.records().source.get().ok()) {
            // The pin table of a truncated file cannot be read.
            Some(file) => {
                !pins::has_writer(file, &self.geometry)
                    && file.metadata().is_ok_and(|found| found.len() >= self.geometry.file_bytes as u64)
            }
            None => !self.clock.is_before(Header(&self.memory).lease()),
        }
    }

    /// Makes all reads fail with [`super::Reason::Moved`], including those in flight. It changes nothing in the file.
    pub(super) fn refuse_reads(&self) -> io::Result<()> {
        self.memory.detach_header(|header| Header(header).supersede())
    }

    /// Gives up all mappings and descriptors of the file, after [`Self::refuse_reads`]. Returns false while an object is held.
    pub(super) fn detach(&self) -> io::Result<bool> {
        // Pairs with the fence of each new pin: either the scan finds the pin, or its read finds the new header and fails.
        fence(SeqCst);
        let mut is_complete = true;
        if let Some(holder) = &self.holder {
            if holder.has_pins() && !is_planted("unmap-ignores-pins") {
                return Ok(false);
            }
            is_complete = holder.close();
        }
        self.memory.detach_body()?;
        Ok(is_complete)
    }
}
