//! How a server that lacks objects of a star gets them, before and while it becomes a member.
//!
//! A *learner* asks a member (not the leader, where there is another) for one part after another: first all keys in
//! order, as they are when each part is made; then, again and again, the keys that were changed since the first part was
//! made, found by the changes that every member remembers, and the results of requests that are remembered. An answer after which nothing newer is left makes the
//! learner exact: it holds the star as it was at one seq. It says so, the planner makes it a *joining* member, and what
//! was done in between comes the same way from the leader, before the leader can commit anything more.
//!
//! A server that was a member before, or that kept its memory, begins with the changes since its own last seq. One that
//! kept only its store, or was away too long for that, offers what it holds with each question: version and digest of each
//! object. What is the same at the source is not sent ([`kept`](super::kept)).

use bytes::{Buf, BufMut, Bytes};
use star_core::{
    collections::{Map, Set},
    ids::{Seq, ServerId},
    key::Key,
    protocol::Effects,
    replication::catch_up::{Since, store_object},
    replication::log::Log,
    store::{Encoding, Store, Summary, ValueFault},
};

use super::{
    config::{Bug, NodeConfig},
    context::Context,
    disk_space::Skipped,
    kept::{self, Offer},
    message::{Body, Changed, ChangedObject, Changes, Kept, Message, Remembered},
    recent_changes::RecentChanges,
    replica::Replica,
    sessions::Sessions,
};

/// A question for objects that waits for values from the disk.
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
}

/// The bytes that stand for a value of which no server has a copy: its length and its digest.
const PLACEHOLDER_BYTES: usize = 12;

impl Part {
    fn is_full(&self, config: &NodeConfig) -> bool {
        self.values.len() + self.missing_bytes >= config.part_bytes
            || self.objects.len().max(self.remembered.len()) >= config.part_entries
    }

    /// Adds a key as it is now, without its bytes if the asker has it the same.
    fn add_unless_kept(&mut self, store: &impl Store, key: &Key, offer: &mut Offer) {
        match store.look_up(key).0.filter(|_| offer.has(key, store)) {
            Some(version) => {
                // The asker knows how its bytes came in.
                let object = ChangedObject { version, encoding: Encoding::Raw, value_bytes: 0, is_kept: true };
                self.objects.push(Changed { seq: Seq(0), key: key.clone(), object: Some(object) });
            }
            None => self.add_object(store, Seq(0), key),
        }
    }

    /// Adds a key as it is now; one that is in the part already was changed again at `seq`.
    fn add_object(&mut self, store: &impl Store, seq: Seq, key: &Key) {
        if let Some(place) = self.places.get(key) {
            self.objects[*place].seq = seq;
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
                self.values.extend_from_slice(object.value);
                let value_bytes = object.value.len() as u32;
                ChangedObject { version: object.version, encoding: object.encoding, value_bytes, is_kept: false }
            })
        };
        self.places.insert(key.clone(), self.objects.len());
        self.objects.push(Changed { seq, key: key.clone(), object });
    }

    fn add_placeholder(&mut self, store: &impl Store, key: &Key) -> Option<ChangedObject> {
        let (Summary { version, value_bytes, digest }, encoding) = (store.summary(key)?, store.encoding_of(key)?);
        self.values.put_u32_le(value_bytes as u32);
        self.values.put_u64_le(digest);
        Some(ChangedObject { version, encoding, value_bytes: PLACEHOLDER_BYTES as u32, is_kept: true })
    }
}

impl Replica {
    /// Whether this server has come as far as it must for the next step towards serving.
    pub(crate) fn may_advance(&self, config: &NodeConfig) -> bool {
        let me = config.me;
        if self.view.learners.contains(&me) {
            return self.catch_up.is_exact() && self.has_synced(config, Seq(0));
        }
        if self.view.leaving.contains(&me) {
            return self.leaving.is_ready();
        }
        // What an earlier run had begun to copy may be newer than the order that this server took over.
        let is_of_one_seq = !config.is_durable || self.committed >= self.catch_up.goal;
        let holds_base = self.installed && self.ready >= self.base && self.has_synced(config, self.base);
        self.view.joining.contains(&me) && holds_base && is_of_one_seq
    }

    fn lacks_objects(&self, me: ServerId) -> bool {
        self.view.learners.contains(&me) || (self.view.joining.contains(&me) && self.catch_up.is_behind)
    }

