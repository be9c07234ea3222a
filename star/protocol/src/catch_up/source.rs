//! Answers catch-up requests: builds one part of a star (shard) for a learner or a joining member.

use bytes::{BufMut, Bytes};
use star_core::{
    collections::{Map, Set},
    ids::{Seq, ServerId},
    key::Key,
    object::{OBJECTS_LEVEL, TIMES_LEVEL, Trailer},
    protocol::Effects,
    replication::catch_up::Since,
    store::{Availability, KeyScan, Modified, Store, StoredEncoding, Summary, ValueFault},
};

use super::{PLACEHOLDER_BYTES, kept::Offer, large_parts::Ask, times, write_limit::RETAINED_PARTS};
use crate::{
    cold_keys::{IndexBug, fetch_key, fetch_scan, has_cold_keys},
    config::NodeConfig,
    context::Context,
    message::{Body, Changed, ChangedObject, Changes, Kept, Message, Remembered},
    objects::ObjectBug,
    replica::Replica,
};

/// What a key that is being read from disk counts towards a part. That bounds the reads of one part.
const PENDING_KEY_BYTES: usize = 1024;

/// A question for objects that waits for keys or values from the disk.
#[derive(Debug)]
pub(crate) struct Question {
    from: ServerId,
    ask: u64,
    since: Since,
    kept: Vec<Kept>,
}

/// The part of an answer that is put together.
#[derive(Default)]
struct Part {
    objects: Vec<Changed>,
    /// Where each key of `objects` is in it.
    places: Map<Key, usize>,
    remembered: Vec<Remembered>,
    values: Vec<u8>,
    /// Bytes of values that are being read from disk. The part can only be sent with them.
    missing_bytes: usize,
    /// The keys among those whose values are damaged here.
    damaged: Vec<Key>,
    /// Damaged keys that could not be repaired. They are sent without their values, so that the copy can end.
    unrepaired: Set<Key>,
    /// The longest value that the asker accepts; 0 for any.
    allowed_bytes: usize,
    /// The length of a longer value that the part would have.
    refused_bytes: Option<usize>,
    /// Whether the key index is damaged at one of its keys.
    is_unreadable: bool,
}

impl Part {
    fn is_full(&self, config: &NodeConfig) -> bool {
        self.refused_bytes.is_some()
            || self.values.len() + self.missing_bytes >= config.part_bytes
            || self.objects.len().max(self.remembered.len()) >= config.part_entries
    }

    /// Adds a key as it is now, without its bytes if the asker has it the same. A key in `deferred` stays as the asker has it.
    fn add_unless_kept(&mut self, store: &impl Store, key: &Key, offer: &mut Offer, deferred: &Set<Key>) {
        let is_deferred = deferred.contains(key);
        let kept = if is_deferred { offer.accept(key) } else { store.look_up(key).0.filter(|_| offer.has(key, store)) };
        match kept {
            Some(version) => {
                // The asker knows how its bytes came in.
                let object = ChangedObject { version, encoding: StoredEncoding::Raw, value_bytes: 0, is_kept: true };
                self.objects.push(Changed { seq: Seq(0), key: key.clone(), object: Some(object) });
            }
            None if is_deferred => {}
            None => self.add_object(store, Seq(0), key),
        }
    }

