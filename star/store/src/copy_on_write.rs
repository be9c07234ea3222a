//! Turns off copy-on-write for a store's file. With it, each write to a page needs new disk space, and a full disk raises SIGBUS.

use std::{fs::File, path::Path};

use rustix::fs::{IFlags, fstatfs, ioctl_getflags, ioctl_setflags};
use tracing::warn;

/// What `statfs` reports for btrfs, ZFS and bcachefs.
const MAGIC_NUMBERS: [u32; 3] = [0x9123_683e, 0x2fc1_2fc1, 0xca45_1a4e];

/// Sets the attribute of `chattr +C` on a file that is still empty. Other file systems refuse it.
pub(crate) fn disable(file: &File) {
    // An overlay passes the call on to the file system below it, which `statfs` does not show.
    let _ = ioctl_getflags(file).and_then(|flags| ioctl_setflags(file, flags | IFlags::NOCOW));
}

/// Warns if the file system copies this file's pages when they are written.
pub(crate) fn warn_if_enabled(file: &File, path: &Path) {
    let copies_on_write = fstatfs(file).is_ok_and(|found| MAGIC_NUMBERS.contains(&(found.f_type as u32)));
    if copies_on_write && !ioctl_getflags(file).is_ok_and(|flags| flags.contains(IFlags::NOCOW)) {
        warn!(
            path = %path.display(),
            "the store's file is copy-on-write, so the server dies of SIGBUS if its disk fills up. Set [store] directory to a memory \
             file system such as /dev/shm"
        );
    }
}
