//! Room for a new file: reserved as a whole, or refused with what to do about it.

use std::{
    fs::File,
    io::{self, ErrorKind, Write},
};

use rustix::{
    fs::{FallocateFlags, fallocate, fstatfs, fstatvfs},
    io::Errno,
};
use star_core::memory::{Resource, cgroup_memory};

/// What `statfs` says of files in memory. They count towards the memory of a container.
pub(crate) const TMPFS_MAGIC: u64 = 0x0102_1994;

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