    /// Adds a key as it is now; one that is in the part already was changed again at `seq`.
    fn add_object(&mut self, store: &impl Store, seq: Seq, key: &Key) {
        if let Some(place) = self.places.get(key) {
            self.objects[*place].seq = seq;
            return;
        }
        match fetch_key(store, key, false) {
            Availability::Ready => {}
            Availability::Pending => return self.missing_bytes += PENDING_KEY_BYTES,
            _ => return self.is_unreadable = true,
        }
        let value_bytes = store.header_of(key).map_or(0, |header| header.value_bytes);
        if self.allowed_bytes > 0 && value_bytes > self.allowed_bytes {
            self.refused_bytes = Some(value_bytes);
            return;
        }
        // The part has the same keys once their values are there.
        let missing_bytes = store.missing_bytes(key, false);
        let is_damaged = missing_bytes > 0 && store.value_fault(key) == Some(ValueFault::Damaged);
        let object = if is_damaged && self.unrepaired.contains(key) {
            self.add_placeholder(store, key)
        } else if missing_bytes > 0 {
            self.missing_bytes += missing_bytes;
            self.damaged.extend(is_damaged.then(|| key.clone()));
            None
        } else {
            store.get(key).object.map(|object| {
                // The times follow the last value, and must not move a long one.
                self.values.reserve(object.value.len() + (self.objects.len() + 1) * Modified::BYTES);
                self.values.extend_from_slice(object.value);
                let value_bytes = object.value.len() as u32;
                ChangedObject { version: object.version, encoding: object.encoding, value_bytes, is_kept: false }
            })
        };
        self.places.insert(key.clone(), self.objects.len());
        self.objects.push(Changed { seq, key: key.clone(), object });
    }

    fn add_placeholder(&mut self, store: &impl Store, key: &Key) -> Option<ChangedObject> {
        let Summary { version, value_bytes, digest } = store.summary(key)?;
        let header = store.header_of(key)?;
        let trailer = header.trailer.map_or(&[][..], Trailer::as_bytes);
        self.values.put_u32_le(value_bytes as u32);
        self.values.put_u64_le(digest);
        self.values.extend_from_slice(trailer);
        let value_bytes = (PLACEHOLDER_BYTES + trailer.len()) as u32;
        Some(ChangedObject { version, encoding: header.encoding, value_bytes, is_kept: true })
    }
}

