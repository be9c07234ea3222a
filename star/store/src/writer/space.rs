//! Measures the size of each star in a store, and the space that is left for further ones.

use star_core::{
    StarId,
    object::CHUNK_BYTES,
    space::{Amount, CopyRole, Space, StarCopy},
};

use super::MappedStore;
use crate::index::reserve_entries;

/// The headroom on a disk is this fraction of its reserve. A disk that was nearly full needs as much to count as usable again.
const DISK_HEADROOM_DIVISOR: u64 = 4;

/// Returns the share of `total` that belongs to `part` of `whole` items.
fn share(total: u64, part: u64, whole: u64) -> u64 {
    (u128::from(total) * u128::from(part)).checked_div(whole.into()).unwrap_or(0) as u64
}

impl MappedStore {
    /// Measures the store, given the role of each star's copy. This makes a system call for each disk.
    pub fn measure_space(&self, roles: &[CopyRole]) -> Space {
        let resident_bytes = self.allocator.used_bytes().saturating_sub(self.tiering.large_bytes);
        let copies = self.copies(roles, resident_bytes);
        let is_disk = self.can_evict();
        let memory_bytes = self.bytes_beside_reserve();
        // After a replay, the file may have more entries than the settings let new keys use.
        let entries = self.index.entries_limit();
        let mut free =
            Amount { bytes: memory_bytes, resident_bytes: memory_bytes, keys: entries.saturating_sub(self.objects) };
        let mut headroom = Amount {
            bytes: self.memory_reserve(),
            resident_bytes: self.memory_reserve(),
            keys: reserve_entries(entries),
        };
        if let Some(journaling) = self.journaling.as_ref().filter(|_| is_disk) {
            let (free_bytes, reserved_bytes) = journaling.engine.free_and_reserved_bytes();
            // The reserve grows by a star's first snapshot.
            let snapshot_bytes = copies.iter().map(|copy| copy.size.resident_bytes).max().unwrap_or(0);
            if self.cold.is_enabled {
                free = Amount::UNLIMITED;
            }
            free.bytes = free_bytes.saturating_sub(reserved_bytes).min(Amount::UNLIMITED.bytes);
            headroom.bytes = reserved_bytes / DISK_HEADROOM_DIVISOR + snapshot_bytes;
        }
        Space { free, headroom, is_disk, copies, ..Space::default() }
    }

    /// Divides the store's bytes among the stars by their numbers of chunks and of other keys. So no write has to count anything.
    fn copies(&self, roles: &[CopyRole], resident_bytes: u64) -> Vec<StarCopy> {
        let bytes = self.object_bytes() + self.key_index_status().bytes;
        let keys = self.objects + self.cold.count();
        let chunks: u64 = self.catalogs.iter().map(|catalog| catalog.internal_keys()).sum();
        let chunk_bytes = bytes.saturating_sub(resident_bytes).min(chunks * CHUNK_BYTES as u64);
        let stars = (0..).map(StarId).zip(roles).zip(self.keys.iter().zip(&self.catalogs));
        let copies = stars.map(|((star, role), (resident, catalog))| {
            let own_keys = resident.len() as u64 + self.cold.count_of(star);
            let own_chunks = catalog.internal_keys();
            let other_bytes =
                share(bytes - chunk_bytes, own_keys.saturating_sub(own_chunks), keys.saturating_sub(chunks));
            let size = Amount {
                bytes: share(chunk_bytes, own_chunks, chunks) + other_bytes,
                resident_bytes: share(resident_bytes, own_keys, keys),
                keys: own_keys,
            };
            StarCopy { star, role: *role, size }
        });
        copies
            .filter(|copy| copy.size.keys > 0 || matches!(copy.role, CopyRole::Complete | CopyRole::Arriving))
            .collect()
    }
}
