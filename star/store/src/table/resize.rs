//! A store that gets another size: its objects move into a new file, which takes the old one's place once it is whole.

use std::{mem, sync::atomic::Ordering::Relaxed, time::Duration};

use star_core::{Clock, Key, Time};
use tracing::info;

use super::{
    Table,
    chunks::Footprint,
    opening::{is_for_want_of_room, prepare},
};
use crate::{
    alloc::Allocator,
    block::Block,
    error::OpenError,
    header::Header,
    index::Slot,
    layout::{Geometry, Options, WORD},
    pins,
};

/// How often the log hears how far it is.
const TELL_EVERY: Duration = Duration::from_secs(5);

/// The same store in a file of this size, which has taken the place of this one. Says why in a sentence if that cannot be,
/// and then nothing has changed.
///
/// Killed at any moment, it leaves the old file or the new one: the new one has no name until everything is in it.
pub(super) fn resized(old: &mut Table, options: &Options, wanted: &Geometry) -> Result<Table, String> {
    let asked = Asked::new(old, options, wanted);
    if old.objects > wanted.entries_max || !fits(old, wanted) {
        return Err(asked.is_too_small(old));
    }
    let (path, used_bytes) = (old.path.display(), old.allocator.used_bytes());
    info!(%path, from = old.geometry.area_bytes, to = wanted.area_bytes, objects = old.usage_with(0).objects, used_bytes,
        "{} has changed: resizing the object store by copying its objects into a new file", asked.setting);
    let (mut new, place) = prepare(options, wanted).map_err(|error| asked.has_no_file(old, &error))?;
    if copy_to(old, &mut new).is_none() {
        if new.is_sparse() {
            return Err(asked.has_no_space(old));
        }
        return Err(asked.is_too_small(old));
    }
    old.notes().copy_to(new.notes());
    let header = Header(&old.memory);
    header.supersede();
    if let Err(error) = place.install(&new.file, &old.path, true) {
        header.begin_life();
        header.end_change();
        return Err(asked.has_no_file(old, &error));
    }
    pins::show_writer(&new.file, wanted);
    new.keys = mem::take(&mut old.keys);
    new.key_heap_bytes = mem::take(&mut old.key_heap_bytes);
    new.catalogs = mem::take(&mut old.catalogs);
    new.objects = mem::take(&mut old.objects);
    Ok(new)
}

/// Whether there would be room for all objects, one after another.
fn fits(old: &Table, wanted: &Geometry) -> bool {
    let mut room = Allocator::new(wanted.area_bytes);
    wanted.area_bytes >= old.geometry.area_bytes
        || old.blocks().all(|block| room.allocate(Footprint::of(block, &old.memory).span()).is_some())
}

/// Copies every object into an empty store; `None` if one finds no room there.
fn copy_to(old: &Table, new: &mut Table) -> Option<()> {
    let mut told: Time = Clock.now();
    for block in old.blocks() {
        take_copy(new, old, block)?;
        let now = Clock.now();
        if now.since(told) >= TELL_EVERY {
            told = now;
            let (copied, of) = (new.allocator.used_bytes(), old.allocator.used_bytes());
            info!(path = %old.path.display(), copied, of, "still resizing the object store");
        }
    }
    Some(())
}

fn take_copy(new: &mut Table, old: &Table, block: Block) -> Option<()> {
    if !new.reserve_entries(0) {
        return None;
    }
    let key = Key::new(std::str::from_utf8(old.key_of(block)).ok()?);
    let footprint = Footprint::of(block, &old.memory);
    let span = new.allocator.allocate(footprint.span())?;
    let at = new.position_in(span, footprint);
    let copy = Block::create(&new.memory, at, &key, block.unmarked_encoding()?, block.shape);
    new.memory.write(copy.value_at(), old.value_of(block));
    // Version, time and checksum: a value that is damaged on its way is found by whoever checks it next.
    for word in [1, 2] {
        new.memory.store(at / WORD + word, old.memory.load(block.at / WORD + word, Relaxed), Relaxed);
    }
    new.insert(&key, Slot::new(key.hash(), at, true, false));
    Some(())
}

/// What the options ask for, in words for people.
struct Asked {
    setting: &'static str,
    value: String,
    kept: String,
}

impl Asked {
    fn new(store: &Table, options: &Options, wanted: &Geometry) -> Self {
        let old = &store.geometry;
        if old.area_bytes == wanted.area_bytes || options.entries_max.is_some_and(|entries| store.objects > entries) {
            let value = options.entries_max.map_or_else(|| "0".to_owned(), |entries| entries.to_string());
            return Self { setting: "store.entries_max", value, kept: old.entries_max.to_string() };
        }
        let [value, kept] = [wanted.area_bytes, old.area_bytes].map(size);
        let value = if options.is_automatic() { "0".to_owned() } else { value };
        // The length of a sparse file was never a setting.
        let kept = if store.is_sparse() { "0".to_owned() } else { kept };
        Self { setting: "store.capacity_bytes", value, kept }
    }

    fn is_too_small(&self, store: &Table) -> String {
        let Self { setting, value, kept } = self;
        let (objects, used) = (store.usage_with(0).objects, size(store.allocator.used_bytes() as usize));
        format!(
            "the object store was not resized: {setting} = {value} is too small for its {objects} objects of {used}. Raise {setting}, \
             or set it back to {kept}"
        )
    }

    fn has_no_space(&self, store: &Table) -> String {
        let Self { setting, value, kept } = self;
        let directory = store.path.parent().unwrap_or(&store.path).display();
        format!(
            "the object store was not resized to {setting} = {value}: {directory} has no space for both the old and the new file. \
             Free space there, or set {setting} back to {kept}"
        )
    }

    fn has_no_file(&self, store: &Table, error: &OpenError) -> String {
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
