//! Applies a part of a catch-up to the store, the request results and the journal. A replay of the journal runs the same code.

use bytes::{Buf, Bytes};
use star_core::{
    ids::Seq,
    key::Key,
    protocol::Effects,
    replication::catch_up::{Since, store_object_with_time},
    store::{Modified, Store, Summary},
};

use super::{PLACEHOLDER_BYTES, kept, times};
use crate::{
    catch_up::{RecentChanges, Retention},
    config::Bug,
    context::Context,
    journal::{CopiedValues, publish_reference},
    message::{Changed, ChangedObject, Changes, Message, Remembered},
    replica::Replica,
    sessions::Sessions,
};

impl Replica {
    /// Takes over a part of what another server holds; false if there is no room for it.
    pub(crate) fn take_part<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        changes: Changes,
        values: &Bytes,
    ) -> bool {
        self.apply_part(cx, changes, values, &CopiedValues::new())
    }

    /// Applies a part whose `values` lack those that a replayed record references.
    pub(crate) fn apply_part<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        changes: Changes,
        values: &Bytes,
        referenced: &CopiedValues,
    ) -> bool {
        self.record_copy_start(cx);
        self.copy.catch_up.goal = self.copy.catch_up.goal.max(changes.committed);
        if let Some(Since::Objects { after, .. }) = &self.copy.catch_up.since {
            let end = if let Since::Objects { after: end, .. } = &changes.next { end.as_deref() } else { None };
            kept::remove_others(cx.store, cx.config, self.star, (after.as_deref(), end), &changes.objects);
        }
        if !take_objects(cx, &changes.objects, values, referenced) {
            return false;
        }
        self.journal_copy(cx, &changes, values);
        let Changes { next, forgotten, version_floor, objects, mut remembered, evicted, .. } = changes;
        if let (Some(Since::Objects { .. }), Since::Writes { objects_after, .. }) = (&self.copy.catch_up.since, &next) {
            self.sessions = Sessions::default();
            self.copy.recent = RecentChanges::after(*objects_after);
        }
        self.note_recent(objects, forgotten, self.changes_retained(cx.config));
        if cx.config.has_bug(Bug::SessionsLostAtCatchUp) {
            remembered.retain(|one| matches!(one, Remembered::Text(_)));
        }
        self.sessions.take(cx.now, remembered, evicted, cx.config.sessions_max);
        self.version_floor = self.version_floor.max(version_floor);
        true
    }

    /// Notes the keys that another member knows to be changed.
    fn note_recent(&mut self, objects: Vec<Changed>, forgotten: Seq, retention: Retention) {
        let mut changed: Vec<(Seq, Key)> = objects.into_iter().map(|one| (one.seq, one.key)).collect();
        changed.retain(|(seq, _)| *seq > Seq(0));
        changed.sort_unstable();
        changed.into_iter().for_each(|(seq, key)| self.copy.recent.push(seq, &key, retention));
        self.copy.recent.forget_up_to(forgotten);
    }
}

/// Applies objects as they are at another server; false if there is no room for one.
fn take_objects<S: Store, E: Effects<Message>>(
    cx: &mut Context<'_, S, E>,
    objects: &[Changed],
    values: &Bytes,
    referenced: &CopiedValues,
) -> bool {
    let times = times::read(objects, values, referenced);
    let mut values = values.clone();
    for ((index, Changed { key, object, .. }), modified) in (0..).zip(objects).zip(times) {
        let Some(object) = object else {
            if !cx.config.has_bug(Bug::ResurrectedByCatchUp) {
                cx.store.remove(key, false);
            }
            continue;
        };
        if object.is_kept && object.value_bytes > 0 {
            if !take_placeholder(cx.store, key, object, modified, &mut values) {
                return false;
            }
            continue;
        }
        if object.is_kept {
            cx.shared.counters.objects_kept += 1;
            continue;
        }
        cx.shared.counters.objects_taken += 1;
        let written = (object.version, modified);
        let is_stored = match referenced.get(&index) {
            Some(reference) => publish_reference(cx.store, key, written, object.encoding, reference),
            None => store_object_with_time(cx.store, key, written, object.encoding, object.value_bytes, &mut values),
        };
        if !is_stored {
            return false;
        }
    }
    true
}

/// Stores an object whose value is damaged at the source, unless this server has that object. False if there is no space for it.
fn take_placeholder(
    store: &mut impl Store,
    key: &Key,
    object: &ChangedObject,
    modified: Modified,
    values: &mut Bytes,
) -> bool {
    if !(PLACEHOLDER_BYTES..=values.len()).contains(&(object.value_bytes as usize)) {
        return false;
    }
    let mut placeholder = values.split_to(object.value_bytes as usize);
    let value_bytes = placeholder.get_u32_le() as usize;
    let digest = placeholder.get_u64_le();
    let summary = Summary { version: object.version, value_bytes, digest };
    let time = modified.to_bytes();
    let trailer = if object.encoding.plain().is_some() { &time[..] } else { &placeholder };
    store.summary(key) == Some(summary) || store.publish_damaged(key, object.encoding, summary, trailer).is_ok()
}
