//! Applies the objects of a catch-up part to the store. A replay of the journal runs the same code.

use star_types::{
    ids::{Seq, StarId, Version},
    key::Key,
    replication::catch_up::{Since, store_object},
    store::{Modified, Store, StoredEncoding, Summary},
};

use super::{Part, kept};
use crate::{
    config::{Bug, NodeConfig},
    journal::{CopiedValues, publish_reference},
    message::{Changed, Changes, Content, Evicted},
    status::Counters,
};

impl Part {
    /// Makes the store's objects those of the source. Returns the number of entries before the first that does not fit.
    ///
    /// The part's values lack those that a replayed record has `referenced`.
    pub(crate) fn store_objects(
        &self,
        store: &mut impl Store,
        config: &NodeConfig,
        counters: &mut Counters,
        star: StarId,
        referenced: &CopiedValues,
    ) -> usize {
        if let Some(Since::Objects { after, .. }) = &self.since {
            kept::remove_others(store, config, star, after.as_deref(), &self.changes);
        }
        let objects = &self.changes.objects;

        let mut values = self.values.clone();
        for (index, Changed { key, object, .. }) in (0..).zip(objects) {
            let Some(object) = *object else {
                if !config.has_bug(Bug::ResurrectedByCatchUp) {
                    store.remove(key, false);
                }
                continue;
            };
            let written = (object.version, object.modified);
            let is_stored = match object.content {
                Content::Kept => {
                    counters.objects_kept += 1;
                    true
                }
                Content::Damaged { value_bytes, digest, trailer_bytes } => {
                    let summary = Summary { version: object.version, value_bytes: value_bytes as usize, digest };
                    let trailer =
                        (trailer_bytes as usize <= values.len()).then(|| values.split_to(trailer_bytes as usize));
                    // This server may have the same object intact.
                    trailer.is_some_and(|trailer| {
                        store.summary(key) == Some(summary)
                            || publish_damaged(store, key, object.encoding, summary, (object.modified, &trailer))
                    })
                }
                Content::Value { bytes } => {
                    counters.objects_taken += 1;
                    match referenced.get(&index) {
                        Some(reference) => publish_reference(store, key, written, object.encoding, reference),
                        None => store_object(store, key, written, object.encoding, bytes, &mut values),
                    }
                }
            };
            if !is_stored {
                return index as usize;
            }
        }
        objects.len()
    }

    /// Returns a part with only the first entries, which removes no other key and advances no position. `None` if they bring no object.
    #[cold]
    pub(crate) fn prefix(&self, count: usize) -> Option<Self> {
        let entries = &self.changes.objects[..count];
        let contents = || entries.iter().filter_map(|changed| Some(changed.object?.content));
        contents().find(|content| *content != Content::Kept)?;
        let values = self.values.get(..contents().map(Content::tail_bytes).sum())?;
        let changes = Changes {
            next: self.changes.next.clone(),
            committed: self.changes.committed,
            forgotten: Seq(0),
            version_floor: Version(0),
            objects: entries.iter().map(|changed| Changed { seq: Seq(0), ..changed.clone() }).collect(),
            remembered: Vec::new(),
            evicted: Evicted::default(),
            log: None,
        };
        Some(Self { since: None, changes, values: self.values.slice_ref(values) })
    }

    /// Returns whether these parts have all their values intact, and the store has space for them at once. It changes no object.
    #[cold]
    pub(crate) fn can_store_all<'p>(parts: impl Iterator<Item = &'p Self>, store: &mut impl Store) -> bool {
        let mut places = Vec::new();
        let can_store = parts.flat_map(|part| &part.changes.objects).all(|Changed { key, object, .. }| {
            object.is_none_or(|object| match object.content {
                Content::Kept => true,
                Content::Damaged { .. } => false,
                Content::Value { bytes } => {
                    store.place_in_reserve(key, object.encoding, bytes as usize).map(|place| places.push(place)).is_ok()
                }
            })
        });
        places.into_iter().for_each(|place| store.discard(place));
        can_store
    }
}

/// Calls `publish_damaged`, which takes the time of a plain value in place of a trailer. Returns false if there is no space.
pub(crate) fn publish_damaged(
    store: &mut impl Store,
    key: &Key,
    encoding: StoredEncoding,
    summary: Summary,
    (modified, trailer): (Modified, &[u8]),
) -> bool {
    let time = modified.to_bytes();
    store.publish_damaged(key, encoding, summary, if encoding.plain().is_some() { &time } else { trailer }).is_ok()
}
