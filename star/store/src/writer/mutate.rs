//! Applies writes to the store's hash index: marks a key dirty while a write is in flight, then replaces or removes its object.

use star_core::store::{Commit, Hint, NoSpace, StoredEncoding};
use star_core::{
    Key,
    object::{is_internal, is_system},
};
use star_journal::VALUE_BYTES_MIN;
use xxhash_rust::xxh3::xxh3_64;

use super::MappedStore;
use crate::{
    block::{Block, LARGE_BYTES, Shape},
    checksum,
    index::{Index, Position, Slot},
};

impl MappedStore {
    /// Marks a key dirty, and adds a slot for it if it has none.
    #[inline]
    pub(super) fn mark(&mut self, key: &Key, hint: Hint) -> Result<Hint, NoSpace> {
        let found = self.index.at(&*self.memory, key.hash(), hint);
        match found.or_else(|| self.search(key).map(|(position, slot, _)| (position, slot))) {
            Some((position, slot)) => Ok(self.mark_slot(position, slot)),
            None => self.mark_absent(key),
        }
    }

    #[inline]
    fn mark_slot(&self, position: Position, slot: Slot) -> Hint {
        if !slot.has_object()
            && let block = self.block_in(slot)
            && block.is_hidden()
        {
            block.mark_changing(&self.memory, true);
        } else if !slot.is_dirty() {
            Index::replace(&*self.memory, position, slot.with_dirty(true));
        }
        self.index.hint(position)
    }

    /// Marks a key without a slot, which may be on disk.
    #[inline(never)]
    fn mark_absent(&mut self, key: &Key) -> Result<Hint, NoSpace> {
        if !self.cold.is_unused() {
            self.pin_for_write(key)?;
            if let Some((position, slot, _)) = self.find(key) {
                return Ok(self.mark_slot(position, slot));
            }
        }
        let has_space = self.index.has_room_for_mark(self.placed)
            || self.reserve_entries(self.placed)
            || self.evict_keys_for_entry(key);
        if has_space { self.insert_mark(key).map(|()| Hint::default()) } else { Err(self.no_space(0)) }
    }

    /// Clears a key's dirty mark, and removes its slot if it has no object.
    pub(super) fn unmark(&mut self, key: &Key) {
        match self.find(key) {
            Some((.., block)) if block.is_hidden() => block.mark_changing(&self.memory, false),
            Some((position, slot, _)) if slot.has_object() => {
                Index::replace(&*self.memory, position, slot.with_dirty(false));
            }
            Some((position, _, block)) => {
                self.index.clear(&*self.memory, position);
                self.free_block(block);
            }
            None => {}
        }
    }

    /// Publishes a placed value as the key's object, and records the change for watchers. [`Self::free_retired`] is due.
    #[inline]
    pub(super) fn replace_object(&mut self, mut commit: Commit<'_>) {
        self.before_change(commit.key);
        if !self.index.is_valid(commit.hint) {
            commit.hint = self.find(commit.key).map_or_else(Hint::default, |(position, ..)| self.index.hint(position));
        }
        if self.overwrite_short(commit).is_none() {
            self.replace_any(commit);
        }
    }

    /// Replaces a short, plain value of an ordinary key by another. No catalog, room or value log knows of those, so this only seals
    /// the block and stores its slot. Returns `None`, and changes nothing, for any other write.
    #[inline]
    fn overwrite_short(&mut self, Commit { key, place, version, modified, hint, dirty }: Commit<'_>) -> Option<()> {
        let name = key.as_str();
        if is_internal(name) || is_system(name) || self.rooms.holds(place.0 as usize) {
            return None;
        }
        let (new, old) = self.memory.with_alias(|memory| {
            let (position, slot) = self.index.at(memory, key.hash(), hint).filter(|(_, slot)| slot.has_object())?;
            let (new, old) = (Block::known(memory, place.0 as usize), Block::known(memory, slot.block_at()));
            let is_short = |block: Block| block.encoding().is_some() && block.shape.value_bytes() < VALUE_BYTES_MIN;
            debug_assert!(old.has_key(memory, name), "no slot has moved");
            let value_hash = new.noted_hash(memory).filter(|_| is_short(new) && is_short(old))?;
            new.seal(memory, (version, modified), key.hash(), value_hash);
            Index::replace(memory, position, Slot::new(key.hash(), new.at, true, dirty));
            Some((new, old))
        })?;
        self.tiering.uncount_block(old, false);
        self.tiering.count_block(new, false);
        self.limbo.retire(old);
        self.set_placed(self.placed - 1);
        self.journal.note(name, version, Some(new.shape.value_bytes() as u64));
        Some(())
    }

