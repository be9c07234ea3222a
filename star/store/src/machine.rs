//! The memory and the file system of this machine, and how much of them stores of automatic size may take.

use rustix::fs::StatFs;
use star_core::memory::{Budget, Consumer, Resource, machine_memory};

use crate::room::TMPFS_MAGIC;

const GIB: u64 = 1 << 30;

/// Returns the bytes of a resource that values leave free.
fn reserve_of(resource: Resource) -> u64 {
    (resource.bytes / 16).min(GIB)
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
        let bytes = |blocks: u64| blocks.saturating_mul(file_system.f_frsize as u64);
        Self {
            memory: machine_memory(),
            file_system: match file_system.f_blocks {
                // A tmpfs without a size limit.
                0 => Resource::UNLIMITED,
                blocks => Resource::new(bytes(blocks), bytes(file_system.f_bavail)),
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
        Budget::new(self.memory.bytes).share(Consumer::Store).min(self.file_system.bytes - reserve_of(self.file_system))
    }

    /// Returns the bytes that are available now.
    pub(crate) fn available(&self, need: Need) -> u64 {
        let (memory_reserve, file_reserve) = match need {
            Need::Values => (reserve_of(self.memory), reserve_of(self.file_system)),
            // A full file system only fails a system call, but without memory the kernel kills a process.
            Need::Essential => (reserve_of(self.memory) / 4, 0),
        };
        let memory = if self.is_tmpfs { self.memory.free_bytes.saturating_sub(memory_reserve) } else { u64::MAX };
        memory.min(self.file_system.free_bytes.saturating_sub(file_reserve))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn idle(memory: u64, file_system: u64) -> Machine {
        let free = |bytes| Resource::new(bytes, bytes);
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
}
