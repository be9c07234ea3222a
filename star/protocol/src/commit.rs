//! A member that has a write's stamp and value marks its key dirty, and acks. The leader commits what all have acked, and each member
//! then applies it.

use star_core::{
    error::ErrorCode,
    ids::Seq,
    message::ResponseBody,
    replication::{dirty_keys, requests::charged_bytes},
    store::prelude::*,
};

use super::{
    catch_up::changes_retained,
    config::Bug,
    context::{Context, Io},
    invariants::Invariant,
    journal::JournalBug,
    message::{Operation, Outcome, Stamp},
    min_copies,
    replica::Replica,
};

/// The store prefetches for so many writes together.
const AHEAD: u32 = 16;

impl Replica {
    /// Adds the next stamp to the log and ties it to its write.
    #[inline]
    pub(crate) fn add_stamp(&mut self, stamp: Stamp) {
        self.log.push(stamp);
        let seq = self.log.last();
        // A late copy of a write can be stamped once more, as a repeat. Its place stays the first: the other one may be
        // taken back, and the write with it.
        match self.buffer.get_mut(&stamp.write) {
            Some(write) => {
                write.seq.get_or_insert(seq);
            }
            None => {
                self.missing.entry(stamp.write).or_insert(seq);
            }
        }
    }

    /// Moves `ready` and `committed` as far as they go.
    pub(crate) fn advance(&mut self, cx: &mut Context<'_, impl Io>) {
        self.advance_ready(cx);
        self.advance_committed(cx);
    }

    /// Moves `ready` over stamps whose writes are here, marking their keys dirty.
    pub(crate) fn advance_ready(&mut self, cx: &mut Context<'_, impl Io>) {
        if !self.installed {
            return;
        }
        let (before, mut expected) = (self.ready, self.ready);
        while let Some(stamp) = self.log.get(self.ready.next()).copied().filter(|stamp| self.is_held(stamp)) {
            if expected <= self.ready && self.ready.next() < self.log.last() {
                expected = self.expect_ready(cx);
            }
            if self.awaits_key(cx) || !self.make_ready(cx, self.ready.next(), &stamp) {
                break;
            }
            self.ready = self.ready.next();
            self.journal_ready(cx, &stamp);
        }
        if self.ready != before {
            self.schedule_ack(cx);
        }
    }

    /// Has the store prefetch for the next writes that get ready, and says up to which. They may have come many turns before their stamps.
    fn expect_ready(&self, cx: &Context<'_, impl Io>) -> Seq {
        let mut keys = [None; AHEAD as usize];
        for (key, (_, stamp)) in keys.iter_mut().zip(self.log.iter_after(self.ready)) {
            let Some(write) = self.buffer.get(&stamp.write) else { break };
            *key = Some(&write.head.key);
            cx.store.expect_soon(&write.head.key);
            if let Some(place) = write.place.filter(|_| cx.config.is_durable) {
                cx.store.expect_placed(place);
            }
        }
        cx.store.expect(keys.iter().map_while(|key| *key));
        Seq(self.ready.0 + u64::from(AHEAD))
    }

    /// Whether what the stamp needs is here. What changes nothing and is not remembered needs nothing.
    pub(crate) fn is_held(&self, stamp: &Stamp) -> bool {
        stamp.repeat
            || stamp.outcome.is_refusal()
            || self.buffer.get(&stamp.write).is_some_and(super::replica::Buffered::is_complete)
    }

    /// Marks and remembers a write at its place; false if the store cannot mark its key now.
    pub(crate) fn make_ready(&mut self, cx: &mut Context<'_, impl Io>, seq: Seq, stamp: &Stamp) -> bool {
        if !stamp.is_remembered() {
            return true;
        }
        let write = self.buffer.get_mut(&stamp.write).expect("a write that is held");
        let head = &write.head;
        if let Some(version) = stamp.effect() {
            if !cx.config.has_bug(Bug::AckBeforeDirty) || self.view.leader == cx.me() {
                let Ok(hint) = cx.store.mark_dirty(&head.key, write.hint) else {
                    cx.shared.counters.no_space += 1;
                    self.record_stall(cx.now);
                    return false;
                };
                write.hint = hint;
                dirty_keys::record(&mut self.dirty, seq, &head.key, head.operation, version);
                self.guard_changes.record(seq, head);
            }
            if head.operation == Operation::Delete {
                self.version_floor = self.version_floor.max(version);
            }
            self.version_floor = self.version_floor.max(head.condition.version_floor());
        }
        self.sessions.insert(cx.now, seq, head, stamp.outcome, cx.config.sessions_max);
        true
    }

    /// Finds the dirty keys again from the log, after its end was taken back.
    pub(crate) fn find_dirty(&mut self) {
        self.dirty.clear();
        for (seq, stamp) in self.log.iter_after(self.committed).take_while(|(seq, _)| *seq <= self.ready) {
            if let (Some(version), Some(write)) = (stamp.effect(), self.buffer.get(&stamp.write)) {
                dirty_keys::record(&mut self.dirty, seq, &write.head.key, write.head.operation, version);
            }
        }
    }

