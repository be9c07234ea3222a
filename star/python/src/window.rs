//! The addresses through which Python fills a room (write buffer).
//!
//! `numpy.ndarray(buffer=room)` keeps the addresses without holding a buffer view. So they stay valid as long as the Python object, but
//! no longer reach the store once the room is sealed.
#![allow(unsafe_code, reason = "mremap and MAP_FIXED have no safe wrapper")]

use std::{ffi::c_void, io, ptr};

use star_client::Room;

pub(crate) struct Window {
    pages: *mut c_void,
    pages_bytes: usize,
    /// Where the value begins in the first page.
    offset: usize,
}

// SAFETY: the mapping is valid on every thread.
unsafe impl Send for Window {}
// SAFETY: it only hands out a raw pointer. The Python program must synchronize its writes, as with a `bytearray`.
unsafe impl Sync for Window {}

const READ_WRITE: i32 = libc::PROT_READ | libc::PROT_WRITE;
const PRIVATE: i32 = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;

fn checked(address: *mut c_void) -> io::Result<*mut c_void> {
    if address == libc::MAP_FAILED { Err(io::Error::last_os_error()) } else { Ok(address) }
}

impl Window {
    /// Maps the pages of a room in the store a second time. For any other room, it maps private memory of the same size.
    pub(crate) fn new(room: &mut Room) -> io::Result<Self> {
        if !room.is_in_place() {
            let pages_bytes = room.len().max(1);
            // SAFETY: a new mapping affects no existing memory.
            let pages = checked(unsafe { libc::mmap(ptr::null_mut(), pages_bytes, READ_WRITE, PRIVATE, -1, 0) })?;
            return Ok(Self { pages, pages_bytes, offset: 0 });
        }
        // SAFETY: `sysconf` has no preconditions.
        let offset = room.as_ptr().addr() % unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
        let first_page = room.as_mut_ptr().wrapping_sub(offset);
        let pages_bytes = offset + room.len();
        // SAFETY: with an old size of 0, `mremap` creates a second mapping of the same shared pages, and leaves the first as it is.
        let pages = checked(unsafe { libc::mremap(first_page.cast(), 0, pages_bytes, libc::MREMAP_MAYMOVE) })?;
        Ok(Self { pages, pages_bytes, offset })
    }

    pub(crate) fn start(&self) -> *mut u8 {
        self.pages.cast::<u8>().wrapping_add(self.offset)
    }

    /// Replaces the pages by private zeros, which take no memory until they are written.
    pub(crate) fn detach(&self) -> io::Result<()> {
        let flags = PRIVATE | libc::MAP_FIXED | libc::MAP_NORESERVE;
        // SAFETY: the range is this window's own mapping, and stays readable and writable.
        checked(unsafe { libc::mmap(self.pages, self.pages_bytes, READ_WRITE, flags, -1, 0) }).map(drop)
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        // SAFETY: the range is this window's own mapping, and all users of its addresses hold a reference to its owner.
        unsafe { libc::munmap(self.pages, self.pages_bytes) };
    }
}
