//! Room for a new file: reserved as a whole, or refused with what to do about it.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Write},
    path::{Path, PathBuf},
};

use rustix::{
    fs::{FallocateFlags, fallocate, fstatfs, fstatvfs},
    io::Errno,
};

use crate::machine::Resource;

/// What `statfs` says of files in memory. They count towards the memory of a container.
pub(crate) const TMPFS_MAGIC: u64 = 0x0102_1994;

/// Where the system shows the limits of containers.
const CGROUPS: &str = "/sys/fs/cgroup";

/// Reserves room: a hole in a full file system would be a SIGBUS at some later store.
pub(crate) fn reserve(file: &File, bytes: usize) -> io::Result<()> {
    let is_in_memory = fstatfs(file).is_ok_and(|found| found.f_type as u64 == TMPFS_MAGIC);
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    if is_in_memory
        && let Some(left) = memory_left(Path::new(CGROUPS), &groups)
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
    match allocate(file, bytes) {
        Err(error) if error.kind() == ErrorKind::StorageFull => {
            let free = fstatvfs(file).map_or(0, |found| found.f_bavail * found.f_frsize);
            Err(full(&format!(
                "no space left: {} are free, and the store needs {}. Lower [store] capacity_bytes (0 takes memory only as needed), or \
                 use a larger file system for [store] directory (in a container, raise --shm-size). After a restart, \
                 local clients and S3 gateways may still hold the previous store: restart them to free its space",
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

/// The memory that the limits on this process leave, if there are any. `groups` is its `/proc/self/cgroup`.
fn memory_left(root: &Path, groups: &str) -> Option<u64> {
    cgroup_memory(root, groups).map(|memory| memory.free_bytes)
}

/// Returns the tightest memory limit on this process, and the least that any limit leaves. `groups` is its `/proc/self/cgroup`.
pub(crate) fn cgroup_memory(root: &Path, groups: &str) -> Option<Resource> {
    let group = |line: &str| {
        let (_, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        let path = path.trim_start_matches('/').to_owned();
        match controllers {
            "" => Some((root.to_owned(), path, ["memory.max", "memory.current"])),
            "memory" => Some((root.join("memory"), path, ["memory.limit_in_bytes", "memory.usage_in_bytes"])),
            _ => None,
        }
    };
    // The limits of all groups above count as well. Inside a container the path may be that of the host, which is not there.
    let left = |(root, path, names): (PathBuf, String, [&str; 2])| {
        let group = root.join(path);
        let above: Vec<_> = group.ancestors().filter(|group| group.starts_with(&root)).map(Path::to_owned).collect();
        above.into_iter().filter_map(move |group| left_in(&group, names)).reduce(Resource::min)
    };
    groups.lines().filter_map(group).filter_map(left).reduce(Resource::min)
}

fn left_in(group: &Path, [limit, usage]: [&str; 2]) -> Option<Resource> {
    let number = |name: &str| fs::read_to_string(group.join(name)).ok()?.trim().parse::<u64>().ok();
    let limit = number(limit)?;
    if limit > 1 << 62 {
        // Cgroups of version 1 show this instead of no limit, and their statistics are slow to read.
        return Some(Resource { bytes: limit, free_bytes: limit });
    }
    // The system gives up copies of files on disks when memory is short.
    let stat = fs::read_to_string(group.join("memory.stat")).unwrap_or_default();
    let of = |name: &str| stat.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok());
    let both = |active, inactive| Some(of(active)? + of(inactive)?);
    let cached = both("total_active_file ", "total_inactive_file ").or_else(|| both("active_file ", "inactive_file "));
    let free_bytes = limit.saturating_sub(number(usage)?.saturating_sub(cached.unwrap_or_default()));
    Some(Resource { bytes: limit, free_bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(root: &Path, path: &str, files: &[(&str, &str)]) {
        let group = root.join(path);
        fs::create_dir_all(&group).unwrap();
        files.iter().for_each(|(name, text)| fs::write(group.join(name), text).unwrap());
    }

    #[test]
    fn the_tightest_limit_of_all_groups_above_counts() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        group(root, "a", &[("memory.max", "300\n"), ("memory.current", "250\n")]);
        group(root, "a", &[("memory.stat", "anon 9\nactive_file 30\ninactive_file 70\n")]);
        group(root, "a/b", &[("memory.max", "max\n"), ("memory.current", "250\n")]);
        assert_eq!(memory_left(root, "0::/a/b\n"), Some(150));
        assert_eq!(cgroup_memory(root, "0::/a/b\n").map(|memory| memory.bytes), Some(300));
        assert_eq!(memory_left(root, "0::/\n"), None, "no limit");
        assert_eq!(memory_left(root, "0::/not/shown/here\n"), None);

        group(root, "memory", &[("memory.limit_in_bytes", "9223372036854771712"), ("memory.usage_in_bytes", "1000")]);
        group(root, "memory/c", &[("memory.limit_in_bytes", "500"), ("memory.usage_in_bytes", "600")]);
        assert_eq!(memory_left(root, "3:cpu:/c\n4:memory:/c\n0::/\n"), Some(0));
        assert!(memory_left(root, "4:memory:/elsewhere") > Some(1 << 60));
    }
}
