//! How values come back from the disk.

use std::{collections::VecDeque, ops::Bound};

use compact_str::CompactString;
use star_core::{Key, Version, collections::Map};

use super::Disk;
use crate::{
    block::{Block, Shape},
    checksum,
    index::{Index, Position, Slot},
    journal::ValueRead,
    writer::MappedStore,
};

/// The most bytes of values that have come from the disk and are not back in memory.
const AT_HAND_BYTES: usize = 64 << 20;

/// So many values are read at a time after a start.
const WARMED_AT_ONCE: usize = 64;

/// Values that were fetched; the oldest go when there are too many.
#[derive(Default)]
pub(super) struct AtHand {
    values: Map<Key, (Version, Vec<u8>)>,
    order: VecDeque<Key>,
    bytes: usize,
}

impl AtHand {
    pub(super) fn get(&self, key: &Key, version: Version) -> Option<&[u8]> {
        let (of, value) = self.values.get(key)?;
        (*of == version).then_some(value)
    }

    fn put(&mut self, key: &Key, version: Version, value: Vec<u8>) {
        self.bytes += value.len();
        match self.values.insert(key.clone(), (version, value)) {
            Some((_, before)) => self.bytes -= before.len(),
            None => self.order.push_back(key.clone()),
        }
        while self.bytes > AT_HAND_BYTES && self.order.len() > 1 {
            let oldest = self.order.pop_front().and_then(|oldest| self.values.remove(&oldest));
            self.bytes -= oldest.map_or(0, |(_, value)| value.len());
        }
    }
}

impl MappedStore {
    /// Values that were fetched are at hand now; those that clients read are back in memory, where there is room.
    pub(in crate::writer) fn take_parcels(&mut self) -> Vec<Key> {
        let Disk::IoPool(io_pool) = &self.cold.disk else { return Vec::new() };
        let parcels = io_pool.take_fetched();
        let keys = parcels.iter().map(|parcel| parcel.key.clone()).collect();
        for parcel in parcels {
            let by_client = self.cold.awaited.get_mut().remove(&parcel.key).unwrap_or_default();
            let found = self.find(&parcel.key).filter(|(.., away)| {
                // Else it has changed meanwhile, or was written elsewhere.
                away.is_away()
                    && away.version(&self.memory) == parcel.version
                    && self.whereabouts(*away) == parcel.stored
            });
            let Some((position, _, away)) = found else { continue };
            match &parcel.value {
                Err(why) => {
                    if let Disk::IoPool(io_pool) = &self.cold.disk {
                        io_pool.fail(&format!("the value of {:?} is unreadable: {why:?}", parcel.key));
                    }
                }
                Ok(value) if by_client && self.come_back(&parcel, value, position, away) => {}
                Ok(value) => self.cold.at_hand.put(&parcel.key, parcel.version, value.clone()),
            }
        }
        keys
    }

    /// False if there is no room.
    fn come_back(&mut self, parcel: &ValueRead, value: &[u8], position: Position, away: Block) -> bool {
        let ValueRead { key, version, encoding, stored, .. } = parcel;
        let Some(shape) = Shape::new(key.len(), value.len()) else { return false };
        let Some(offset) = self.allocator.allocate(shape.total()) else { return false };
        let block = Block::create(&self.memory, self.geometry.area_at + offset, key, *encoding, shape);
        self.memory.write(block.value_at(), value);
        block.seal(&self.memory, *version, key.hash(), checksum::of_value(value));
        Index::replace(&*self.memory, position, Slot::new(key.hash(), block.at, true, away.is_changing()));
        self.cold.stored.insert(block.at, *stored);
        self.cold.published(block);
        self.cold.away -= 1;
        self.cold.hidden.update(|hidden| hidden - 1);
        self.free_block(away);
        true
    }

    /// After a start values come back to memory, as long as there is much room.
    pub(super) fn warm_up(&mut self) {
        let has_room = self.allocator.free_bytes() > self.geometry.area_bytes as u64 / 4;
        if self.cold.warmed.is_none() || !has_room || self.cold.awaited.get_mut().len() >= WARMED_AT_ONCE / 2 {
            return;
        }
        let Some((star, after)) = self.cold.warmed.take() else { return };
        let begin = after.map_or(Bound::Unbounded, Bound::Excluded);
        let keys = self.keys[star].range::<CompactString, _>((begin, Bound::Unbounded)).take(WARMED_AT_ONCE);
        let keys: Vec<CompactString> = keys.cloned().collect();
        for key in &keys {
            self.missing(&Key::new(key.as_str()), true);
        }
        let next = if keys.len() == WARMED_AT_ONCE { (star, keys.into_iter().next_back()) } else { (star + 1, None) };
        self.cold.warmed = (next.0 < self.keys.len()).then_some(next);
    }
}
