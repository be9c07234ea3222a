//! Objects that a server holds from an earlier time, when it catches up: what is the same at the source is not sent.
//!
//! Nothing is taken on trust. The objects of an earlier life, or of a membership long ago, say nothing about the order. They
//! are offered by version and digest of what their bytes are now; what the source holds otherwise is replaced, and what
//! it does not hold is removed, part by part: after each part its range is as if all of it had been sent.

use compact_str::CompactString;
use star_types::{
    collections::{Map, Set},
    ids::{StarId, Version},
    key::Key,
    replication::catch_up::Since,
    store::{Store, Summary, ValueFault},
};

use crate::{
    config::{Bug, NodeConfig},
    context::Facts,
    message::{Changed, Changes, Content, Kept},
};

/// How many parts' worth of bytes are offered at a time: to make digests is faster than to send.
const PARTS_OFFERED: usize = 16;

/// What an asker holds of the part that it asks for.
pub(crate) struct Offer {
    kept: Map<u64, Kept>,
    /// How many of them are not found to be the same; 0, too, if nothing was offered.
    left: usize,
    compares: bool,
}

impl Offer {
    pub(crate) fn new(kept: &[Kept], config: &NodeConfig) -> Self {
        let compares = !config.has_bug(Bug::KeptUncompared);
        Self { kept: kept.iter().map(|one| (one.key_hash, *one)).collect(), left: kept.len(), compares }
    }

    /// Whether the asker holds a key's object.
    pub(crate) fn has(&mut self, key: &Key, store: &impl Store) -> bool {
        let Some(kept) = self.kept.get(&key.hash()) else { return false };
        let is_same = describe(store, key).is_some_and(|(here, _)| !self.compares || here == *kept);
        self.left -= usize::from(is_same && self.left > 0);
        is_same
    }

    /// Accepts the asker's object of this key without a comparison. Returns its version, or `None` if none was offered.
    pub(crate) fn accept(&mut self, key: &Key) -> Option<Version> {
        let version = self.kept.get(&key.hash())?.version;
        self.left = self.left.saturating_sub(1);
        Some(version)
    }

    /// Whether something was offered, and all of it was found to be the same.
    pub(crate) fn is_used_up(&self) -> bool {
        self.left == 0 && !self.kept.is_empty()
    }
}

/// Returns what two servers compare of an object, and the length of its value.
fn describe(store: &impl Store, key: &Key) -> Option<(Kept, usize)> {
    let Summary { version, value_bytes, digest } = store.summary(key)?;
    Some((Kept { key_hash: key.hash(), version, digest, modified: store.header_of(key)?.modified }, value_bytes))
}

/// What a server holds of a star after a key, as much as it offers at a time.
pub(crate) fn offer(facts: &Facts<'_, impl Store>, after: Option<&str>) -> Vec<Kept> {
    let Facts { store, config, star, .. } = *facts;
    let (mut kept, mut bytes) = (Vec::new(), 0);
    store.list(star, "", after, &mut |key| {
        if kept.len() >= config.part_entries || bytes >= config.part_bytes.saturating_mul(PARTS_OFFERED) {
            return false;
        }
        let key = Key::new(key);
        let is_readable = store.value_fault(&key) != Some(ValueFault::Damaged);
        if let Some((object, value_bytes)) = describe(store, &key).filter(|_| is_readable) {
            bytes += value_bytes;
            kept.push(object);
        }
        true
    });
    kept
}

/// Whether what a source says to be kept is here. It always is, but for two keys of the same hash.
pub(crate) fn are_here(store: &impl Store, config: &NodeConfig, objects: &[Changed]) -> bool {
    let is_here = |one: &Changed| {
        one.object.as_ref().filter(|object| object.content == Content::Kept).is_none_or(|object| {
            let version = store.look_up(&one.key).0;
            version == Some(object.version) || config.has_bug(Bug::KeptUncompared)
        })
    };
    objects.iter().all(is_here)
}

/// Returns the last key that a part of the scan covers; `None` if it covers all further ones.
pub(crate) fn range_end(part: &Changes) -> Option<&str> {
    if let Since::Objects { after: end, .. } = &part.next { end.as_deref() } else { None }
}

/// Removes what a server holds in the range of a part, which begins behind `after`, and its source does not.
pub(crate) fn remove_others(
    store: &mut impl Store,
    config: &NodeConfig,
    star: StarId,
    after: Option<&str>,
    part: &Changes,
) {
    if config.has_bug(Bug::KeptThoughDeleted) {
        return;
    }
    let end = range_end(part);
    let named: Set<&str> = part.objects.iter().map(|one| one.key.as_str()).collect();
    let mut others: Vec<CompactString> = Vec::new();
    store.list(star, "", after, &mut |key| {
        let is_in_range = end.is_none_or(|end| key <= end);
        if is_in_range && !named.contains(key) {
            others.push(key.into());
        }
        is_in_range
    });
    others.into_iter().for_each(|key| store.remove(&Key::new(key), false));
}
