//! Maps the chunks of a large object side by side, so that they form one buffer.
#![allow(unsafe_code, reason = "mapping at fixed addresses has no safe wrapper")]

use std::{
    fs::File,
    io,
    ops::Range,
    ptr::{self, NonNull},
    slice,
};

use rustix::mm::{MapFlags, ProtFlags, mmap, mmap_anonymous, munmap};

/// Where an object's bytes are.
#[derive(Debug, Default)]
pub(super) struct ChunkLayout {
    /// Ranges of the store's file. Each begins at a page boundary, and only the object's last bytes may end within a page.
    pub(super) ranges: Vec<Range<usize>>,
    /// A copy of the last chunk, if that is too small to be mapped.
    pub(super) tail: Vec<u8>,
}

/// A contiguous mapping of a [`ChunkLayout`].
#[derive(Debug)]
pub(super) struct Joined {
    start: NonNull<u8>,
    bytes: usize,
}

// SAFETY: the mapping belongs to the whole process, and is written only through `&mut self`.
unsafe impl Send for Joined {}
// SAFETY: as above.
unsafe impl Sync for Joined {}

impl Joined {
    /// Maps a layout that is not empty: copy-on-write if `is_draft`, and otherwise read-only.
    pub(super) fn map(file: &File, layout: &ChunkLayout, is_draft: bool) -> io::Result<Self> {
        let bytes = layout.ranges.iter().map(Range::len).sum::<usize>() + layout.tail.len();
        let writable = ProtFlags::READ | ProtFlags::WRITE;
        let private = MapFlags::PRIVATE | MapFlags::NORESERVE;
        // SAFETY: the kernel chooses addresses that nothing else has.
        let start = unsafe { mmap_anonymous(ptr::null_mut(), bytes, ProtFlags::empty(), private)? };
        let joined = Self { start: NonNull::new(start.cast()).ok_or(io::ErrorKind::OutOfMemory)?, bytes };
        let (rights, flags) = if is_draft { (writable, private) } else { (ProtFlags::READ, MapFlags::SHARED) };
        let mut next = joined.start.as_ptr();
        for range in &layout.ranges {
            // SAFETY: this replaces a part of the reservation, which has the length of all parts.
            unsafe { mmap(next.cast(), range.len(), rights, flags | MapFlags::FIXED, file, range.start as u64)? };
            next = next.wrapping_add(range.len());
        }
        if !layout.tail.is_empty() {
            // SAFETY: this replaces the end of the reservation with private memory, and fills that.
            unsafe {
                mmap_anonymous(next.cast(), layout.tail.len(), writable, private | MapFlags::FIXED)?;
                ptr::copy_nonoverlapping(layout.tail.as_ptr(), next, layout.tail.len());
            }
        }
        Ok(joined)
    }

    /// Returns the object's bytes.
    ///
    /// # Safety
    /// The object's head must be pinned from before its chunks were looked up, or were found unmoved, until the slice is gone.
    pub(super) unsafe fn bytes(&self) -> &[u8] {
        // SAFETY: all of it is mapped, and the server does not write to the chunks of a pinned head.
        unsafe { slice::from_raw_parts(self.start.as_ptr(), self.bytes) }
    }

    /// Returns the bytes of a draft for writing.
    ///
    /// # Safety
    /// As for [`Self::bytes`], and the mapping must be a draft.
    pub(super) unsafe fn bytes_mut(&mut self) -> &mut [u8] {
        // SAFETY: as for `bytes`. Writes go to private copies of the pages.
        unsafe { slice::from_raw_parts_mut(self.start.as_ptr(), self.bytes) }
    }
}

impl Drop for Joined {
    fn drop(&mut self) {
        // SAFETY: `map` reserved these addresses, and nothing borrows them any more.
        let _ = unsafe { munmap(self.start.as_ptr().cast(), self.bytes) };
    }
}
