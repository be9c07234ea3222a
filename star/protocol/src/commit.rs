//! A member that has a write's stamp and value marks its key dirty, and acks. The leader commits what all have acked, and each member
//! then applies it.

use star_core::{
    error::ErrorCode, ids::Seq, message::ResponseBody, replication::requests::charged_bytes, store::prelude::*,
};

use super::{
    catch_up::{Retention, changes_retained},
    config::{Bug, NodeConfig},
    context::{Context, Io},
    invariants::Invariant,
    journal::JournalBug,
    message::{Operation, Outcome, Stamp},
    min_copies,
    record::Records,
    replica::{Buffered, Replica},
};

/// The store prefetches for so many writes together.
const PREFETCHED: usize = 16;

impl Replica {
    /// Appends a stamp to the order, and ties it to its write.
    #[inline]
    pub(crate) fn add_stamp(&mut self, stamp: Stamp) {
        let seq = self.order.push(stamp);
        self.buffer.add_stamp(stamp.write, seq);
    }

    /// Moves `ready` and `committed` as far as they go.
    #[inline]
    pub(crate) fn advance(&mut self, cx: &mut Context<'_, impl Io>) {
        self.advance_ready(cx, None);
        self.advance_committed(cx);
    }

    /// Moves `ready` over the stamps whose writes are here. `received` are records that have just brought some of those.
    #[inline]
    pub(crate) fn advance_ready(&mut self, cx: &mut Context<'_, impl Io>, received: Option<Records<'_>>) {
        let before = self.order.ready();
        if !self.installed || before == self.order.last() {
            return;
        }
        self.make_all_ready(cx);
        if self.order.ready() != before {
            self.journal_ready(cx, before, received);
            self.schedule_ack(cx);
        }
    }

    fn make_all_ready(&mut self, cx: &mut Context<'_, impl Io>) {
        let mut prefetched = self.order.ready();
        while let Some(stamp) = self.order.next_unready() {
            if prefetched <= self.order.ready() && self.order.ready().next() < self.order.last() {
                prefetched = self.prefetch_next(cx);
            }
            if self.awaits_key(cx, &stamp) || !self.make_ready(cx, &stamp) {
                break;
            }
        }
    }

    /// Has the store prefetch the keys of the next writes that get ready. Returns the last of their seqs.
    #[inline(never)]
    fn prefetch_next(&self, cx: &Context<'_, impl Io>) -> Seq {
        let mut keys = [None; PREFETCHED];
        for (key, seq) in keys.iter_mut().zip(self.order.ready().0 + 1..) {
            let Some(write) = self.order.get(Seq(seq)).and_then(|stamp| self.buffer.get(&stamp.write)) else { break };
            *key = Some(&write.head.key);
        }
        cx.store.expect(keys.iter().map_while(|key| *key));
        Seq(self.order.ready().0 + PREFETCHED as u64)
    }

    /// Whether what the stamp needs is here. What changes nothing and is not remembered needs nothing.
    pub(crate) fn is_held(&self, stamp: &Stamp) -> bool {
        !stamp.is_remembered() || self.buffer.get(&stamp.write).is_some_and(Buffered::is_complete)
    }

    /// Marks the key of the stamp after `ready`, records its result, and advances `ready`. Returns false if the write is missing, or
    /// if the store cannot mark its key now.
    #[inline]
    pub(crate) fn make_ready(&mut self, cx: &mut Context<'_, impl Io>, stamp: &Stamp) -> bool {
        if stamp.is_remembered() {
            let Some(write) = self.buffer.get_mut(&stamp.write).filter(|write| write.is_complete()) else {
                return false;
            };
            let (head, seq) = (&write.head, self.order.ready().next());
            if let Some(version) = stamp.effect() {
                if !cx.config.has_bug(Bug::AckBeforeDirty) || self.view.leader == cx.me() {
                    let Ok(hint) = cx.store.mark_dirty(&head.key, write.hint) else {
                        cx.shared.counters.no_space += 1;
                        self.record_stall(cx.now);
                        return false;
                    };
                    write.hint = hint;
                    self.dirty.record(seq, &head.key, head.operation, version);
                    self.guard_changes.record(seq, head);
                }
                if head.operation == Operation::Delete {
                    self.version_floor = self.version_floor.max(version);
                }
                self.version_floor = self.version_floor.max(head.condition.version_floor());
            }
            self.sessions.insert(cx.now, seq, head, stamp.outcome, cx.config.sessions_max);
        }
        self.order.advance_ready();
        true
    }

