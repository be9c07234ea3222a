//! Applies the objects of a catch-up part to the store. A replay of the journal runs the same code.

use star_core::{
    ids::{Seq, StarId, Version},
    replication::catch_up::{Since, store_object_with_time},
    store::{Modified, Store},
};

use super::{Part, kept};
use crate::{
    compat,
    config::{Bug, NodeConfig},
    journal::{CopiedValues, publish_reference},
    message::{Changed, Changes, Evicted},
    status::Counters,
};

impl Part {
    /// Makes the store's objects those of the source. Returns the number of entries before the first that does not fit.
    ///
    /// The part's values lack those that a replayed record has `referenced`.
    pub(super) fn store_objects(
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
        let times = compat::read_times(objects, &self.values, referenced);
        let mut values = self.values.clone();
        for ((index, Changed { key, object, .. }), modified) in (0..).zip(objects).zip(times) {
            let Some(object) = *object else {
                if !config.has_bug(Bug::ResurrectedByCatchUp) {
                    store.remove(key, false);
                }
                continue;
            };
            if object.is_unchanged() {
                counters.objects_kept += 1;
                continue;
            }
            let written = (object.version, modified);
            let is_stored = if object.is_placeholder() {
                // The value is damaged at the source, and this server may have the same object.
                object.take_placeholder(&mut values).is_some_and(|(summary, trailer)| {
                    store.summary(key) == Some(summary)
                        || compat::publish_damaged(store, key, object.encoding, summary, (modified, &trailer))
                })
            } else {
                counters.objects_taken += 1;
                match referenced.get(&index) {
                    Some(reference) => publish_reference(store, key, written, object.encoding, reference),
                    None => {
                        store_object_with_time(store, key, written, object.encoding, object.value_bytes, &mut values)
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
    pub(super) fn prefix(&self, count: usize) -> Option<Self> {
        let entries = &self.changes.objects[..count];
        let brought = || entries.iter().filter_map(|changed| changed.object).filter(|object| !object.is_unchanged());
        brought().next()?;
        let mut values = self.values.get(..brought().map(|object| object.value_bytes as usize).sum())?.to_vec();
        let times = compat::read_times(&self.changes.objects, &self.values, &CopiedValues::new());
        values.extend(times.take(count).flat_map(Modified::to_bytes));
        let changes = Changes {
            next: self.changes.next.clone(),
            committed: self.changes.committed,
            forgotten: Seq(0),
            version_floor: Version(0),
            objects: entries.iter().map(|changed| Changed { seq: Seq(0), ..changed.clone() }).collect(),
            remembered: Vec::new(),
            evicted: Evicted::default(),
        };
        Some(Self { since: None, changes, values: values.into() })
    }
}
