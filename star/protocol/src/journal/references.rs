//! Records that reference large values instead of containing them. The store writes such a value once, to its value log.
//!
//! A replay publishes the values of committed writes without reading them. It reads only those of uncommitted writes.

use std::collections::BTreeMap;

use star_core::{
    ids::Version,
    key::Key,
    store::{Commit, Modified, REFERENCED_BYTES_MIN, Store, StoredEncoding, ValueRef},
};

use crate::message::{Changed, Content};

/// The referenced values of a catch-up reply, by the index of their objects.
pub(crate) type CopiedValues = BTreeMap<u32, ValueRef>;

/// Writes the large values of an applied catch-up reply to the value log, and returns their references.
pub(super) fn log_copied(store: &mut impl Store, objects: &[Changed]) -> CopiedValues {
    let is_large = |content| matches!(content, Content::Value { bytes } if bytes as usize >= REFERENCED_BYTES_MIN);
    let large = (0..).zip(objects).filter(|(_, changed)| changed.object.is_some_and(|object| is_large(object.content)));
    large.filter_map(|(index, changed)| Some((index, store.log_object(&changed.key)?))).collect()
}

/// Publishes an object whose value is in the value log. Returns false if the store has no space for it.
pub(crate) fn publish_reference(
    store: &mut impl Store,
    key: &Key,
    written: (Version, Modified),
    encoding: StoredEncoding,
    reference: &ValueRef,
) -> bool {
    let place = store.place_reference(key, encoding, reference);
    place.map(|place| store.publish(Commit { modified: written.1, ..Commit::new(key, place, written.0) })).is_ok()
}
