//! How a server that lacks objects of a star gets them, before and while it becomes the chain's tail (§5.3).
//!
//! A *learner* asks a serving member (not the head, where there is another) for one part after another: first all keys in
//! order, as they are when each part is made; then, again and again, the keys that were changed since the first part was
//! made, found in the change log of a member, and with them the results of requests. An answer after which nothing newer is left makes the
//! learner exact: it holds the star as it was at one seq. It says so, the planner makes it a *joining* member, at the end
//! of the chain, and what was done in between comes the same way from the last serving member, which can commit nothing
//! more before.
//!
//! A server that was a member before begins with the changes since its own last seq.

use bytes::Bytes;
use star::protocol::{message::Remembered, sessions::Sessions};
use star_core::{
    collections::Set,
    ids::{Seq, ServerId},
    key::Key,
    protocol::Effects,
    replication::{
        catch_up::{Since, store_object},
        log::Log,
    },
    store::{Modified, Objects, first_keys},
};

use super::{
    changes::ChangeLog,
    config::{Bug, NodeConfig},
    context::Context,
    message::{Body, Changed, ChangedObject, Changes, Message},
    replica::Replica,
};

/// The part of an answer that is put together.
#[derive(Default)]
struct Part {
    objects: Vec<Changed>,
    results: Vec<Remembered>,
    values: Vec<u8>,
}

impl Part {
    fn is_full(&self, config: &NodeConfig) -> bool {
        self.values.len() >= config.part_bytes || self.objects.len() >= config.part_entries
    }

    fn add_object(&mut self, store: &impl Objects, key: Key) {
        let object = store.get(&key).object.map(|object| {
            self.values.extend_from_slice(object.value);
            let value_bytes = object.value.len() as u32;
            ChangedObject { version: object.version, encoding: object.encoding, value_bytes }
        });
        self.objects.push(Changed { key, object });
    }
}

impl Replica {
    /// Whether this server has come as far as it must for the next step towards serving.
    pub(crate) fn may_advance(&self, me: ServerId) -> bool {
        if self.view.learners.contains(&me) {
            return self.catch_up.is_exact();
        }
        if self.view.leaving.contains(&me) {
            return self.leaving.is_ready();
        }
        self.view.joining.contains(&me) && self.installed && self.committed >= self.base
    }

    fn lacks_objects(&self, me: ServerId) -> bool {
        self.view.learners.contains(&me) || (self.view.joining.contains(&me) && self.catch_up.is_behind)
    }

    /// A new view: answers to questions of the one before are not taken any more.
    pub(crate) fn restart_catch_up(&mut self, me: ServerId) {
        let serves = self.serves(me);
        self.catch_up.restart(serves);
    }

