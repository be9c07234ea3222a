//! Room for a new file: reserved as a whole, or refused with what to do about it.

use std::{
    fs::File,
    io::{self, ErrorKind, Write},
    path::Path,
};

use rustix::{
    fs::{FallocateFlags, IFlags, fallocate, fstatfs, fstatvfs, ioctl_getflags, ioctl_setflags},
    io::Errno,
};
use star_core::memory::{Resource, cgroup_memory};
use tracing::warn;

/// What `statfs` says of files in memory. They count towards the memory of a container.
pub(crate) const TMPFS_MAGIC: u64 = 0x0102_1994;

/// What `statfs` reports for btrfs, ZFS and bcachefs.
const COPY_ON_WRITE_MAGICS: [u32; 3] = [0x9123_683e, 0x2fc1_2fc1, 0xca45_1a4e];

/// Reserves room: a hole in a full file system would be a SIGBUS at some later store.
pub(crate) fn reserve(file: &File, bytes: usize) -> io::Result<()> {
    let is_in_memory = fstatfs(file).is_ok_and(|found| found.f_type as u64 == TMPFS_MAGIC);
    if is_in_memory
        && let Some(Resource { free_bytes: left, .. }) = cgroup_memory()
        && left < bytes as u64
    {
        // The system would kill this process, without a word.
        return Err(full(&format!(
            "the store needs {}, but the container's memory limit leaves only {}. Raise the limit, or lower [store] \
             capacity_bytes; 0 takes memory only as needed",
            mib(bytes as u64),
            mib(left)
        )));
    }
    // A failing allocation would first fill the file system, at each attempt of a start that waits.
    let is_short = is_in_memory
        && fstatvfs(file).is_ok_and(|found| found.f_blocks > 0 && found.f_bavail * found.f_frsize < bytes as u64);
    let allocated = if is_short { Err(ErrorKind::StorageFull.into()) } else { allocate(file, bytes) };
    match allocated {
        Err(error) if error.kind() == ErrorKind::StorageFull => {
            let free = fstatvfs(file).map_or(0, |found| found.f_bavail * found.f_frsize);
            Err(full(&format!(
                "no space left: {} are free, and the store needs {}. Lower [store] capacity_bytes (0 takes memory only as needed), or \
                 use a larger file system for [store] directory (in a container, raise --shm-size). A local client keeps the \
                 previous store while it holds one of its objects: restart such clients",
                mib(free),
                mib(bytes as u64)
            )))
        }
        done => done,
    }
}

fn allocate(file: &File, bytes: usize) -> io::Result<()> {
    match rustix::io::retry_on_intr(|| fallocate(file, FallocateFlags::empty(), 0, bytes as u64)) {
        Ok(()) => Ok(()),
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
            let zeros = vec![0; 1 << 20];
            let mut rest = bytes;
            while rest > 0 {
                let piece = rest.min(zeros.len());
                (&mut &*file).write_all(&zeros[..piece])?;
                rest -= piece;
            }
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}

fn full(why: &str) -> io::Error {
    io::Error::new(ErrorKind::StorageFull, why)
}

fn mib(bytes: u64) -> String {
    format!("{} MiB", bytes >> 20)
}

/// Sets the attribute of `chattr +C` on a file that is still empty. Other file systems refuse it.
///
/// With copy-on-write, each write to a page needs new disk space, and a full disk raises SIGBUS.
pub(crate) fn disable_copy_on_write(file: &File) {
    // An overlay passes the call on to the file system below it, which `statfs` does not show.
    let _ = ioctl_getflags(file).and_then(|flags| ioctl_setflags(file, flags | IFlags::NOCOW));
}

/// Warns if the file system copies this file's pages when they are written.
pub(crate) fn warn_of_copy_on_write(file: &File, path: &Path) {
    let copies_on_write = fstatfs(file).is_ok_and(|found| COPY_ON_WRITE_MAGICS.contains(&(found.f_type as u32)));
    if copies_on_write && !ioctl_getflags(file).is_ok_and(|flags| flags.contains(IFlags::NOCOW)) {
        warn!(
            path = %path.display(),
            "the store's file is copy-on-write, so the server dies of SIGBUS if its disk fills up. Set [store] directory to a memory \
             file system such as /dev/shm"
        );
    }
}
