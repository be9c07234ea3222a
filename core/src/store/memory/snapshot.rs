//! The snapshots of a [`MemoryStore`]. They store the times of plain values as snapshot files do.

use super::{MemoryStore, Placed};
use crate::{
    ids::{StarId, Version},
    key::Key,
    object::Trailer,
    store::{Commit, Modified, StoredEncoding, prelude::*},
};

/// A star as it was at the end of a turn.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The star.
    pub star: StarId,
    /// The protocol's encoded state for the star.
    pub state: Vec<u8>,
    /// Its objects. A plain value with a time has [a trailer](Trailer::for_plain) here.
    pub objects: Vec<(Key, StoredEncoding, Version, Vec<u8>)>,
    /// Whether it answers [`crate::store::Journal::request_snapshot`].
    pub is_requested: bool,
}

impl MemoryStore {
    /// Loads the objects of a snapshot. The store must have no objects of that star.
    pub fn restore(&mut self, snapshot: &Snapshot) {
        for (key, encoding, version, value) in &snapshot.objects {
            let (value, encoding, modified) = match Trailer::split_plain(value).filter(|_| encoding.plain().is_none()) {
                Some((data, encoding, time)) => (data, encoding.into(), Modified::from_bytes(time)),
                None => (&value[..], *encoding, Modified::NONE),
            };
            let place = self.place_value(key, encoding, value).expect("the snapshot fits into the store");
            self.publish(Commit { modified, ..Commit::new(key, place, *version) });
        }
    }

    pub(super) fn snapshot_objects(&self, star: StarId) -> Vec<(Key, StoredEncoding, Version, Vec<u8>)> {
        let of_star = self.entries.iter().filter(|(key, _)| key.star(self.stars) == star);
        let objects = of_star.filter_map(|(key, slot)| {
            let (place, version) = slot.object?;
            let Placed { encoding, value, modified } = &self.places[&place];
            Some(match encoding.plain().filter(|_| *modified != Modified::NONE) {
                Some(plain) => {
                    let trailer = Trailer::for_plain(plain, value.len(), *modified);
                    (key.clone(), StoredEncoding::Extended, version, [&value[..], &trailer].concat())
                }
                None => (key.clone(), *encoding, version, value.clone()),
            })
        });
        objects.collect()
    }
}
