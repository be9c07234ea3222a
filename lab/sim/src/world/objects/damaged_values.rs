//! Makes chunks and objects unreadable at one server, which then has to repair them from the others.
//!
//! The bytes stay intact behind the mark, because the checks and the simulated snapshots read them. The store panics if the protocol does.

use star_core::{
    key::Key,
    object::is_internal,
    store::{Commit, MemoryStore, prelude::*},
};

use crate::{campaign::Star, random::Random};

fn bytes_of(store: &MemoryStore, key: &Key) -> Option<Vec<u8>> {
    store.objects().find(|(other, ..)| *other == key).map(|(.., value)| value.to_vec())
}

/// Damages a random value, and returns its key.
///
/// Nothing is damaged while a server catches up: it could get a placeholder, which simulated snapshots cannot store.
pub(super) fn damage_one(node: &mut Star, random: &mut Random) -> Option<Key> {
    let is_settled = node.replicas().iter().all(|one| one.view().learners.is_empty() && one.view().joining.is_empty());
    let store = node.store_mut();
    let is_candidate = |key: &&Key| is_internal(key.as_str()) || key.as_str().starts_with('o');
    let keys: Vec<&Key> = store.objects().map(|(key, ..)| key).filter(is_candidate).collect();
    let key = (is_settled && !keys.is_empty()).then(|| (*random.pick(&keys)).clone())?;
    let value = bytes_of(store, &key)?;
    let header = store.header_of(&key)?;
    let written = (header.version, header.modified);
    let encoding = header.encoding;
    let is_dirty = store.look_up(&key).1;
    // Publishing a copy yields the place at which the bytes can be restored.
    let place = store.place_value(&key, encoding, &value).ok()?;
    store.publish(Commit { modified: written.1, dirty: is_dirty, ..Commit::new(&key, place, written.0) });
    store.damage_value(&key);
    store.fill(place, 0, &value);
    store.value_fault(&key).map(|_| key)
}

/// Makes all values readable again. This precedes every new view, for the reason given at [`damage_one`].
pub(super) fn undo(node: &mut Star) {
    let store = node.store_mut();
    for key in store.damaged_keys(None, usize::MAX) {
        let (version, value) = store.look_up(&key).0.zip(bytes_of(store, &key)).expect("a damaged object exists");
        assert!(store.repair_value(&key, version, &value), "the bytes of {key:?} are intact");
    }
}
