//! Tells which file system holds a path, in terms that outlast a reboot.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The mounts that this process sees.
pub(crate) struct Mounts(Vec<Mount>);

/// One line of `/proc/self/mountinfo`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Mount {
    pub(crate) point: PathBuf,
    /// The directory of the file system that appears at `point`.
    root: PathBuf,
    /// The type of the file system.
    kind: String,
}

/// Where a path is, or would be created.
pub(crate) struct Location<'a> {
    pub(crate) mount: &'a Mount,
    /// The path within the file system, which a bind mount does not change.
    inner: PathBuf,
}

impl Mounts {
    pub(crate) fn read() -> io::Result<Self> {
        Ok(Self::parse(&String::from_utf8_lossy(&fs::read("/proc/self/mountinfo")?)))
    }

    fn parse(text: &str) -> Self {
        let mount = |line: &str| {
            let mut fields = line.split(' ').skip(3);
            let root = unescape(fields.next()?);
            let point = unescape(fields.next()?);
            Some(Mount { point, root, kind: fields.skip_while(|field| *field != "-").nth(1)?.to_owned() })
        };
        Self(text.lines().filter_map(mount).collect())
    }

    /// Locates an absolute path, which need not exist.
    pub(crate) fn locate(&self, path: &Path) -> Option<Location<'_>> {
        let resolve = |known: &Path| Some(known.canonicalize().ok()?.join(path.strip_prefix(known).ok()?));
        let path = path.ancestors().find_map(resolve)?;
        // Of several mounts at one point, the last hides the others.
        let above = self.0.iter().filter(|mount| path.starts_with(&mount.point));
        let mount = above.max_by_key(|mount| mount.point.as_os_str().len())?;
        let inner = mount.root.join(path.strip_prefix(&mount.point).ok()?).components().collect();
        Some(Location { mount, inner })
    }
}

impl Location<'_> {
    pub(crate) fn is_in_memory(&self) -> bool {
        matches!(self.mount.kind.as_str(), "tmpfs" | "ramfs" | "devtmpfs")
    }

    /// Returns a text that differs for another file system. It contains no device number, because those change at a reboot.
    pub(crate) fn identity(&self) -> io::Result<String> {
        let Mount { point, root, kind } = self.mount;
        let id = match kind.as_str() {
            // These derive the id from their UUID, and most others from the device number.
            "ext2" | "ext3" | "ext4" | "btrfs" | "zfs" => rustix::fs::statvfs(point)?.f_fsid,
            // The time of `mkfs`. Older formats have none.
            "xfs" if root == Path::new("/") => {
                let created = point.metadata()?.created().ok();
                created.and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok()).map_or(0, |age| age.as_secs())
            }
            _ => 0,
        };
        Ok(format!("{kind} {id:x} {}", self.inner.display()))
    }
}

fn unescape(field: &str) -> PathBuf {
    field.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(mounts: &[&str]) -> String {
        Mounts::parse(&mounts.join("\n")).locate(Path::new("/no such/disk/journal")).unwrap().identity().unwrap()
    }

    #[test]
    fn an_identity_ignores_device_numbers_and_bind_mounts_and_notices_an_unmounted_disk() {
        let root = "1 0 8:1 / / rw shared:1 - f2fs /dev/sda1 rw";
        let disk = "2 1 8:17 / /no\\040such rw - f2fs /dev/sdb1 rw";
        let mounted = identity(&[root, disk]);
        assert_eq!(identity(&[root, "7 1 8:33 / /no\\040such rw - f2fs /dev/sdc1 rw"]), mounted);
        assert_eq!(identity(&[root, disk, "3 2 8:17 /disk /no\\040such/disk rw - f2fs /dev/sdb1 rw"]), mounted);
        assert_ne!(identity(&["1 0 8:17 / / rw - f2fs /dev/sdb1 rw"]), mounted, "the root has the disk's number");
    }
}
