//! A store that gets another size: its objects move into a new file, which takes the old one's place once it is whole.

use std::{mem, sync::atomic::Ordering::Relaxed, time::Duration};

use star_core::{Clock, Key, Time, store::prelude::*};
use tracing::info;

use super::is_for_want_of_room;
use crate::{
    MappedStore, OpenError, Options,
    alloc::Allocator,
    block::Block,
    header::Header,
    index::{Extent, Slot},
    layout::{Geometry, WORD},
    notes::Notes,
    pins,
    writer::chunks::Footprint,
};

/// How often the log hears how far it is.
const TELL_EVERY: Duration = Duration::from_secs(5);

impl MappedStore {
    /// The same store in a file of this size, which has taken the place of this one. Says why in a sentence if that cannot be,
    /// and then nothing has changed.
    ///
    /// Killed at any moment, it leaves the old file or the new one: the new one has no name until everything is in it.
    pub(super) fn resized(&mut self, options: &Options, wanted: &Geometry) -> Result<Self, String> {
        let asked = Asked::new(self, options, wanted);
        if self.objects > wanted.entries_max || !self.fits(wanted) {
            return Err(asked.is_too_small(self));
        }
        let (path, used_bytes) = (self.path.display(), self.allocator.used_bytes());
        info!(%path, from = self.geometry.area_bytes, to = wanted.area_bytes, objects = self.usage().objects, used_bytes,
            "{} has changed: resizing the object store by copying its objects into a new file", asked.setting);
        let (mut new, place) = Self::prepare(options, wanted).map_err(|error| asked.has_no_file(self, &error))?;
        if self.copy_to(&mut new).is_none() {
            if new.growth.is_some() {
                return Err(asked.has_no_space(self));
            }
            return Err(asked.is_too_small(self));
        }
        Notes::new(&self.memory, &self.geometry).copy_to(Notes::new(&new.memory, wanted));
        let header = Header(&self.memory);
        header.supersede();
        if let Err(error) = place.install(&new.file, &self.path, true) {
            header.begin_life();
            header.end_change();
            return Err(asked.has_no_file(self, &error));
        }
        pins::show_writer(&new.file, wanted);
        new.keys = mem::take(&mut self.keys);
        new.key_heap_bytes = mem::take(&mut self.key_heap_bytes);
        new.catalogs = mem::take(&mut self.catalogs);
        new.objects = mem::take(&mut self.objects);
        Ok(new)
    }

    /// Whether there would be room for all objects, one after another.
    fn fits(&self, wanted: &Geometry) -> bool {
        let mut room = Allocator::new(wanted.area_bytes);
        wanted.area_bytes >= self.geometry.area_bytes
            || self.blocks().all(|block| room.allocate(Footprint::of(block, &self.memory).span()).is_some())
    }

    /// The blocks of all objects, bucket by bucket.
    pub(in crate::writer) fn blocks(&self) -> impl Iterator<Item = Block> {
        (0..Extent::load(&*self.memory).used()).flat_map(|home| {
            let mut blocks = Vec::new();
            self.index.table.each(&*self.memory, home, |slot| {
                blocks.extend(Block::read(&self.memory, &self.geometry, slot.block_at()));
            });
            blocks
        })
    }

    /// Copies every object into an empty store; `None` if one finds no room there.
    fn copy_to(&self, new: &mut Self) -> Option<()> {
        let mut told: Time = Clock.now();
        for block in self.blocks() {
            new.take_copy(self, block)?;
            let now = Clock.now();
            if now.since(told) >= TELL_EVERY {
                told = now;
                let (copied, of) = (new.allocator.used_bytes(), self.allocator.used_bytes());
                info!(path = %self.path.display(), copied, of, "still resizing the object store");
            }
        }
        Some(())
    }

    fn take_copy(&mut self, old: &Self, block: Block) -> Option<()> {
        if !self.reserve_entries(0) {
            return None;
        }
        let key = Key::new(std::str::from_utf8(old.key_of(block)).ok()?);
        let footprint = Footprint::of(block, &old.memory);
        let span = self.allocator.allocate(footprint.span())?;
        let at = self.position_in(span, footprint);
        let copy = Block::create(&self.memory, at, &key, block.unmarked_encoding()?, block.shape);
        self.memory.write(copy.value_at(), old.value_of(block));
        // Version, time and checksum: a value that is damaged on its way is found by whoever checks it next.
        for word in [1, 2] {
            self.memory.store(at / WORD + word, old.memory.load(block.at / WORD + word, Relaxed), Relaxed);
        }
        self.insert(&key, Slot::new(key.hash(), at, true, false));
        Some(())
    }
}

/// What the options ask for, in words for people.
struct Asked {
    setting: &'static str,
    value: String,
    kept: String,
}

impl Asked {
    fn new(store: &MappedStore, options: &Options, wanted: &Geometry) -> Self {
        let old = &store.geometry;
        if old.area_bytes == wanted.area_bytes || options.entries_max.is_some_and(|entries| store.objects > entries) {
            let value = options.entries_max.map_or_else(|| "0".to_owned(), |entries| entries.to_string());
            return Self { setting: "store.entries_max", value, kept: old.entries_max.to_string() };
        }
        let [value, kept] = [wanted.area_bytes, old.area_bytes].map(size);
        let value = if options.is_automatic() { "0".to_owned() } else { value };
        // The length of a sparse file was never a setting.
        let kept = if store.growth.is_some() { "0".to_owned() } else { kept };
        Self { setting: "store.capacity_bytes", value, kept }
    }

    fn is_too_small(&self, store: &MappedStore) -> String {
        let Self { setting, value, kept } = self;
        let (objects, used) = (store.usage().objects, size(store.allocator.used_bytes() as usize));
        format!(
            "the object store was not resized: {setting} = {value} is too small for its {objects} objects of {used}. Raise {setting}, \
             or set it back to {kept}"
        )
    }

    fn has_no_space(&self, store: &MappedStore) -> String {
        let Self { setting, value, kept } = self;
        let directory = store.path.parent().unwrap_or(&store.path).display();
        format!(
            "the object store was not resized to {setting} = {value}: {directory} has no space for both the old and the new file. \
             Free space there, or set {setting} back to {kept}"
        )
    }

    fn has_no_file(&self, store: &MappedStore, error: &OpenError) -> String {
        let Self { setting, value, .. } = self;
        match error {
            OpenError::Io { source, .. } if is_for_want_of_room(source) => self.has_no_space(store),
            error => format!("the object store was not resized to {setting} = {value}: {error}"),
        }
    }
}

/// Bytes as the configuration has them.
fn size(bytes: usize) -> String {
    match bytes {
        bytes if bytes >= 1 << 20 && bytes.is_multiple_of(1 << 20) => format!("{} MiB", bytes >> 20),
        bytes if bytes >= 10 << 20 => format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20)),
        bytes => format!("{bytes} B"),
    }
}