    /// A new view: answers to questions of the one before are not taken any more.
    pub(crate) fn restart_catch_up(&mut self, me: ServerId) {
        let serves = self.serves(me);
        self.catch_up.restart(serves);
        self.questions.clear();
        self.offers_nothing &= !serves;
        self.end_wait_for_space();
    }

    /// A joining member is behind `committed`, up to which the leader knows the order to be committed. What it had begun
    /// of that order comes another way now, object by object, so it must not stand beside it. Nothing is lost with it:
    /// a joining member is nobody's copy.
    pub(crate) fn fall_behind<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, committed: Seq) {
        if !self.catch_up.is_behind {
            self.catch_up.is_behind = true;
            self.leave_order(cx, committed);
            // A client's results are listed at its latest one, which is earlier in the leader's list than in that of a
            // member that is ahead of it: how far this server has come in the one says nothing of the other.
            if let Some(Since::Writes { after, .. }) = &mut self.catch_up.since {
                *after = self.committed.min(*after);
            }
            self.ask_for_changes(cx);
        }
    }

    /// Takes back what it had begun of the order, which others know to be committed up to `seq`.
    pub(crate) fn leave_order<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, seq: Seq) {
        self.journal_behind(cx, seq);
        self.drop_order(cx, seq);
        self.ready = self.committed;
        self.log = Log::after(self.committed);
    }

    /// Asks for the next part, unless an answer is still to be expected.
    pub(crate) fn tend_catch_up<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        if self.catch_up.is_due(cx.now, cx.config.repair_after)
            && self.lacks_objects(cx.me())
            && !self.is_ahead_of_pace(cx)
            && !self.awaits_space(cx.me(), cx.store)
        {
            self.ask_for_changes(cx);
        }
    }

    /// Whether the next part is to wait, so that all objects together do not come faster than they may. What was changed since
    /// must come as fast as it can, or it would never end; and a joining member is waited for.
    fn is_ahead_of_pace<S: Store, E: Effects<Message>>(&self, cx: &Context<'_, S, E>) -> bool {
        let is_first_pass = matches!(self.catch_up.since, Some(Since::Objects { .. })) && !self.catch_up.is_behind;
        is_first_pass && cx.shared.copy_pace.must_wait(cx.now)
    }

    pub(crate) fn ask_for_changes<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        let (ask, since) = self.catch_up.next_request(cx.now, self.committed);
        if let Some(source) = self.source(cx.me()) {
            let kept = match &since {
                Since::Objects { after, .. } if !self.offers_nothing => {
                    kept::offer(cx.store, cx.config, self.star, after.as_deref())
                }
                _ => Vec::new(),
            };
            self.send(cx, source, Body::CatchUp { ask, since, kept });
        }
    }

    /// Whom to ask: when the leader waits for this server, the leader; else a member that has less to do, another one
    /// from time to time, in case one does not answer.
    fn source(&self, me: ServerId) -> Option<ServerId> {
        let leader = self.view.leader;
        let others: Vec<ServerId> = self.view.serving().filter(|one| *one != me && *one != leader).collect();
        if self.catch_up.is_behind || others.is_empty() {
            return (leader != me).then_some(leader);
        }
        self.catch_up.choose_source(me, &others)
    }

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
        let level = cx.shared.cluster.as_ref().and_then(|cluster| cluster.server(from)).map_or(0, |asker| asker.level);
        let unrepaired = if level >= 1 { self.value_repairs.failed() } else { Set::default() };
        let mut part = Part { unrepaired, ..Part::default() };
        self.questions.retain(|question| question.from != from);
        let question = Question { from, ask, since: since.clone(), kept: kept.to_vec() };
        let next = match since {
            Since::Objects { begun, after } => {
                self.part_of_objects(cx, begun, after.as_deref(), Offer::new(kept, cx.config), &mut part)
            }
            // Writes that are not committed may be forgotten as well, but nothing of them is asked for.
            Since::Writes { after, objects_after } if objects_after >= self.recent.forgotten().min(self.committed) => {
                self.part_of_writes(cx, after, objects_after, &mut part)
            }
            // Which objects were changed since then is forgotten here.
            Since::Writes { .. } => return self.send(cx, from, Body::TooOld { ask }),
        };
        if part.missing_bytes > 0 {
            part.damaged.iter().for_each(|key| drop(self.repair_value(cx, key)));
            return self.questions.push(question);
        }
        let Part { objects, remembered, values, .. } = part;
        let (forgotten, evicted) = (self.recent.forgotten(), self.sessions.evicted());
        let (committed, version_floor) = (self.committed, self.version_floor);
        let changes = Changes { next, committed, forgotten, version_floor, objects, remembered, evicted };
        let body = Body::Changes { ask, changes };
        cx.effects.send(from, &Message { tail: Bytes::from(values), ..self.message(body) });
    }

    fn part_of_objects<S: Store, E: Effects<Message>>(
        &self,
        cx: &Context<'_, S, E>,
        begun: Option<Seq>,
        after: Option<&str>,
        mut offer: Offer,
        part: &mut Part,
    ) -> Since {
        // Parts can come from members that have applied less than the first one: what is missing since then comes later.
        let begun = begun.map_or(self.committed, |begun| begun.min(self.committed));
        let mut last = None;
        let mut is_all = true;
        cx.store.list(self.star, "", after, &mut |key| {
            // The asker has more to offer, perhaps, when all that it offered is kept.
            if part.is_full(cx.config) || offer.is_used_up() {
                is_all = false;
                return false;
            }
            part.add_unless_kept(cx.store, &Key::new(key), &mut offer);
            last = Some(key.into());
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
        let mut changed = self.recent.after_seq(after.max(objects_after)).peekable();
        let mut results = self.sessions.changes(after, self.committed).into_iter().peekable();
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
        for Question { from, ask, since, kept } in std::mem::take(&mut self.questions) {
            self.on_catch_up(cx, from, ask, since, &kept);
        }
    }

    /// The member that was asked has forgotten what was done since: everything is wanted again.
    pub(crate) fn on_too_old<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, ask: u64) {
        if self.catch_up.is_latest(ask) && self.lacks_objects(cx.me()) {
            self.forget_order(cx);
            self.ask_for_changes(cx);
        }
    }

    /// A part of what this server lacks.
    pub(crate) fn on_changes<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        ask: u64,
        changes: Changes,
        values: &Bytes,
    ) {
        if !self.catch_up.is_latest(ask) || !self.lacks_objects(cx.me()) {
            return; // A late answer.
        }
        let (next, committed) = (changes.next.clone(), changes.committed);
        if self.has_recorded_beyond(committed) && !cx.config.has_bug(Bug::OlderSourceTaken) {
            return; // The source has yet to apply what clients may know from here. It is asked again.
        }
        let is_first_pass = matches!(self.catch_up.since, Some(Since::Objects { .. }));
        if is_first_pass && !kept::are_here(cx.store, cx.config, &changes.objects) {
            self.catch_up.goal = self.catch_up.goal.max(committed);
            self.offers_nothing = true;
            return self.ask_for_changes(cx);
        }
        let Some(changes) = self.skip_values(cx, changes, values) else { return };
        let is_last = changes.remembered.is_empty() && changes.objects.is_empty();
        if !self.take_part(cx, changes, values) {
            return cx.shared.counters.no_space += 1; // The same part is asked for again.
        }
        self.record_source_early(cx, committed);
        cx.shared.copy_pace.took(cx.now, values.len(), cx.config.copy_bytes_per_second);
        let is_whole = cx.config.has_bug(Bug::EarlyPromotion) || self.catch_up.is_complete(&next, committed);
        if is_whole {
            self.now_exact(cx, committed);
        } else if (self.catch_up.advance(next) || !is_last) && !self.is_ahead_of_pace(cx) {
            self.ask_for_changes(cx);
        }
    }

    /// Takes over a part of what another server holds; false if there is no room for it.
    pub(crate) fn take_part<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        changes: Changes,
        values: &Bytes,
    ) -> bool {
        self.record_copy_start(cx);
        self.catch_up.goal = self.catch_up.goal.max(changes.committed);
        if let Some(Since::Objects { after, .. }) = &self.catch_up.since {
            let end = if let Since::Objects { after: end, .. } = &changes.next { end.as_deref() } else { None };
            kept::remove_others(cx.store, cx.config, self.star, (after.as_deref(), end), &changes.objects);
        }
        if !take_objects(cx, &changes.objects, values) {
            return false;
        }
        self.journal_copy(cx, &changes, values);
        let Changes { next, forgotten, version_floor, objects, mut remembered, evicted, .. } = changes;
        if let (Some(Since::Objects { .. }), Since::Writes { objects_after, .. }) = (&self.catch_up.since, &next) {
            self.sessions = Sessions::default();
            self.recent = RecentChanges::after(*objects_after);
        }
        self.note_recent(objects, forgotten, cx.config.sessions_max);
        if cx.config.has_bug(Bug::SessionsLostAtCatchUp) {
            remembered.retain(|one| matches!(one, Remembered::Text(_)));
        }
        self.sessions.take(cx.now, remembered, evicted, cx.config.sessions_max);
        self.version_floor = self.version_floor.max(version_floor);
        true
    }

    /// Notes the keys that another member knows to be changed.
    fn note_recent(&mut self, objects: Vec<Changed>, forgotten: Seq, max: usize) {
        let mut changed: Vec<(Seq, Key)> = objects.into_iter().map(|one| (one.seq, one.key)).collect();
        changed.retain(|(seq, _)| *seq > Seq(0));
        changed.sort_unstable();
        changed.into_iter().for_each(|(seq, key)| self.recent.push(seq, &key, max));
        self.recent.forget_up_to(forgotten);
    }

    /// This server holds the star as it was at `seq`.
    pub(crate) fn now_exact<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, seq: Seq) {
        self.journal_exact(cx, seq);
        self.drop_order(cx, seq);
        self.committed = seq;
        self.ready = seq;
        self.log = Log::after(seq);
        self.mark_complete();
        // Nobody knows which epochs that goes through.
        self.journaled.taken_over = self.journaled.taken_over.max(self.view.founded);
        if cx.config.is_durable {
            self.schedule_ack_to_all(cx);
            // A member that started again with writes under way may have been asked for a list meanwhile.
            self.release_waiters(cx);
        }
        if self.catch_up.finish(seq) {
            self.report(cx);
        }
    }

    /// Leaves the order that a joining member had begun to take over: what it lacks up to `seq` has come another way.
    fn drop_order<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, seq: Seq) {
        let mut dirty: Vec<Key> = self.dirty.drain().map(|(key, _)| key).collect();
        dirty.sort_unstable();
        dirty.iter().for_each(|key| cx.store.mark_clean(key));
        while let Some(stamp) = self.log.pop() {
            if self.log.base() <= seq {
                self.missing.remove(&stamp.write);
                self.drop_write(cx, stamp.write);
            } else {
                self.take_stamp_back(cx.config.planted_bug(), self.log.base(), &stamp);
            }
        }
    }

    /// Forgets all objects of the star, to begin with nothing.
    pub(crate) fn forget_objects<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.forget_order(cx);
        if cx.config.has_bug(Bug::FoundingKeepsObjects) {
            return;
        }
        let keys = cx.store.keys(self.star);
        keys.iter().for_each(|key| cx.store.remove(key, false));
        cx.shared.counters.objects_dropped += keys.len() as u64;
    }

    /// Forgets which point of the order the objects are of.
    pub(crate) fn forget_order<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.journal_forgotten(cx);
        self.drop_order(cx, Seq(0));
        self.committed = Seq(0);
        self.ready = Seq(0);
        self.log = Log::default();
        self.sessions = Sessions::default();
        self.recent = RecentChanges::default();
        self.catch_up.reset();
        self.skipped = Skipped::Nothing;
    }
}

