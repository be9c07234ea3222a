//! Keeps the stars' catalogs of expiry times and runs in step with the objects, and records the changes that watchers see.

use star_core::{
    Key, Version,
    object::{Catalog, Trailer, is_internal, is_system},
    store::{Header, StoredEncoding},
};
use star_journal::VALUE_BYTES_MIN;

use super::MappedStore;
use crate::block::Block;

impl MappedStore {
    /// Returns the header of the object that a block or a stub holds.
    pub(super) fn header_at(&self, block: Block) -> Header<'_> {
        let value_bytes =
            if block.is_evicted() { self.location_of(block).value_bytes as usize } else { block.shape.value_bytes() };
        let (version, modified) = block.written(&self.memory);
        Header::new(version, block.told_encoding(), value_bytes, self.value_of(block)).with_time(modified)
    }

    /// Returns the encoded trailer in a block or a stub; empty if it has none.
    pub(super) fn trailer_at(&self, block: Block) -> &[u8] {
        block.told_encoding().trailer(self.value_of(block)).map_or(&[], |trailer| trailer.as_bytes())
    }

    /// Returns whether a block's value is large enough for the value log. Its trailer does not count, because the stub keeps it.
    #[inline]
    pub(super) fn is_evictable(&self, block: Block) -> bool {
        let bytes = block.shape.value_bytes();
        bytes >= VALUE_BYTES_MIN && bytes - self.trailer_at(block).len() >= VALUE_BYTES_MIN
    }

    /// Adds a new object to its star's catalog.
    #[inline]
    pub(super) fn add_to_catalog(&mut self, key: &Key, block: Block) {
        if is_cataloged(key, block) {
            self.update_catalog(key, block, |catalog, header| catalog.add(key, header.trailer));
        }
    }

    /// Removes an object that is being replaced or removed from its star's catalog.
    #[inline]
    pub(super) fn remove_from_catalog(&mut self, key: &Key, block: Block) {
        if is_cataloged(key, block) {
            let mut runs = Vec::new();
            self.update_catalog(key, block, |catalog, header| {
                runs.extend(header.trailer.into_iter().flat_map(Trailer::runs).map(|run| run.id));
                catalog.remove(key, header.trailer);
            });
            self.on_runs_released(key.star(self.geometry.stars), &runs);
        }
    }

    #[cold]
    pub(super) fn update_catalog(&mut self, key: &Key, block: Block, change: impl FnOnce(&mut Catalog, Header<'_>)) {
        let mut catalogs = std::mem::take(&mut self.catalogs);
        change(&mut catalogs[usize::from(key.star(self.geometry.stars).0)], self.header_at(block));
        self.catalogs = catalogs;
    }

    /// Builds the catalogs of a store that was reopened.
    pub(super) fn build_catalogs(&mut self) {
        let cataloged: Vec<Block> = self
            .blocks()
            .filter(|block| {
                block.told_encoding() == StoredEncoding::Extended
                    || str::from_utf8(self.key_of(*block)).is_ok_and(is_internal)
            })
            .collect();
        for block in cataloged {
            let key = Key::new(String::from_utf8_lossy(self.key_of(block)));
            self.add_to_catalog(&key, block);
        }
    }

    /// Records for watchers that a key has this object now, or none.
    #[inline]
    pub(super) fn notify(&mut self, key: &Key, version: Version, object: Option<Block>) {
        if is_internal(key.as_str()) || is_system(key.as_str()) {
            return;
        }
        let size = object.map(|block| match block.encoding() {
            Some(_) => block.shape.value_bytes() as u64,
            None => self.header_at(block).size(),
        });
        self.journal.note(key.as_str(), version, size);
    }
}

#[inline]
fn is_cataloged(key: &Key, block: Block) -> bool {
    block.told_encoding() == StoredEncoding::Extended || is_internal(key.as_str())
}