    /// Replaces any object, or none if the hint is invalid.
    #[inline(never)]
    fn replace_any(&mut self, Commit { key, place, version, modified, hint, dirty }: Commit<'_>) {
        let written = (version, modified);
        let block = self.block_of(place);
        if block.is_evicted() {
            return self.publish_reference(key, block, written, dirty);
        }
        let value_bytes = block.shape.value_bytes();
        let hash = match value_bytes {
            LARGE_BYTES.. => self.arriving.finish(place.0, value_bytes),
            _ => block.noted_hash(&self.memory),
        };
        let hash = hash.unwrap_or_else(|| checksum::of_value(self.value_of(block)));
        block.seal(&self.memory, written, key.hash(), hash);
        let new = Slot::new(key.hash(), block.at, true, dirty);
        let old = self
            .index
            .at(&*self.memory, key.hash(), hint)
            .map(|(position, slot)| (position, slot, self.block_in(slot)));
        debug_assert!(old.is_none_or(|(.., block)| block.has_key(&self.memory, key.as_str())), "no slot has moved");
        let had_object = old.is_some_and(|(_, old, old_block)| old.has_object() || old_block.is_hidden());
        match old {
            Some((position, _, old_block)) => {
                Index::replace(&*self.memory, position, new);
                if had_object {
                    self.forget_value(key, old_block);
                }
                self.retire(old_block);
            }
            None => self.insert(key, new),
        }
        self.count_published(block);
        self.add_to_catalog(key, block);
        self.set_placed(self.placed - 1);
        self.notify(key, version, Some(block));
        if !had_object {
            self.add_key(key);
        }
    }

    /// Removes a key's object, and records the change for watchers. `dirty`: another write is in flight.
    pub(super) fn remove_object(&mut self, key: &Key, dirty: bool) {
        if let Some(version) = self.before_change(key) {
            self.notify(key, version, None);
        }
        self.cold.after_removal(key);
        let Some((position, slot, block)) = self.find(key) else {
            if dirty {
                // By the order of calls the later write has marked the key already, so this is a key with a slot.
                self.mark(key, Hint::default())
                    .expect("a key with a write in flight was marked dirty, which reserved its slot");
            }
            return;
        };
        if slot.has_object() || block.is_hidden() {
            self.forget_value(key, block);
            self.remove_key(key);
            self.notify(key, block.version(&self.memory), None);
        }
        if dirty {
            // The old block keeps holding the key: allocating a new one for the dirty mark could fail for lack of space.
            Index::replace(&*self.memory, position, slot.without_object().with_dirty(true));
            // A block that is not hidden may be pinned, so its head is not written.
            if block.is_hidden() {
                block.mark(&self.memory, 0);
            }
        } else {
            self.index.clear(&*self.memory, position);
            self.free_block(block);
        }
    }

    /// Adds a slot that only marks the key dirty.
    fn insert_mark(&mut self, key: &Key) -> Result<(), NoSpace> {
        let shape = Shape::new(key.len(), 0).ok_or_else(|| self.no_space(key.len()))?;
        let block = match self.marks.allocate(shape.total()) {
            Some(offset) => {
                Block::create(&self.memory, self.geometry.marks_at + offset, key, StoredEncoding::Raw, shape)
            }
            None => self.new_block(key, StoredEncoding::Raw, 0)?,
        };
        self.insert(key, Slot::new(key.hash(), block.at, false, true));
        Ok(())
    }

    /// Adds a slot for a key that has none. The caller has checked that the index has space.
    pub(super) fn insert(&mut self, key: &Key, slot: Slot) {
        let memory = &*self.memory;
        let geometry = &self.geometry;
        let mut name = Vec::new();
        self.index.insert(memory, key.hash(), slot);
        self.index.grow(memory, |slot| {
            let block = Block::read(memory, geometry, slot.block_at()).expect("a slot leads to a block");
            block.copy_key(memory, &mut name);
            xxh3_64(&name)
        });
    }
}
