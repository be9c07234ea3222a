//! Maps files that never change, such as those of a client's cache.
#![allow(unsafe_code, reason = "a mapping is only as stable as its file")]

use std::{fs::File, io};

use memmap2::MmapOptions;
pub use memmap2::{Mmap as FileMapping, MmapMut as PrivateFileMapping};

/// Maps a whole file for reading. It must be complete and read-only.
pub fn map_immutable(file: &File) -> io::Result<FileMapping> {
    // SAFETY: nothing writes to the file or truncates it. Its owner only unlinks it, which leaves mappings valid.
    unsafe { FileMapping::map(file) }
}

/// Maps such a file copy-on-write. Only the pages that are written take memory.
pub fn map_immutable_privately(file: &File) -> io::Result<PrivateFileMapping> {
    // SAFETY: as above, and writes do not reach the file.
    unsafe { MmapOptions::new().no_reserve_swap().map_copy(file) }
}