/// Applies objects as they are at another server; false if there is no room for one.
fn take_objects<S: Store, E: Effects<Message>>(
    cx: &mut Context<'_, S, E>,
    objects: &[Changed],
    values: &Bytes,
) -> bool {
    let mut values = values.clone();
    for Changed { key, object, .. } in objects {
        let Some(object) = object else {
            if !cx.config.has_bug(Bug::ResurrectedByCatchUp) {
                cx.store.remove(key, false);
            }
            continue;
        };
        if object.is_kept && object.value_bytes > 0 {
            if !take_placeholder(cx.store, key, object, &mut values) {
                return false;
            }
            continue;
        }
        if object.is_kept {
            cx.shared.counters.objects_kept += 1;
            continue;
        }
        cx.shared.counters.objects_taken += 1;
        if !store_object(cx.store, key, (object.version, object.encoding), object.value_bytes, &mut values) {
            return false;
        }
    }
    true
}

/// Stores an object whose value is damaged at the source, unless this server has that object. False if there is no space for it.
fn take_placeholder(store: &mut impl Store, key: &Key, object: &ChangedObject, values: &mut Bytes) -> bool {
    if values.len() < PLACEHOLDER_BYTES {
        return false;
    }
    let (value_bytes, digest) = (values.get_u32_le() as usize, values.get_u64_le());
    let summary = Summary { version: object.version, value_bytes, digest };
    store.summary(key) == Some(summary) || store.publish_damaged(key, object.encoding, summary).is_ok()
}