    /// Finds the dirty keys again from the log, after its end was taken back.
    pub(crate) fn find_dirty(&mut self) {
        self.dirty.clear();
        for (seq, stamp) in self.order.iter_ready() {
            if let (Some(version), Some(write)) = (stamp.effect(), self.buffer.get(&stamp.write)) {
                self.dirty.record(seq, &write.head.key, write.head.operation, version);
            }
        }
    }

    /// At the leader: commits what every member has acked, up to the shard's first [barrier](super::commit_order).
    #[inline]
    pub(crate) fn advance_committed(&mut self, cx: &mut Context<'_, impl Io>) {
        let seq = self.committable(cx.config);
        if seq > self.order.committed() {
            self.commit_to(cx, cx.shared.barriers.limit(self.star).map_or(seq, |limit| limit.min(seq)));
        }
    }

    /// Returns the seq that every member has acked in this epoch, at the leader, and 0 elsewhere.
    #[inline]
    pub(crate) fn committable(&self, config: &NodeConfig) -> Seq {
        if !self.installed || !self.view.is_leader() {
            return Seq(0);
        }
        let own =
            if config.has_bug(JournalBug::OwnAckBeforeSync) { self.order.ready() } else { self.ackable_seq(config) };
        if config.has_bug(Bug::MajorityCommits) {
            let mut acks: Vec<Seq> = self.followers.acks().map(|(_, acked)| acked).chain([own]).collect();
            acks.sort_unstable();
            return acks[acks.len() / 2];
        }
        self.followers.acked_by_all(own)
    }

    /// Applies the writes up to `seq`, which this server holds and every member has, in order.
    pub(crate) fn commit_to(&mut self, cx: &mut Context<'_, impl Io>, seq: Seq) {
        let seq = seq.min(self.order.ready());
        if seq <= self.order.committed() || !self.verify_order(cx.shared) {
            return;
        }
        let stamps = self.order.iter_after(self.order.committed()).take_while(|(own, _)| *own <= seq);
        let writes = stamps.filter_map(|(_, stamp)| self.buffer.get(&stamp.write));
        cx.store.prefetch_commits(writes.map(|write| (write.hint, write.place)));
        let retention = changes_retained(cx.config, &self.view);
        while self.order.committed() < seq && cx.shared.violation.is_none() {
            self.record_if_complete(cx);
            let Some(stamp) = self.order.commit_next(seq) else { break };
            self.apply(cx, &stamp, retention);
        }
        cx.store.free_replaced();
        if cx.shared.violation.is_none() {
            self.release_waiters(cx);
        }
    }

    /// Applies the write that was just committed, and answers its client if this server is its origin.
    #[inline]
    fn apply(&mut self, cx: &mut Context<'_, impl Io>, stamp: &Stamp, retention: Retention) {
        let seq = self.order.committed();
        cx.shared.counters.committed += 1;
        if stamp.write.origin != cx.me() {
            self.followers.add_waiter(Some(stamp.write.origin));
        }
        self.buffer.forget_missing(&stamp.write);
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
        cx.shared.progress.committed_bytes += charged_bytes(value_bytes);
        if let Some(version) = stamp.effect() {
            if head.operation == Operation::Delete || !cx.config.is_small(head) {
                // The client's next write may need the space that this one frees.
                self.followers.add_waiter(None);
            }
            let after = (head.operation != Operation::Delete).then_some(version);
            cx.store.note_applying(self.star, seq, key, after);
            let written = (version, head.modified);
            self.dirty.apply(cx.store, seq, (key, write.hint), write.place, written);
            self.copy.recent.push(seq, key, retention);
        } else if let Some(place) = write.place {
            cx.store.discard(place);
        }
        if stamp.is_remembered() {
            self.sessions.settle(seq, head, stamp.outcome, cx.config.sessions_max);
        }
        if write.is_own {
            cx.shared.own.remove(head);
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
            Outcome::Forgotten => self.sessions.refusal(self.star, cx.config.stars, self.order.committed()),
            Outcome::Incomplete => {
                let text = "the object was not written: chunks of its upload are missing, or have other sizes. The servers delete the \
                            chunks of an upload whose hold is not renewed, for example while its process is suspended. Upload it again";
                ResponseBody::error(ErrorCode::Incomplete, text)
            }
        }
    }
}
