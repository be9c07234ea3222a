//! Recognizes the file systems on which a cache is refused, or must take care.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::Path,
};

use rustix::fs::{fstatfs, major, minor, statfs};

/// The types of NFS, CIFS, SMB2, Ceph, Lustre and GPFS.
const NETWORK: [u32; 6] = [0x6969, 0xff53_4d42, 0xfe53_4d42, 0x00c3_6400, 0x0bd0_0bd0, 0x4750_4653];
const OVERLAYFS: u32 = 0x794c_7630;
const FUSE: u32 = 0x6573_5546;
/// The FUSE file systems that are known to be local: those on a block device, and the root of a rootless container.
const LOCAL_FUSE: [&str; 2] = ["fuseblk", "fuse.fuse-overlayfs"];

/// Returns whether a directory may be on another machine. There, an eviction or an outage makes a mapping raise `SIGBUS`.
pub(super) fn is_remote(directory: &Path) -> io::Result<bool> {
    let kind = statfs(directory)?.f_type as u32;
    if kind != FUSE {
        return Ok(NETWORK.contains(&kind));
    }
    let device = fs::metadata(directory)?.dev();
    let mounts = fs::read("/proc/self/mountinfo")?;
    Ok(!is_local_fuse(&String::from_utf8_lossy(&mounts), &format!("{}:{}", major(device), minor(device))))
}

/// Looks a device up in the text of `/proc/self/mountinfo`.
fn is_local_fuse(mounts: &str, device: &str) -> bool {
    let mut of_device = mounts.lines().filter(|line| line.split(' ').nth(2) == Some(device));
    let kind = of_device.find_map(|line| line.split_once(" - ")?.1.split(' ').next());
    kind.is_some_and(|kind| LOCAL_FUSE.iter().any(|local| kind.starts_with(local)))
}

pub(super) fn is_overlayfs(file: &File) -> bool {
    fstatfs(file).is_ok_and(|found| found.f_type as u32 == OVERLAYFS)
}

/// Returns whether a file may belong to a layer of a container's image.
pub(super) fn may_be_layered(file: &File) -> bool {
    fstatfs(file).is_ok_and(|found| [OVERLAYFS, FUSE].contains(&(found.f_type as u32)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuse_is_remote_unless_it_is_known_to_be_local() {
        let mounts = "\
            30 1 0:40 / / rw - fuse.fuse-overlayfs fuse-overlayfs rw\n\
            31 30 0:41 / /home rw shared:5 - fuse.sshfs fuseblk: rw\n\
            32 30 8:17 / /disk rw shared:6 master:2 - fuseblk /dev/sdb1 rw\n";
        for (device, is_local) in [("0:40", true), ("0:41", false), ("8:17", true), ("0:4", false)] {
            assert_eq!(is_local_fuse(mounts, device), is_local, "{device}");
        }
    }
}