    /// A joining member is behind what the others have committed.
    pub(crate) fn fall_behind<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        if !self.catch_up.is_behind {
            self.catch_up.is_behind = true;
            self.ask_for_changes(cx);
        }
    }

    /// Asks for the next part, unless an answer is still to be expected.
    pub(crate) fn tend_catch_up<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        if self.catch_up.is_due(cx.now, cx.config.repair_after) && self.lacks_objects(cx.me()) {
            self.ask_for_changes(cx);
        }
    }

    fn ask_for_changes<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        let (ask, since) = self.catch_up.next_request(cx.now, self.committed);
        if let Some(source) = self.source(cx.me()) {
            self.send(cx, source, Body::CatchUp { ask, since });
        }
    }

    /// Whom to ask: when the chain waits for this server, the last serving member, which can apply nothing more
    /// meanwhile; else a member that does not order writes, another one from time to time, in case one does not answer.
    fn source(&self, me: ServerId) -> Option<ServerId> {
        let others: Vec<ServerId> = self.view.serving().filter(|one| *one != me && !self.is_head(*one)).collect();
        if self.catch_up.is_behind || others.is_empty() {
            let serves = |one: &&ServerId| **one != me && self.serves(**one);
            return self.chain.order().iter().rev().find(serves).copied();
        }
        self.catch_up.choose_source(me, &others)
    }

    pub(crate) fn on_catch_up<S: Objects, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        from: ServerId,
        ask: u64,
        since: Since,
    ) {
        if !self.serves(cx.me()) {
            return; // The asker asks another.
        }
        let mut part = Part::default();
        let next = match since {
            Since::Objects { begun, after } => self.part_of_objects(cx, begun, after.as_deref(), &mut part),
            Since::Writes { after, objects_after } if objects_after >= self.changes.forgotten => {
                self.part_of_writes(cx, after, objects_after, &mut part)
            }
            // Which objects were changed since then is forgotten here.
            Since::Writes { .. } => return self.send(cx, from, Body::TooOld { ask }),
        };
        let Part { objects, results, values } = part;
        let evicted = self.sessions.evicted();
        let (committed, version_floor) = (self.committed, self.version_floor);
        let changes = Changes { next, committed, evicted, version_floor, objects, results };
        let body = Body::Changes { ask, changes };
        cx.effects.send(from, &Message { tail: Bytes::from(values), ..self.message(body) });
    }

    fn part_of_objects<S: Objects, E: Effects<Message>>(
        &self,
        cx: &Context<'_, S, E>,
        begun: Option<Seq>,
        after: Option<&str>,
        part: &mut Part,
    ) -> Since {
        // Parts can come from members that have applied less than the first one: what is missing since then comes later.
        let begun = begun.map_or(self.committed, |begun| begun.min(self.committed));
        let mut last = None;
        let mut is_all = true;
        cx.store.list(self.star, "", after, &mut |key| {
            if part.is_full(cx.config) {
                is_all = false;
                return false;
            }
            part.add_object(cx.store, Key::new(key));
            last = Some(key.into());
            true
        });
        if !is_all {
            return Since::Objects { begun: Some(begun), after: last };
        }
        // The requests that are remembered come next, and with them the objects changed since the beginning.
        Since::Writes { after: Seq(0), objects_after: begun }
    }

    fn part_of_writes<S: Objects, E: Effects<Message>>(
        &self,
        cx: &Context<'_, S, E>,
        after: Seq,
        objects_after: Seq,
        part: &mut Part,
    ) -> Since {
        let entries = cx.config.part_entries.max(1);
        let results = self.sessions.changes(after, self.committed, entries);
        let mut last = results.get(entries - 1).map_or(self.committed.max(after), |(seq, _)| *seq);
        let mut keys: Set<&Key> = Set::default();
        for (seq, key) in self.changes.since(after.max(objects_after)) {
            if *seq > last {
                break;
            }
            if keys.insert(key) {
                part.add_object(cx.store, key.clone());
            }
            if part.is_full(cx.config) {
                last = *seq;
            }
        }
        part.results.extend(results.iter().take_while(|(seq, _)| *seq <= last).map(|(_, one)| one.to_remembered()));
        Since::Writes { after: last, objects_after }
    }

    /// The member that was asked has forgotten what was done since: everything is wanted again.
    pub(crate) fn on_too_old<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, ask: u64) {
        if self.catch_up.is_latest(ask) && self.lacks_objects(cx.me()) {
            self.forget_objects(cx);
            self.ask_for_changes(cx);
        }
    }

    /// A part of what this server lacks.
    pub(crate) fn on_changes<S: Objects, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        ask: u64,
        changes: Changes,
        values: &Bytes,
    ) {
        if !self.catch_up.is_latest(ask) || !self.lacks_objects(cx.me()) {
            return; // A late answer.
        }
        let Changes { next, committed, evicted, version_floor, objects, results } = changes;
        self.catch_up.goal = self.catch_up.goal.max(committed);
        if !take_objects(cx, &objects, values) {
            return cx.shared.counters.no_space += 1; // The same part is asked for again.
        }
        if let (Some(Since::Objects { .. }), Since::Writes { .. }) = (&self.catch_up.since, &next) {
            self.sessions = Sessions::default();
        }
        let is_last = results.is_empty() && objects.is_empty();
        self.sessions.take(cx.now, results, evicted, cx.config.requests_max);
        self.version_floor = self.version_floor.max(version_floor);
        let is_whole = self.catch_up.is_complete(&next, committed);
        if is_whole {
            self.now_exact(cx, committed);
        } else if self.catch_up.advance(next) || !is_last {
            self.ask_for_changes(cx);
        }
    }

    /// This server holds the star as it was at `seq`.
    fn now_exact<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, seq: Seq) {
        self.cut_after(cx, self.committed);
        self.committed = seq;
        self.log = Log::after(seq);
        self.changes = ChangeLog::after(seq);
        if self.catch_up.finish(seq) {
            self.send_position(cx);
        }
    }

    /// Forgets all objects of the star, to begin with nothing.
    pub(crate) fn forget_objects<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.cut_after(cx, self.committed);
        first_keys(cx.store, self.star, usize::MAX).iter().for_each(|key| cx.store.remove(key, false));
        self.committed = Seq(0);
        self.log = Log::default();
        self.sessions = Sessions::default();
        self.changes = ChangeLog::default();
        self.catch_up.reset();
    }
}

/// Applies objects as they are at another server; false if there is no room for one.
fn take_objects<S: Objects, E: Effects<Message>>(
    cx: &mut Context<'_, S, E>,
    objects: &[Changed],
    values: &Bytes,
) -> bool {
    let mut values = values.clone();
    for Changed { key, object } in objects {
        let Some(object) = object else {
            if !cx.config.has_bug(Bug::ResurrectedByCatchUp) {
                cx.store.remove(key, false);
            }
            continue;
        };
        if !store_object(
            cx.store,
            key,
            (object.version, Modified::NONE),
            object.encoding,
            object.value_bytes,
            &mut values,
        ) {
            return false;
        }
    }
    true
}