impl Replica {
    pub(crate) fn on_catch_up<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        from: ServerId,
        ask: u64,
        since: Since,
        kept: &[Kept],
    ) {
        if !self.serves(cx.me()) {
            return; // The asker asks another.
        }
        if matches!(since, Since::Writes { objects_after, .. } if self.is_behind(cx, objects_after)) {
            return self.fail_as_behind(cx);
        }
        let level = cx.level_of(from);
        if level < OBJECTS_LEVEL && !cx.store.catalog(self.star).is_empty() {
            return; // It would serve chunks as objects, and could not decode the rest.
        }
        let unrepaired = if level >= 1 { self.disk.value_repairs.failed() } else { Set::default() };
        let mut part = Part { unrepaired, allowed_bytes: Ask::decode(ask).value_bytes as usize, ..Part::default() };
        self.copy.questions.retain(|question| question.from != from);
        let question = Question { from, ask, since: since.clone(), kept: kept.to_vec() };
        let next = match since {
            Since::Objects { begun, after } => {
                match fetch_scan(cx.store, || {
                    KeyScan::of_star(self.star, "", after.as_deref(), cx.config.part_entries + 1)
                }) {
                    Availability::Ready => {}
                    _ if cx.config.has_bug(IndexBug::PartWithoutKeys) => {}
                    Availability::Pending => return self.copy.questions.push(question),
                    _ => return, // The asker asks another.
                }
                // Older learners fetch no changes before the scan ends, so the set would only grow.
                let deferred = begun.filter(|_| level >= 2).map(|begun| self.changed_keys(cx.config, begun));
                let offer = Offer::new(kept, cx.config, level);
                let deferred = deferred.unwrap_or_default();
                self.part_of_objects(cx, begun, after.as_deref(), offer, &deferred, &mut part)
            }
            // Writes that are not committed may be forgotten as well, but nothing of them is asked for.
            Since::Writes { after, objects_after }
                if objects_after >= self.copy.recent.forgotten().min(self.committed) =>
            {
                self.part_of_writes(cx, after, objects_after, &mut part)
            }
            // Which objects were changed since then is forgotten here.
            Since::Writes { .. } => return self.send(cx, from, Body::TooOld { ask }),
        };
        if part.is_unreadable {
            return;
        }
        if let Some(value_bytes) = part.refused_bytes {
            let ask = Ask { value_bytes: value_bytes as u32, is_refusal: true, ..Ask::decode(ask) }.encode();
            return self.send(cx, from, Body::TooOld { ask });
        }
        if part.missing_bytes > 0 {
            part.damaged.iter().for_each(|key| drop(self.repair_value(cx, key)));
            return self.copy.questions.push(question);
        }
        let Part { objects, remembered, mut values, .. } = part;
        if level >= TIMES_LEVEL && !cx.config.has_bug(ObjectBug::TimesNotCopied) {
            times::append(cx.store, &objects, &mut values);
        }
        let forgotten = self.copy.recent.forgotten();
        let evicted = self.sessions.evicted();
        let committed = self.committed;
        let version_floor = self.version_floor;
        let changes = Changes { next, committed, forgotten, version_floor, objects, remembered, evicted };
        let body = Body::Changes { ask, changes };
        cx.effects.send(from, &Message { tail: Bytes::from(values), ..self.message(body) });
    }

    /// Returns keys that changed after `begun`. The asker gets them with the changes, so the scan may omit any of them. If it sent them, a
    /// scan with a rate limit would never overtake a client that appends keys.
    fn changed_keys(&self, config: &NodeConfig, begun: Seq) -> Set<Key> {
        self.copy
            .recent
            .after_seq(begun)
            .take(config.part_entries.saturating_mul(RETAINED_PARTS))
            .map(|(_, key)| key)
            .collect()
    }

    fn part_of_objects<S: Store, E: Effects<Message>>(
        &self,
        cx: &Context<'_, S, E>,
        begun: Option<Seq>,
        after: Option<&str>,
        mut offer: Offer,
        deferred: &Set<Key>,
        part: &mut Part,
    ) -> Since {
        // Parts can come from members that have applied less than the first one: what is missing since then comes later.
        let begun = begun.map_or(self.committed, |begun| begun.min(self.committed));
        let mut last = None;
        let mut is_all = true;
        // Only so many cold keys were fetched. Deferred keys add nothing to the part.
        let mut keys_left = if has_cold_keys(cx.store, self.star) { cx.config.part_entries } else { usize::MAX };
        cx.store.list(self.star, "", after, &mut |key| {
            // The asker has more to offer, perhaps, when all that it offered is kept.
            if part.is_full(cx.config) || offer.is_used_up() || keys_left == 0 {
                is_all = false;
                return false;
            }
            part.add_unless_kept(cx.store, &Key::new(key), &mut offer, deferred);
            last = Some(key.into());
            keys_left -= 1;
            true
        });
        if !is_all {
            return Since::Objects { begun: Some(begun), after: last };
        }
        // What is remembered of requests comes next, and with it the objects changed since the beginning.
        Since::Writes { after: Seq(0), objects_after: begun }
    }

    fn part_of_writes<S: Store, E: Effects<Message>>(
        &self,
        cx: &Context<'_, S, E>,
        after: Seq,
        objects_after: Seq,
        part: &mut Part,
    ) -> Since {
        let mut changed = self.copy.recent.after_seq(after.max(objects_after)).peekable();
        // The part is full before it reaches the last of that many results.
        let texts_max = cx.config.part_entries.saturating_add(1);
        let mut results = self.sessions.changes(after, self.committed, texts_max).into_iter().peekable();
        let mut last = after;
        loop {
            let next = changed.peek().map(|(seq, _)| *seq).into_iter().chain(results.peek().map(|(seq, _)| *seq)).min();
            let Some(next) = next.filter(|seq| *seq <= self.committed) else { break };
            if part.is_full(cx.config) {
                return Since::Writes { after: last, objects_after };
            }
            while let Some((seq, key)) = changed.next_if(|(seq, _)| *seq == next) {
                part.add_object(cx.store, seq, &key);
            }
            while let Some((_, change)) = results.next_if(|(seq, _)| *seq == next) {
                part.remembered.push(change.to_remembered());
            }
            last = next;
        }
        Since::Writes { after: self.committed.max(after), objects_after }
    }

    /// Values have come from the disk that questions may wait for.
    pub(crate) fn answer_questions<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        for Question { from, ask, since, kept } in std::mem::take(&mut self.copy.questions) {
            self.on_catch_up(cx, from, ask, since, &kept);
        }
    }
}
