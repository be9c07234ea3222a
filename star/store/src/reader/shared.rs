//! Reference-counted pins: one pin and one mapping for all of a reader's references to a large or extended object.
#![allow(unsafe_code, reason = "a pin is what makes bytes in place sound")]

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

use star_core::store::Encoding;

use super::{
    Ref,
    mapping_cache::{MappedChunks, MappingCache},
};
use crate::{block::LARGE_BYTES, forks::OwnerProcess};

/// Smaller objects take a pin for each reference, because a lock would cost more than their read.
pub(super) const SHARED_BYTES_MIN: usize = LARGE_BYTES;

/// Dropped objects are removed from the table when it has this many entries, which is twice the number of a reader's pins.
const ENTRIES_MAX: usize = 2048;

/// A pinned object.
#[derive(Debug)]
pub(super) struct SharedObject {
    pub(super) body: Body,
    pub(super) encoding: Encoding,
    pub(super) expires_ms: Option<u64>,
    /// The stored value, with its trailer. It owns the pin.
    pub(super) stored: Ref,
}

/// Where a pinned object's bytes are.
#[derive(Debug)]
pub(super) enum Body {
    /// They are the first bytes of the stored value.
    Inline { bytes: usize },
    /// They are in chunks, which were looked up after the head was pinned.
    Chunks(Arc<MappedChunks>),
}

impl SharedObject {
    /// Wraps a value without a trailer.
    pub(super) fn plain(stored: Ref) -> Self {
        Self { body: Body::Inline { bytes: stored.len() }, encoding: stored.encoding(), expires_ms: None, stored }
    }

    #[inline(never)]
    pub(super) fn bytes(&self) -> &[u8] {
        match &self.body {
            Body::Inline { bytes } => &self.stored[..*bytes],
            // SAFETY: `self.stored` pins the head.
            Body::Chunks(chunks) => unsafe { chunks.joined.bytes() },
        }
    }
}

/// A reader's shared objects, by the offset of their block. A forked child does not use the table: another thread may have locked it.
#[derive(Debug)]
pub(crate) struct SharedPins {
    objects: Mutex<BTreeMap<usize, Weak<SharedObject>>>,
    mappings: Mutex<MappingCache>,
    owner: OwnerProcess,
}

impl SharedPins {
    pub(crate) fn new() -> Self {
        Self { objects: Mutex::default(), mappings: Mutex::default(), owner: OwnerProcess::current() }
    }

    fn lock(&self) -> Option<MutexGuard<'_, BTreeMap<usize, Weak<SharedObject>>>> {
        self.owner.is_current().then(|| self.objects.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn mappings(&self) -> Option<MutexGuard<'_, MappingCache>> {
        self.owner.is_current().then(|| self.mappings.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Empties the cache of mappings, also in a forked child. Returns false if the cache is locked.
    pub(crate) fn clear_mappings(&self) -> bool {
        self.mappings.try_lock().map(|mut cache| *cache = MappingCache::default()).is_ok()
    }

    /// Returns another reference to the object in the block at `at`, if it is held.
    pub(super) fn get(&self, at: usize) -> Option<Ref> {
        self.lock()?.get(&at)?.upgrade().map(Ref::of_shared)
    }

    /// Returns a reference to an object whose pin is confirmed, and offers it to later reads of the block at `at`.
    pub(super) fn insert(&self, at: usize, object: SharedObject) -> Ref {
        let object = Arc::new(object);
        if object.bytes().len() >= SHARED_BYTES_MIN
            && let Some(mut objects) = self.lock()
        {
            if objects.len() >= ENTRIES_MAX {
                objects.retain(|_, object| object.strong_count() > 0);
            }
            objects.insert(at, Arc::downgrade(&object));
        }
        Ref::of_shared(object)
    }
}

impl Drop for SharedPins {
    fn drop(&mut self) {
        if !self.owner.is_current() {
            // The fork may have copied a table in the middle of a change. Its lock is then held.
            self.clear_mappings();
            mem::forget((mem::take(&mut self.objects), mem::take(&mut self.mappings)));
        }
    }
}
