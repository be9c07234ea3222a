//! Reads the memory limits of this process from the kernel: those of its cgroups, in both versions, and the machine's.

use std::{fs, path::Path};

/// Cgroups of version 1 show a larger number instead of no limit.
const LIMIT_BYTES_MAX: u64 = 1 << 62;

/// The size of a resource, and how much of it is available.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resource {
    /// Its size.
    pub bytes: u64,
    /// The bytes that are available.
    pub free_bytes: u64,
}

impl Resource {
    /// A resource without a limit.
    pub const UNLIMITED: Self = Self::new(u64::MAX, u64::MAX);

    /// Creates a measurement.
    pub const fn new(bytes: u64, free_bytes: u64) -> Self {
        Self { bytes, free_bytes }
    }

    /// Combines two limits that both apply.
    #[must_use]
    pub fn min(self, other: Self) -> Self {
        Self::new(self.bytes.min(other.bytes), self.free_bytes.min(other.free_bytes))
    }
}

/// Measures the machine's memory, within the limits of this process's cgroups.
pub fn machine_memory() -> Resource {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let physical = kibibyte_field(&text, "MemTotal:").zip(kibibyte_field(&text, "MemAvailable:"));
    let physical = physical.map(|(bytes, free_bytes)| Resource::new(bytes, free_bytes));
    // A sandbox may hide `/proc/meminfo`.
    physical.into_iter().chain(cgroup_memory()).reduce(Resource::min).unwrap_or(Resource::new(super::GIB, u64::MAX))
}

/// Returns the tightest memory limit of this process's cgroups, and the least that any limit leaves.
pub fn cgroup_memory() -> Option<Resource> {
    tightest_limit(Path::new("/sys/fs/cgroup"), &fs::read_to_string("/proc/self/cgroup").ok()?)
}

/// Returns the bytes of a field such as `MemTotal:  2048 kB`.
pub(super) fn kibibyte_field(text: &str, name: &str) -> Option<u64> {
    let kibibytes = text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?;
    kibibytes.parse::<u64>().ok()?.checked_mul(1024)
}

/// The names of a cgroup's files.
struct Files {
    limits: &'static [&'static str],
    usage: &'static str,
}

const VERSION_1: Files = Files { limits: &["memory.limit_in_bytes"], usage: "memory.usage_in_bytes" };
/// The kernel throttles a group above `memory.high`.
const VERSION_2: Files = Files { limits: &["memory.max", "memory.high"], usage: "memory.current" };

/// `groups` is the text of `/proc/self/cgroup`.
fn tightest_limit(root: &Path, groups: &str) -> Option<Resource> {
    let of_hierarchy = |line: &str| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let (mount, files) = match controllers {
            "" => (root.to_owned(), VERSION_2),
            "memory" => (root.join("memory"), VERSION_1),
            _ => return None,
        };
        // The limits of all groups above count too. Inside a container the path may be that of the host, which does not exist.
        let own = mount.join(path.trim_start_matches('/'));
        let groups = own.ancestors().take_while(|group| group.starts_with(&mount));
        groups.filter_map(|group| limit_of(group, &files)).reduce(Resource::min)
    };
    groups.lines().filter_map(of_hierarchy).reduce(Resource::min)
}

fn limit_of(group: &Path, files: &Files) -> Option<Resource> {
    let number = |name: &str| fs::read_to_string(group.join(name)).ok()?.trim().parse::<u64>().ok();
    let limit = files.limits.iter().filter_map(|name| number(name)).min().filter(|limit| *limit <= LIMIT_BYTES_MAX)?;
    // The kernel reclaims the page cache when memory is short.
    let stat = fs::read_to_string(group.join("memory.stat")).unwrap_or_default();
    let of = |name: &str| stat.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok());
    let both = |active, inactive| Some(of(active)? + of(inactive)?);
    let cached = both("total_active_file ", "total_inactive_file ").or_else(|| both("active_file ", "inactive_file "));
    let used_bytes = number(files.usage).unwrap_or_default().saturating_sub(cached.unwrap_or_default());
    Some(Resource::new(limit, limit.saturating_sub(used_bytes)))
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
        group(root, "a", &[("memory.max", "300\n"), ("memory.high", "max\n"), ("memory.current", "250\n")]);
        group(root, "a", &[("memory.stat", "anon 9\nactive_file 30\ninactive_file 70\n")]);
        group(root, "a/b", &[("memory.max", "max\n"), ("memory.current", "250\n")]);
        assert_eq!(tightest_limit(root, "0::/a/b\n"), Some(Resource::new(300, 150)));
        assert_eq!(tightest_limit(root, "0::/\n"), None, "no limit");
        assert_eq!(tightest_limit(root, "0::/not/shown/here\n"), None);

        group(root, "a/b", &[("memory.high", "280\n")]);
        assert_eq!(tightest_limit(root, "0::/a/b\n"), Some(Resource::new(280, 30)));

        group(root, "memory", &[("memory.limit_in_bytes", "9223372036854771712"), ("memory.usage_in_bytes", "1000")]);
        group(root, "memory/c", &[("memory.limit_in_bytes", "500"), ("memory.usage_in_bytes", "600")]);
        assert_eq!(tightest_limit(root, "3:cpu:/c\n4:memory:/c\n0::/\n"), Some(Resource::new(500, 0)));
        assert_eq!(tightest_limit(root, "4:memory:/elsewhere"), None);
    }

    #[test]
    fn meminfo_is_read_in_kibibytes() {
        let text = "MemTotal:  2048 kB\nMemFree: 1 kB\nMemAvailable:   1024 kB\n";
        assert_eq!(kibibyte_field(text, "MemAvailable:"), Some(1 << 20));
        assert_eq!(kibibyte_field("", "MemTotal:"), None);
    }
}
