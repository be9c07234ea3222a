//! The memory and the file system of this machine, and how much of them stores of automatic size may take.

use std::{fs, path::Path};

use rustix::fs::StatFs;

use crate::room::{TMPFS_MAGIC, cgroup_memory};

const GIB: u64 = 1 << 30;

/// The size of a resource, and how much of it is available.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Resource {
    pub(crate) bytes: u64,
    pub(crate) free_bytes: u64,
}

impl Resource {
    const UNLIMITED: Self = Self { bytes: u64::MAX, free_bytes: u64::MAX };

    /// Combines two limits that both apply.
    pub(crate) fn min(self, other: Self) -> Self {
        Self { bytes: self.bytes.min(other.bytes), free_bytes: self.free_bytes.min(other.free_bytes) }
    }

    /// Returns the bytes that values leave free.
    fn reserve(self) -> u64 {
        (self.bytes / 16).min(GIB)
    }
}

/// What a store needs memory for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// New values, which can be evicted or refused instead.
    Values,
    /// The index, dirty marks, and objects that the journal already has. These may exceed the store's share, and use the reserves.
    Essential,
}

/// One measurement of the machine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Machine {
    /// Within the limits of this process's cgroups.
    memory: Resource,
    file_system: Resource,
    /// Whether files take memory that the kernel cannot reclaim.
    is_tmpfs: bool,
}

impl Machine {
    /// Measures the memory, for a store on the given file system.
    pub(crate) fn measure(file_system: &StatFs) -> Self {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        let limit = cgroup_memory(Path::new("/sys/fs/cgroup"), &read("/proc/self/cgroup"));
        let memory = physical_memory(&read("/proc/meminfo")).into_iter().chain(limit).reduce(Resource::min);
        let bytes = |blocks: u64| blocks.saturating_mul(file_system.f_frsize as u64);
        Self {
            // A sandbox may hide `/proc/meminfo`.
            memory: memory.unwrap_or(Resource { bytes: GIB, ..Resource::UNLIMITED }),
            file_system: match file_system.f_blocks {
                // A tmpfs without a size limit.
                0 => Resource::UNLIMITED,
                blocks => Resource { bytes: bytes(blocks), free_bytes: bytes(file_system.f_bavail) },
            },
            is_tmpfs: file_system.f_type as u64 == TMPFS_MAGIC,
        }
    }

    /// Returns the most bytes that one store could ever hold. It does not depend on what is free.
    pub(crate) fn bytes(&self) -> u64 {
        self.memory.bytes.min(self.file_system.bytes)
    }

    /// Returns the bytes that all stores of a cluster may take together. The rest is for the servers' heaps and for other programs.
    pub(crate) fn budget(&self) -> u64 {
        let memory = self.memory.bytes;
        let others = (memory / 4).max((memory / 2).min(GIB));
        (memory - others).min(self.file_system.bytes - self.file_system.reserve())
    }

    /// Returns the bytes that are available now.
    pub(crate) fn available(&self, need: Need) -> u64 {
        let (memory_reserve, file_reserve) = match need {
            Need::Values => (self.memory.reserve(), self.file_system.reserve()),
            // A full file system only fails a system call, but without memory the kernel kills a process.
            Need::Essential => (self.memory.reserve() / 4, 0),
        };
        let memory = if self.is_tmpfs { self.memory.free_bytes.saturating_sub(memory_reserve) } else { u64::MAX };
        memory.min(self.file_system.free_bytes.saturating_sub(file_reserve))
    }
}

/// Parses `/proc/meminfo`.
fn physical_memory(text: &str) -> Option<Resource> {
    let field = |name: &str| {
        let kibibytes = text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?;
        kibibytes.parse::<u64>().ok()?.checked_mul(1024)
    };
    Some(Resource { bytes: field("MemTotal:")?, free_bytes: field("MemAvailable:")? })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn idle(memory: u64, file_system: u64) -> Machine {
        let free = |bytes| Resource { bytes, free_bytes: bytes };
        Machine { memory: free(memory), file_system: free(file_system), is_tmpfs: true }
    }

    #[test]
    fn the_budget_follows_the_scarcer_of_memory_and_file_system() {
        assert_eq!(idle(64 * GIB, 64 * GIB).budget(), 48 * GIB);
        assert_eq!(idle(64 * GIB, 32 * GIB).budget(), 31 * GIB);
        assert_eq!(idle(64 * GIB, 64 * MIB).budget(), 60 * MIB);
        assert_eq!(idle(512 * MIB, u64::MAX).budget(), 256 * MIB);
    }

    #[test]
    fn only_essential_needs_use_the_reserves() {
        let mut machine = idle(16 * GIB, 8 * GIB);
        machine.memory.free_bytes = 512 * MIB;
        assert_eq!((machine.available(Need::Values), machine.available(Need::Essential)), (0, 256 * MIB));
        machine.is_tmpfs = false;
        assert_eq!(machine.available(Need::Values), 8 * GIB - 512 * MIB, "the kernel can reclaim pages of a disk");
    }

    #[test]
    fn meminfo_is_read_in_kibibytes() {
        let text = "MemTotal:  2048 kB\nMemFree: 1 kB\nMemAvailable:   1024 kB\n";
        assert_eq!(physical_memory(text), Some(Resource { bytes: 2 * MIB, free_bytes: MIB }));
        assert_eq!(physical_memory(""), None);
    }
}