    /// At the leader: commits what every member has acked.
    #[inline]
    fn advance_committed(&mut self, cx: &mut Context<'_, impl Io>) {
        if !self.installed || !self.leads(cx.me()) {
            return;
        }
        let own =
            if cx.config.has_bug(JournalBug::OwnAckBeforeSync) { self.ready } else { self.ackable_seq(cx.config) };
        let mut seq = self.followers.acked_by_all(own);
        if cx.config.has_bug(Bug::MajorityCommits) {
            let mut acks: Vec<Seq> = self.followers.acks().map(|(_, acked)| acked).chain([own]).collect();
            acks.sort_unstable();
            seq = acks[acks.len() / 2];
        }
        if seq > self.committed {
            self.commit_to(cx, seq);
        }
    }

    /// Applies the writes up to `seq`, which this server holds and every member has, in order.
    pub(crate) fn commit_to(&mut self, cx: &mut Context<'_, impl Io>, seq: Seq) {
        let seq = seq.min(self.ready);
        if seq <= self.committed || !self.verify_order(cx.shared) {
            return;
        }
        let mut expected = 0_u32;
        while self.committed < seq {
            // The objects that these writes replace were looked at long ago.
            if expected == 0 && seq.0 - self.committed.0 > 1 {
                expected = AHEAD;
                let write_at = |seq| self.buffer.get(&self.log.get(Seq(seq))?.write);
                let writes = (self.committed.0 + 1..=seq.0).take(AHEAD as usize).filter_map(write_at);
                cx.store.expect_changes(writes.map(|write| (write.hint, write.place)));
            }
            expected = expected.saturating_sub(1);
            self.record_if_complete(cx);
            let Some(stamp) = self.log.pop() else { break };
            self.committed = self.committed.next();
            self.apply(cx, self.committed, &stamp);
            if cx.shared.violation.is_some() {
                return;
            }
        }
        self.release_waiters(cx);
    }

    /// Applies one committed write and answers its client if this server is its origin.
    fn apply(&mut self, cx: &mut Context<'_, impl Io>, seq: Seq, stamp: &Stamp) {
        cx.shared.counters.committed += 1;
        if stamp.write.origin != cx.me() {
            self.followers.add_waiter(Some(stamp.write.origin));
        }
        if !self.missing.is_empty() {
            self.missing.remove(&stamp.write);
        }
        if stamp.effect().is_some() {
            self.record_version_floor(cx);
        }
        let Some(write) = self.buffer.get(&stamp.write) else {
            if stamp.is_remembered() {
                debug_assert!(!cx.shared.is_replaying, "what is ready is held");
                self.record_violation(cx.shared, Invariant::CommittedWriteHeld);
            }
            return;
        };
        let (head, asker) = (&write.head, write.asker);
        let (key, value_bytes) = (&head.key, head.value_bytes);
        if let Some(version) = stamp.effect() {
            if head.operation == Operation::Delete || !cx.config.is_small(head) {
                // The client's next write may need the space that this one frees.
                self.followers.add_waiter(None);
            }
            let after = (head.operation != Operation::Delete).then_some(version);
            cx.store.note_applying(self.star, seq, key, after);
            let written = (version, head.modified);
            dirty_keys::apply(cx.store, &mut self.dirty, seq, (key, write.hint), write.place, written);
            self.copy.recent.push(seq, key, changes_retained(cx.config, &self.view));
        } else if let Some(place) = write.place {
            cx.store.discard(place);
        }
        if stamp.is_remembered() {
            self.sessions.settle(seq, head, stamp.outcome, cx.config.sessions_max);
        }
        if write.is_own {
            cx.shared.own_bytes -= charged_bytes(value_bytes);
            cx.shared.own_values -= u64::from(head.operation != Operation::Delete);
            cx.shared.own_writes -= 1;
        }
        self.buffer.forget(&stamp.write);
        self.note_settled(cx, value_bytes, stamp);
        if let Some(asker) = asker {
            // An earlier view has ordered the write, and its other holders may not have stored it.
            if self.copy_shortage.exists() && seq <= self.base && !cx.config.has_bug(Bug::AcknowledgedBelowMinimum) {
                let refusal = min_copies::refusal(cx.shared.cluster.as_deref(), &self.view, true);
                return cx.answer(asker, &refusal, &[]);
            }
            let response = self.result(cx, stamp, value_bytes);
            if stamp.outcome == Outcome::NoSpace {
                cx.shared.overload.record_leader_refusal(&response, charged_bytes(value_bytes));
            }
            cx.answer(asker, &response, &[]);
        }
    }

    /// Returns the response to the write that was just committed.
    #[inline]
    fn result(&self, cx: &Context<'_, impl Io>, stamp: &Stamp, value_bytes: u32) -> ResponseBody {
        match stamp.outcome {
            Outcome::Written(version) => ResponseBody::Written { version },
            Outcome::Conflict(version) => ResponseBody::Conflict { version },
            Outcome::NotFound => ResponseBody::NotFound,
            Outcome::NoSpace => self.no_space_error(cx, stamp.write, value_bytes),
            Outcome::Forgotten => self.sessions.refusal(self.star, cx.config.stars, self.committed),
            Outcome::Incomplete => {
                let text = "the object was not written: chunks of its upload are missing, or have other sizes. The servers delete the \
                            chunks of an upload whose hold is not renewed, for example while its process is suspended. Upload it again";
                ResponseBody::error(ErrorCode::Incomplete, text)
            }
        }
    }
}
