//! Tracks the dirty keys of a star (shard): keys with a write in flight, whose committed value may be stale.

use std::collections::BTreeMap;

use crate::{
    collections::Map,
    ids::{Seq, StarId, Version},
    key::Key,
    replication::requests::Operation,
    store::{Commit, Hint, Modified, Objects, Place},
};

/// The dirty keys of a star at one server. The store marks the same keys as dirty.
pub type DirtyKeys = Map<Key, Dirty>;

/// The latest write in flight to a dirty key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dirty {
    /// The write's seq.
    pub last: Seq,
    /// The key's version after that write; 0 if it is a delete.
    pub version: Version,
}

/// Records the write at `seq`, which creates `version`, as the latest write to `key`.
pub fn record(dirty: &mut DirtyKeys, seq: Seq, key: &Key, operation: Operation, version: Version) {
    let version = if operation == Operation::Delete { Version(0) } else { version };
    dirty.insert(key.clone(), Dirty { last: seq, version });
}

/// Applies the committed write at `seq`: publishes the value at `place`, or removes the key if there is none. The key stays dirty while a
/// later write to it is in flight. `hint` is the key's position in the store, if known.
pub fn apply(
    store: &mut impl Objects,
    dirty: &mut DirtyKeys,
    seq: Seq,
    (key, hint): (&Key, Hint),
    place: Option<Place>,
    (version, modified): (Version, Modified),
) {
    // A key rarely has several writes in flight, so removing first saves a lookup.
    let later = dirty.remove(key).filter(|dirty| dirty.last > seq);
    match place {
        Some(place) => store.publish(Commit { key, place, version, modified, hint, dirty: later.is_some() }),
        None => store.remove(key, later.is_some()),
    }
    if let Some(later) = later {
        dirty.insert(key.clone(), later);
    }
}

/// Checks that `dirty` and the store's dirty marks agree with `changed`, which has the last write in flight to each key.
pub fn check(
    star: StarId,
    dirty: &DirtyKeys,
    changed: &BTreeMap<&Key, Seq>,
    store: &impl Objects,
) -> Result<(), String> {
    for (key, seq) in changed {
        if dirty.get(*key).map(|dirty| dirty.last) != Some(*seq) {
            return Err(format!("star {star}: key {key:?} is changed by seq {seq}, but not recorded as dirty"));
        }
        if !store.look_up(key).1 {
            return Err(format!("star {star}: key {key:?} is changed by seq {seq}, but clean in the store"));
        }
    }
    if dirty.len() != changed.len() {
        return Err(format!("star {star}: {} keys are dirty, {} have changes", dirty.len(), changed.len()));
    }
    Ok(())
}
