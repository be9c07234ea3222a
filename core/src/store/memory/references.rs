//! Values that a [`MemoryStore`] knows only by reference. Their objects count as damaged, because the store has no bytes of them.

use std::sync::Arc;

use super::{MemoryStore, Placed};
use crate::{
    collections::Map,
    ids::Version,
    key::Key,
    object::Trailer,
    store::{Object, Place, StoredEncoding, Summary, ValueFault, ValueFiles, ValueRef},
};

#[derive(Debug, Default)]
pub(super) struct References {
    files: Option<Arc<dyn ValueFiles>>,
    /// The places that hold only the trailer of their value.
    pub(super) places: Map<u64, ValueRef>,
}

impl References {
    pub(super) fn read(&self, key: &Key, encoding: StoredEncoding, value: &ValueRef) -> Result<Vec<u8>, ValueFault> {
        self.files.as_ref().ok_or(ValueFault::Damaged)?.read_value(key, encoding, value)
    }
}

impl MemoryStore {
    /// Resolves the references of a journal in these files.
    #[must_use]
    pub fn with_value_files(mut self, files: Arc<dyn ValueFiles>) -> Self {
        self.references.files = Some(files);
        self
    }

    /// Reads the value of an object that was published by reference. `None` for other objects, and if the value is unreadable.
    pub fn read_referenced(&self, key: &Key) -> Option<Vec<u8>> {
        let place = self.place_of(key)?;
        self.references.read(key, self.places[&place].encoding, self.references.places.get(&place)?).ok()
    }

    pub(super) fn append_to_files(&self, place: u64) -> Option<ValueRef> {
        let placed @ Placed { encoding, value, .. } = &self.places[&place];
        let location = self.references.files.as_ref()?.append_value(value)?;
        let digest = Object { value, encoding: *encoding, version: Version(0) }.digest();
        Some(ValueRef::new(location, value.len() as u32, digest, placed.trailer().map_or(&[], Trailer::as_bytes)))
    }

    /// Marks a newly published object as damaged if its place holds a reference.
    pub(super) fn mark_if_referenced(&mut self, key: &Key, place: Place, version: Version) {
        if let Some(ValueRef { value_bytes, digest, .. }) = self.references.places.get(&place.0) {
            self.damage
                .values
                .insert(key.clone(), Summary { version, value_bytes: *value_bytes as usize, digest: *digest });
        }
    }

    /// Gives a place all bytes of its value, of which it may hold only the trailer.
    pub(super) fn refill(&mut self, place: u64, value: &[u8]) {
        self.references.places.remove(&place);
        let placed = self.places.get_mut(&place).expect("an object has a place");
        self.used_bytes += (value.len() - placed.value.len()) as u64;
        placed.value = value.to_vec();
    }
}
