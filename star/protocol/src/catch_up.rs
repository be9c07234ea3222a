//! Catch-up (state transfer): how a server gets the objects of a star (shard) before and while it becomes a member.
//!
//! A learner pulls one part at a time from a serving member. It *scans* all keys in order, and between those parts it *follows* the keys
//! that have changed. After the scan it fetches the request results and the remaining changes. An answer that leaves nothing newer makes
//! the learner *exact*: it holds the star as it was at one seq. The planner then makes it a joining member, and it fetches the last
//! changes from the leader, which cannot commit without it.
//!
//! A server that still has its state needs no scan, unless the sources have dropped the changes since then.
//!
//! This file has the transitions between those states. `DESIGN/catch_up.md` explains why the copy is consistent, and why it ends.

mod apply;
mod cold_keys;
mod kept;
mod large_parts;
mod pace;
mod recent_changes;
mod requests;
mod source;
pub(crate) mod stall;
mod times;
mod write_limit;

use star_core::{
    ids::{Seq, ServerId},
    key::Key,
    protocol::Effects,
    replication::{catch_up::Since, log::Log},
    store::Store,
    time::Time,
};

pub(crate) use self::{
    large_parts::LargePartQueue,
    pace::CopyPace,
    recent_changes::{RecentChanges, Retention},
    requests::Transfer,
    source::Question,
    write_limit::WriteLimits,
};
use super::{
    config::{Bug, NodeConfig},
    context::Context,
    disk_space::Skipped,
    message::Message,
    replica::Replica,
    sessions::Sessions,
};

/// The bytes that stand for a value of which no server has a copy: its length and its digest.
const PLACEHOLDER_BYTES: usize = 12;

impl Replica {
    /// Whether this server has come as far as it must for the next step towards serving.
    pub(crate) fn may_advance(&self, config: &NodeConfig) -> bool {
        let me = config.me;
        if self.view.learners.contains(&me) {
            return self.copy.catch_up.is_exact() && self.has_synced(config, Seq(0));
        }
        if self.view.leaving.contains(&me) {
            return self.leaving.is_ready();
        }
        // What an earlier run had begun to copy may be newer than the order that this server took over.
        let is_of_one_seq = !config.is_durable || self.committed >= self.copy.catch_up.goal;
        let holds_base = self.installed && self.ready >= self.base && self.has_synced(config, self.base);
        self.view.joining.contains(&me) && holds_base && is_of_one_seq
    }

    fn lacks_objects(&self, me: ServerId) -> bool {
        self.view.learners.contains(&me) || (self.view.joining.contains(&me) && self.copy.catch_up.is_behind)
    }

    /// A new view: answers to questions of the one before are not taken any more.
    pub(crate) fn restart_catch_up(&mut self, me: ServerId, now: Time) {
        let serves = self.serves(me);
        self.copy.catch_up.restart(serves);
        self.copy.transfer.on_view(self.view.learners.contains(&me));
        self.copy.write_limits.on_view(&self.view, now);
        self.copy.questions.clear();
        self.copy.offers_nothing &= !serves;
        self.end_wait_for_space();
    }

    /// A joining member is behind `committed`, up to which the leader knows the order to be committed. What it had begun
    /// of that order comes another way now, object by object, so it must not stand beside it. Nothing is lost with it:
    /// a joining member is nobody's copy.
    pub(crate) fn fall_behind<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, committed: Seq) {
        if !self.copy.catch_up.is_behind {
            self.copy.catch_up.is_behind = true;
            self.leave_order(cx, committed);
            // A client's results are listed at its latest one, which is earlier in the leader's list than in that of a
            // member that is ahead of it: how far this server has come in the one says nothing of the other.
            if let Some(Since::Writes { after, .. }) = &mut self.copy.catch_up.since {
                *after = self.committed.min(*after);
            }
            self.ask_for_changes(cx);
        }
    }

    /// Moves the position back to `committed`, before writes of the log are applied. Those may overwrite later objects that a part has
    /// brought, and a catch-up that continued behind that part would never fetch them again.
    pub(crate) fn rewind_catch_up(&mut self) {
        if let Some(Since::Writes { after, objects_after }) = &mut self.copy.catch_up.since {
            *after = self.committed.min(*after);
            *objects_after = self.committed.min(*objects_after);
        }
    }

    /// Takes back what it had begun of the order, which others know to be committed up to `seq`.
    pub(crate) fn leave_order<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, seq: Seq) {
        self.journal_behind(cx, seq);
        self.drop_order(cx, seq);
        self.ready = self.committed;
        self.log = Log::after(self.committed);
    }

    /// This server holds the star as it was at `seq`.
    pub(crate) fn now_exact<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, seq: Seq) {
        self.journal_exact(cx, seq);
        self.drop_order(cx, seq);
        self.reset_log(seq);
        self.mark_complete();
        // Nobody knows which epochs that goes through.
        self.disk.journaled.taken_over = self.disk.journaled.taken_over.max(self.view.founded);
        if cx.config.is_durable {
            self.schedule_ack_to_all(cx);
            // A member that started again with writes under way may have been asked for a list meanwhile.
            self.release_waiters(cx);
        }
        if self.copy.catch_up.finish(seq) {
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
        cx.shared.counters.objects_dropped += cx.store.drop_cold_keys(self.star);
        let keys = cx.store.keys(self.star);
        keys.iter().for_each(|key| cx.store.remove(key, false));
        cx.shared.counters.objects_dropped += keys.len() as u64;
    }

    /// Forgets which point of the order the objects are of.
    pub(crate) fn forget_order<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.journal_forgotten(cx);
        self.drop_order(cx, Seq(0));
        self.reset_log(Seq(0));
        self.sessions = Sessions::default();
        self.copy.recent = RecentChanges::default();
        self.copy.catch_up.reset();
        self.copy.transfer = Transfer::default();
        self.disk.skipped = Skipped::Nothing;
    }
}
