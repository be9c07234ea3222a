//! Values that producers write in place.

use bytes::Bytes;
use star_core::{
    Key,
    message::{Capacity, RoomPlace},
    store::{Encoding, Place, StoredEncoding, prelude::*},
};

use super::MappedStore;
use crate::{
    alloc::Allocator,
    block::{Block, Shape, is_mapped_chunk},
    layout::SYSTEM_PAGE_BYTES,
    mapping::page_bytes,
    rooms::{Created, Kept, ROOM_BYTES_MIN, ROOM_LOCKS, ROOMS_PART, RoomError, State, is_held},
};

/// A value in a sealed room, where its producer wrote it.
#[derive(Clone, Debug)]
pub struct Sealed {
    /// The key that the room was created for.
    pub key: Key,
    /// How the value comes in.
    pub encoding: Encoding,
    /// The value in place. The room is kept at least as long as this, or a part of it, is there.
    pub value: Bytes,
}

impl MappedStore {
    /// Room for a value of this key, which a process that holds a room lock will write there by itself.
    ///
    /// The room is open until it is sealed, aborted, or its lock is free and [`Self::look_after_rooms`] finds it so.
    pub fn create_room(
        &mut self,
        key: &Key,
        encoding: Encoding,
        value_bytes: u64,
        lock: u16,
    ) -> Result<RoomPlace, RoomError> {
        if value_bytes < ROOM_BYTES_MIN {
            return Err(RoomError::Small { value_bytes });
        }
        if lock >= ROOM_LOCKS || !is_held(&self.file, lock) {
            return Err(RoomError::NotLocked { lock });
        }
        self.take_back(Some(lock));
        if self.rooms.has_lock(lock) {
            return Err(RoomError::LockInUse { lock });
        }
        let has_entry = self.has_entry_for(key);
        let full = || self.no_space(usize::try_from(value_bytes).unwrap_or(usize::MAX));
        let shape =
            usize::try_from(value_bytes).ok().and_then(|bytes| Shape::new(key.len(), bytes)).ok_or_else(full)?;
        let open_bytes = self.rooms.bytes().0 + shape.total() as u64;
        if !has_entry || open_bytes > self.allocator.limit_bytes() / ROOMS_PART {
            return Err(full().into());
        }
        let at = if is_mapped_chunk(key, shape.value_bytes()) {
            // Only whole pages keep the producer away from the next block.
            let is_whole_pages = shape.value_bytes().is_multiple_of(page_bytes());
            is_whole_pages.then(|| self.allocate_block(key, shape)).flatten()
        } else {
            self.room_alone(shape.total()).map(|offset| self.geometry.area_at + offset)
        };
        let block =
            Block::create(&self.memory, at.ok_or_else(|| self.no_space(shape.total()))?, key, encoding.into(), shape);
        self.set_placed(self.placed + 1);
        let room = Kept::new(self.rooms.next_id(), lock, Created { key: key.clone(), encoding, block });
        let (pages, room_id) = (room.pages(), room.id);
        self.rooms.insert(room);
        Ok(RoomPlace {
            room: room_id,
            value_at: block.value_at() as u64,
            pages_at: pages.start as u64,
            pages_bytes: pages.len() as u64,
        })
    }

    fn room_alone(&mut self, bytes: usize) -> Option<usize> {
        let allocate = |allocator: &mut Allocator| allocator.allocate_alone(bytes);
        // With what aligning it may cost.
        allocate(&mut self.allocator).or_else(|| self.reclaim_and_allocate(bytes + 2 * SYSTEM_PAGE_BYTES, allocate))
    }

    /// What a producer wrote, now that it has ended. Once [`star_core::store::Objects::place_value`] was called with the value the room is
    /// sealed; until then it is open as before.
    pub fn seal_room(&mut self, room: u64) -> Result<Sealed, RoomError> {
        let memory = &self.memory;
        let room = self.rooms.find(room)?;
        let Some(Created { key, encoding, block }) = room.created.clone() else {
            return Err(RoomError::Unknown { room: room.id });
        };
        let value = room.lend(memory, block.value_at()..block.value_at() + block.shape.value_bytes());
        Ok(Sealed { key, encoding, value })
    }

    /// Takes an open room back. Its bytes are used again once its producer has let go of it.
    pub fn abort_room(&mut self, room: u64) -> Result<(), RoomError> {
        let room = self.rooms.find(room)?;
        let place = Place(room.at as u64);
        if let Some(created) = room.created.clone() {
            self.mend(&created);
        }
        self.discard(place);
        self.look_after_rooms();
        Ok(())
    }

    /// Takes back what producers have let go of: rooms whose process ended before it sealed them, and all of those that
    /// are over. To be called from time to time; asks the system about each room.
    pub fn look_after_rooms(&mut self) {
        self.take_back(None);
    }

    fn take_back(&mut self, passed_on: Option<u16>) {
        for room in self.rooms.take_over(&self.file, passed_on) {
            let offset = room.at - self.geometry.area_at;
            if !room.is_chunk() {
                self.allocator.share_end(offset, room.total);
            }
            match room.state {
                State::Sealed => {}
                State::Left => self.allocator.free(offset, room.total),
                State::Open => {
                    if let Some(created) = &room.created {
                        self.mend(created);
                    }
                    self.discard(Place(room.at as u64));
                }
            }
        }
    }

    /// Keeps a value where its producer wrote it; `None` if it is in no open room of this key.
    #[inline]
    pub(super) fn take_room(&mut self, key: &Key, encoding: StoredEncoding, value: &[u8]) -> Option<Place> {
        let room = self.rooms.of_value(&self.memory, value)?;
        let created = room.created.clone().filter(|created| created.key == *key && encoding == created.encoding)?;
        room.state = State::Sealed;
        self.mend(&created);
        let place = created.block.at as u64;
        if value.len() >= crate::block::LARGE_BYTES {
            self.arriving.start(place);
            self.arriving.fill(place, 0, value);
        }
        Some(Place(place))
    }

    /// Writes the head of a room's block again: it lies in a page that the producer could write.
    fn mend(&self, created: &Created) {
        let Created { key, encoding, block } = created;
        Block::create(&self.memory, block.at, key, (*encoding).into(), block.shape);
    }

    /// How full the store is.
    pub fn capacity(&self) -> Capacity {
        let usage = self.usage();
        Capacity {
            objects: usage.objects,
            used_bytes: usage.used_bytes,
            capacity_bytes: usage.capacity_bytes,
            largest_free_bytes: self.allocator.largest_free_bytes(),
            room_bytes: self.rooms.bytes().1,
            pinned_bytes: self.pinned().bytes,
        }
    }
}
