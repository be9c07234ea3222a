//! Fits a store's file into the limits of the process: `ulimit -v` for its mappings, and `ulimit -f` for its length.

use std::io;

use rustix::process::{Resource, getrlimit};

/// An automatic store takes this fraction of the address space. Reader threads and clients in the process map it again, and the heap and
/// the threads' stacks need addresses too.
const ADDRESS_SPACE_DIVISOR: u64 = 16;

/// Returns the largest capacity that an automatic store may have. Its index and marks make the file longer than that.
pub(crate) fn capacity_bytes_max() -> u64 {
    let limit = |resource| getrlimit(resource).current.unwrap_or(u64::MAX);
    (limit(Resource::As) / ADDRESS_SPACE_DIVISOR).min(limit(Resource::Fsize) / 4 * 3)
}

/// Fails if the process may not create a file of this length. The kernel would kill it.
pub(crate) fn check_file_length(bytes: usize) -> io::Result<()> {
    let Some(limit) = getrlimit(Resource::Fsize).current.filter(|limit| *limit < bytes as u64) else { return Ok(()) };
    let why = format!(
        "the file needs {} KiB, but the limit on file sizes is {} KiB. Raise `ulimit -f`, or lower [store] capacity_bytes",
        bytes >> 10,
        limit >> 10
    );
    Err(io::Error::new(io::ErrorKind::FileTooLarge, why))
}

/// Adds the cause to the error of a mapping that exceeds the address space.
pub(crate) fn explain_mapping_error(error: io::Error) -> io::Error {
    match getrlimit(Resource::As).current {
        Some(limit) if error.kind() == io::ErrorKind::OutOfMemory => {
            let why = format!(
                "the process may use only {} MiB of addresses. Raise `ulimit -v`, or lower [store] capacity_bytes",
                limit >> 20
            );
            io::Error::new(error.kind(), why)
        }
        _ => error,
    }
}
