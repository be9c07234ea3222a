//! Applies the objects of a catch-up part to the store. A replay of the journal runs the same code.

use star_core::{
    ids::StarId,
    replication::catch_up::{Since, store_object_with_time},
    store::Store,
};

use super::{Part, kept};
use crate::{
    compat,
    config::{Bug, NodeConfig},
    journal::{CopiedValues, publish_reference},
    message::Changed,
    status::Counters,
};

impl Part {
    /// Makes the store's objects those of the source. Returns false if one does not fit.
    ///
    /// The part's values lack those that a replayed record has `referenced`.
    pub(super) fn store_objects(
        &self,
        store: &mut impl Store,
        config: &NodeConfig,
        counters: &mut Counters,
        star: StarId,
        referenced: &CopiedValues,
    ) -> bool {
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
                return false;
            }
        }
        true
    }
}
