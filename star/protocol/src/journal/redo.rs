//! Redo: applies each write-ahead log record to a replica during recovery, and leaves the replica ready to rejoin when the replay ends.

use star_core::{
    ids::{Epoch, Seq},
    store::{ValueRef, prelude::*},
};

use super::{Change, CopiedValues, JournalBug, JournalProgress};
use crate::{
    context::{Context, Io},
    message::{Operation, Stamp, WriteHead},
    replica::{Buffered, Replica},
    sessions::Sessions,
};

impl Replica {
    /// Applies a change that an earlier incarnation has recorded.
    pub(super) fn redo(&mut self, cx: &mut Context<'_, impl Io>, change: Change<'_>, value: &[u8]) {
        match change {
            Change::Epoch { epoch, founded, resumed } => {
                if self.view.epoch == epoch {
                    self.disk.journaled.taken_over = epoch;
                    self.disk.tally.order = epoch;
                }
                self.view.set_epochs(epoch, founded, resumed.map(|resumed| resumed.0));
            }
            Change::Anew => self.begin_anew(cx),
            Change::CutAfter(keep) => self.discard_after(cx, keep),
            Change::Ready(stamp, head) => self.redo_ready(cx, stamp, head.map(Into::into), value, None),
            Change::ReadyByReference(stamp, head, reference) => {
                self.redo_ready(cx, stamp, Some(head.into()), &[], Some(&reference));
            }
            Change::Committed(seq) => self.commit_to(cx, seq),
            Change::FellBehind(seq) => self.leave_order(cx, seq),
            Change::OrderForgotten => self.forget_order(cx),
            Change::Copied(part) => self.redo(cx, Change::CopiedByReference(part, CopiedValues::new()), value),
            Change::CopiedByReference(part, referenced) => {
                if !part.into_part(value, &referenced).is_some_and(|part| self.apply_part(cx, part, &referenced)) {
                    cx.shared.counters.no_space += 1;
                }
            }
            Change::KeptUpTo(seq) => self.disk.kept_up_to = seq,
            Change::Exact(seq) => self.now_exact(cx, seq),
            Change::Snapshot(_) | Change::Detached | Change::Superseded { .. } => {}
            Change::State(state) => self.redo_state(cx, *state),
        }
    }

    /// Cuts a replayed log after `keep`, and drops the values and dirty marks of the writes that follow.
    pub(crate) fn discard_after(&mut self, cx: &mut Context<'_, impl Io>, keep: Seq) {
        let dirty: Vec<_> = self.dirty.keys().cloned().collect();
        self.cut_log_after(cx, keep);
        self.buffer.ids_where(|write| write.seq.is_none()).into_iter().for_each(|id| self.drop_write(cx, id));
        dirty.iter().filter(|key| !self.dirty.contains_key(key)).for_each(|key| cx.store.mark_clean(key));
    }

    /// Makes a recorded write ready again. A `reference` stands for its value.
    pub(crate) fn redo_ready(
        &mut self,
        cx: &mut Context<'_, impl Io>,
        stamp: Stamp,
        head: Option<WriteHead>,
        value: &[u8],
        reference: Option<&ValueRef>,
    ) {
        if let Some(head) = head {
            let encoding = if let Operation::Set(encoding) = head.operation { Some(encoding) } else { None };
            let place = encoding.and_then(|encoding| {
                let place = match reference {
                    Some(reference) => cx.store.place_reference(&head.key, encoding, reference),
                    None => cx.store.place_value(&head.key, encoding, value),
                };
                cx.shared.counters.no_space += u64::from(place.is_err());
                place.ok()
            });
            // It counts as another server's, because its client's connection ended with the incarnation that accepted it.
            self.buffer.insert(Buffered::new(head, place, self.view.epoch, cx.now));
        }
        self.disk.journaled.taken_over = self.view.epoch;
        self.disk.tally.order = self.view.epoch;
        self.add_stamp(stamp);
        self.make_ready(cx, &stamp);
    }

    /// Ends the replay. The replica then waits for a view that is newer than any of an earlier incarnation.
    pub(super) fn finish_replay(&mut self, cx: &mut Context<'_, impl Io>) {
        if cx.config.has_bug(JournalBug::ReadyNotInJournal) {
            self.redo(cx, Change::CutAfter(self.order.committed()), &[]);
        }
        if cx.config.has_bug(JournalBug::ReadyTakenForCommitted) {
            self.commit_to(cx, self.order.ready());
        }
        if cx.config.has_bug(JournalBug::ResultsNotInJournal) {
            self.sessions = Sessions::default();
        }
        if cx.config.has_bug(JournalBug::FloorNotInJournal) {
            self.version_floor = star_core::ids::Version(0);
        }
        if cx.config.has_bug(JournalBug::OwnWritesStayOwn) {
            let me = cx.me();
            self.buffer.values_mut().filter(|write| write.head.id.origin == me).for_each(|write| write.is_own = true);
        }
        if cx.config.has_bug(JournalBug::GoalNotInJournal) {
            self.copy.learner.forget_position();
        }
        self.copy.learner.end_replay();
        self.view.forget_members();
        if cx.config.has_bug(JournalBug::SameEpochAgain) {
            self.view.set_epochs(Epoch(self.view.epoch.0.saturating_sub(1)), self.view.founded, self.view.resumed);
        }
        let taken_over = self.disk.journaled.taken_over;
        self.disk.journaled =
            JournalProgress { committed: self.order.committed(), taken_over, ..JournalProgress::default() };
        self.buffer.clear_missing();
        cx.store.set_serving(self.star, false);
    }
}
