//! Reads a store of format 3, which the releases 0.1.0 to 0.3.0 wrote, and converts it in place.
//!
//! Only the header differs, so the conversion is a few stores, whatever the number of objects. Format 4 has the permission in other
//! words. A client of format 3 that has the file mapped finds it superseded for good, and is refused when it opens the file again.
//! Its pins stay valid, because the pin table is the same.
//!
//! Releases before 0.2.0 stored a block's whole checksum, and no time. Recovery verifies every block anyway, and seals those again
//! before any reader is admitted.

use std::{
    fs::File,
    path::Path,
    sync::atomic::{
        Ordering::{Relaxed, Release, SeqCst},
        fence,
    },
};

use star_core::store::Modified;

use crate::{
    error::OpenError,
    file,
    header::{Description, Header},
    layout::{FORMAT, Geometry},
};

const OLD_FORMAT: u64 = 3;

/// The words of the permission in format 3. Format 4 leaves them alone.
const GENERATION: usize = 32;
const LEASE: usize = 33;
const SUPERSEDED: usize = 34;

/// Returns whether [`convert`] accepts this format.
pub(crate) fn converts(format: u64) -> bool {
    format == OLD_FORMAT
}

/// Returns a description as [`convert`] would leave it. A wrong checksum stays wrong.
pub(crate) fn converted(found: Description) -> Description {
    if !converts(found.format()) {
        return found;
    }
    let converted = found.with_format(FORMAT.into());
    // An interrupted conversion has stored the new checksum already.
    if found.is_intact() { converted.sealed() } else { converted }
}

/// Checks that a file is a complete store of format 3 or of the current one, and returns its layout. It changes nothing.
pub(crate) fn inspect(file: &File, path: &Path) -> Result<Geometry, OpenError> {
    let (description, file_bytes) = file::describe(file, path)?;
    converted(description).geometry(path, file_bytes)
}

/// Converts the header of a locked file that [`inspect`] has accepted. After a kill, the next call completes it.
pub(crate) fn convert(header: Header<'_>) {
    let found = header.description();
    if converts(found.format()) {
        supersede(header);
        header.write_description(&converted(found));
    }
}

/// Makes all reads of the clients of format 3 fail, including those in flight. It does nothing in a file of another format.
pub(crate) fn supersede(header: Header<'_>) {
    if converts(header.description().format()) {
        let Header(memory) = header;
        memory.store(SUPERSEDED, 1, Relaxed);
        memory.store(GENERATION, memory.load(GENERATION, Relaxed) | 1, Release);
        memory.store(LEASE, 0, Release);
        fence(SeqCst);
    }
}

/// Returns the time of a block whose third word is its whole checksum, which is none.
#[inline]
pub(crate) fn time_of_whole_checksum(word: u64, checksum: u64) -> Option<Modified> {
    (word == checksum).then_some(Modified::NONE)
}
