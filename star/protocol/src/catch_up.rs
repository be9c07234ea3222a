//! Catch-up (state transfer): how a server gets the objects of a star (shard) before and while it becomes a member.
//!
//! A learner pulls one part at a time from a serving member. It *scans* all keys in order, and between those parts it *follows* the keys
//! that have changed. After the scan it fetches the request results and the remaining changes. An answer that leaves nothing newer makes
//! the learner *exact*: it holds the star as it was at one seq. The planner then makes it a joining member, and it fetches the last
//! changes from the leader, which cannot commit without it.
//!
//! A server that still has its state needs no scan, unless the sources have dropped the changes since then.
//!
//! [`Learner`], [`Source`] and [`WriteLimits`] decide. This file passes facts to them, and carries out their decisions.
//! `DESIGN/catch_up.md` explains why the copy is consistent, and why it ends.

mod apply;
mod bug;
mod kept;
mod large_parts;
mod learner;
mod pace;
mod recent_changes;
mod source;
pub(crate) mod stall;
mod write_limit;

use star_core::{
    ids::{Seq, ServerId},
    planted::is_planted,
    replication::catch_up::Since,
    store::{first_keys, prelude::*},
};

pub use self::bug::CatchUpBug;
pub(crate) use self::{
    apply::publish_damaged,
    large_parts::LargePartQueue,
    learner::{Decision, Learner, Part, Reply, is_retry_due, learns_without_space},
    pace::CopyPace,
    recent_changes::{RecentChanges, Retention},
    source::{Request, Source},
    write_limit::{WriteLimits, changes_retained},
};
use self::{
    learner::{Advance, Step},
    source::{Answer, Contents},
};
use super::{
    config::{Bug, NodeConfig},
    context::{Context, Facts, Io},
    journal::CopiedValues,
    message::{Body, Changes, Remembered},
    replica::{Buffered, Replica},
    sessions::Sessions,
};

impl Replica {
    /// Whether this server has come as far as it must for the next step towards serving.
    pub(crate) fn may_advance(&self, config: &NodeConfig) -> bool {
        let me = config.me;
        if self.view.learners.contains(&me) {
            return self.copy.learner.is_exact() && !self.scrub.is_outvoted && self.has_synced(config, Seq(0));
        }
        if self.view.leaving.contains(&me) {
            return self.leaving.is_ready();
        }
        // What an earlier run had begun to copy may be newer than the order that this server took over.
        let is_of_one_seq = !config.is_durable || self.order.committed() >= self.copy.learner.goal();
        let holds_base = self.installed && self.order.ready() >= self.base && self.has_synced(config, self.base);
        self.view.joining.contains(&me) && holds_base && is_of_one_seq
    }

    /// A new view: replies to requests of the one before are not taken any more.
    pub(crate) fn restart_catch_up(&mut self, cx: &Context<'_, impl Io>) {
        self.copy.learner.on_view(&cx.facts(self.star, &self.view, self.order.committed()));
        self.copy.write_limits.on_view(&self.view, cx.now);
        self.copy.source = Source::default();
    }

    /// Sends the next request, unless a reply is still to be expected.
    pub(crate) fn tend_catch_up(&mut self, cx: &mut Context<'_, impl Io>) {
        self.run_learner(cx, Learner::resume);
        let learner = &mut self.copy.learner;
        if !self.moved.delays_catch_up(cx.config)
            && learner.wants_request(&cx.facts(self.star, &self.view, self.order.committed()))
            && learner.is_request_due(cx.now, cx.config, self.star, &mut cx.shared.large_parts)
        {
            self.run_learner(cx, Learner::request_next);
        }
    }

    /// Lets the learner decide, and carries out its decision.
    pub(crate) fn run_learner<I: Io>(
        &mut self,
        cx: &mut Context<'_, I>,
        decide: impl FnOnce(&mut Learner, &Facts<'_, I::Store>) -> Option<Decision>,
    ) {
        let facts = cx.facts(self.star, &self.view, self.order.committed());
        let Some(decision) = decide(&mut self.copy.learner, &facts) else { return };
        match self.protect_second_copy(cx, decision) {
            Decision::Send(to, request) => self.send(cx, to, request),
            Decision::Poll => self.tend_catch_up(cx),
            Decision::Retry(reply) => self.on_changes(cx, *reply),
            Decision::Restart => {
                self.forget_order(cx);
                self.run_learner(cx, Learner::request_at_position);
            }
            Decision::RemoveSurplus(keys) => {
                self.record_copy_start(cx);
                keys.iter().for_each(|key| cx.store.remove(key, false));
                self.run_learner(cx, Learner::request_at_position);
            }
            Decision::ApplyRemovals(part, skipped_bytes) => {
                let next = part.changes.next.clone();
                self.apply_part(cx, *part, &CopiedValues::new());
                cx.shared.copy_pace.took(cx.now, skipped_bytes, cx.config.copy_bytes_per_second);
                if !self.copy.learner.continue_pass(next) {
                    self.forget_order(cx);
                    self.copy.learner.end_pass();
                }
            }
            Decision::Apply(part, step) => {
                if part.is_none_or(|part| self.apply_staged(cx) && self.apply_part(cx, *part, &CopiedValues::new())) {
                    self.take_step(cx, &step);
                } else {
                    cx.shared.counters.no_space += 1;
                    self.copy.learner.on_store_full(&step);
                }
            }
        }
    }

    /// Adapts a decision that changes the copy. While the shard lacks copies, this one may be the second of every acknowledged write. So
    /// the writes that `leave_view` has kept are discarded only in the turn that stores their keys from the source.
    fn protect_second_copy(&mut self, cx: &mut Context<'_, impl Io>, mut decision: Decision) -> Decision {
        let is_needed = self.needs_second_copy(cx.config);
        if let Decision::Send(_, Body::CatchUp { last_kept, .. }) = &mut decision {
            *last_kept = self.last_kept();
        }
        match decision {
            Decision::Send(..) | Decision::Poll => return decision,
            Decision::Retry(_) if is_needed => return decision,
            _ => {}
        }
        if is_needed && self.is_mixed() {
            self.keep_up_to(cx, self.disk.kept_up_to.max(self.order.ready()));
        } else if is_needed && self.order.ready() >= self.copy.learner.goal() {
            self.keep_up_to(cx, self.order.ready());
        }
        if self.order.ready() == self.order.committed() || self.view.is_member(cx.me()) {
            return decision;
        }
        if self.disk.kept_up_to < self.order.ready() {
            self.leave(cx);
            return decision;
        }
        match decision {
            Decision::Apply(Some(part), step) if step.follows_up_to(self.order.ready()) == Some(false) => {
                self.copy.learner.stage(*part);
                Decision::Apply(None, step)
            }
            Decision::Apply(Some(ref part), ref step)
                if step.follows_up_to(self.order.ready()) == Some(true)
                    && Part::can_store_all(self.copy.learner.staged().iter().chain([&**part]), cx.store) =>
            {
                self.leave(cx);
                decision
            }
            // Nothing replaces the writes in this turn. `forget_order` stores them as objects, which a scan then compares.
            _ => Decision::Restart,
        }
    }

    /// Returns whether a journal outside the view may have the only other copy of acknowledged writes.
    pub(crate) fn needs_second_copy(&self, config: &NodeConfig) -> bool {
        config.is_durable && self.copy_shortage.exists() && !config.has_bug(Bug::CatchUpDropsSecondCopy)
    }

    /// Applies the parts that have waited for the next one. Returns false if they do not fit, and must be fetched again.
    fn apply_staged(&mut self, cx: &mut Context<'_, impl Io>) -> bool {
        let fits =
            self.copy.learner.take_staged().into_iter().all(|part| self.apply_part(cx, part, &CopiedValues::new()));
        if !fits {
            self.copy.learner.return_to_committed();
        }
        fits
    }

    /// Returns whether a catch-up has begun to change a copy that was complete while the shard lacked copies. Its objects are of no one
    /// seq, but each is at least as new as the acknowledged writes that the copy had.
    pub fn is_mixed(&self) -> bool {
        self.disk.kept_up_to > Seq(0) && (self.order.ready() == Seq(0) || self.order.ready() < self.copy.learner.goal())
    }

    /// Returns the seq up to which this copy has every acknowledged write, or a later write of its key.
    pub fn last_kept(&self) -> Seq {
        if self.is_mixed() { self.disk.kept_up_to.max(self.order.ready()) } else { self.order.ready() }
    }

    /// Handles a part of what this server lacks.
    pub(crate) fn on_changes(&mut self, cx: &mut Context<'_, impl Io>, reply: Reply) {
        let facts = cx.facts(self.star, &self.view, self.order.committed());
        let Some((request, was_queued)) = self.copy.learner.accept(&facts, &reply) else { return };
        if was_queued {
            cx.shared.large_parts.leave(self.star);
        }
        // A source that has yet to apply what clients may know from here is asked again.
        if !self.has_recorded_beyond(reply.changes.committed) || cx.config.has_bug(Bug::OlderSourceTaken) {
            self.run_learner(cx, |learner, facts| learner.on_reply(facts, &request, reply));
        }
    }

    /// Applies a part to the store, the journal and the request results. Returns false if not all of it fits.
    pub(crate) fn apply_part(&mut self, cx: &mut Context<'_, impl Io>, part: Part, referenced: &CopiedValues) -> bool {
        self.record_copy_start(cx);
        self.copy.learner.raise_goal(part.changes.committed);
        let stored = part.store_objects(cx.store, cx.config, &mut cx.shared.counters, self.star, referenced);
        if stored < part.changes.objects.len() {
            // A scan offers these objects, and then gets no values for them.
            if let Some(prefix) = part.prefix(stored).filter(|_| !cx.config.has_bug(CatchUpBug::StoredPrefixNotLogged))
            {
                self.journal_copy(cx, &prefix);
            }
            return false;
        }
        self.journal_copy(cx, &part);
        if is_planted("catch-up-drops-object") && cx.shared.counters.replicas_repaired == 0 {
            let dropped = part.changes.objects.iter().filter(|object| object.key.as_str() == "dropped");
            dropped.for_each(|object| cx.store.remove(&object.key, false));
        }
        let Changes { next, forgotten, version_floor, objects, mut remembered, evicted, .. } = part.changes;
        if let (Some(Since::Objects { .. }), Since::Writes { objects_after, .. }) = (part.since, next) {
            self.sessions = Sessions::default();
            self.copy.recent = RecentChanges::after(objects_after);
        }
        self.copy.recent.push_copied(objects, forgotten, changes_retained(cx.config, &self.view));
        if cx.config.has_bug(Bug::SessionsLostAtCatchUp) {
            remembered.retain(|one| matches!(one, Remembered::Text(_)));
        }
        self.sessions.take(cx.now, remembered, evicted, cx.config.sessions_max);
        self.version_floor = self.version_floor.max(version_floor);
        true
    }

    fn take_step(&mut self, cx: &mut Context<'_, impl Io>, step: &Step) {
        self.record_source_early(cx, step.committed);
        let advance = self.copy.learner.advance(cx.now, cx.config, &mut cx.shared.copy_pace, step);
        if advance == Advance::Complete {
            self.now_exact(cx, step.committed);
        }
        let facts = cx.facts(self.star, &self.view, self.order.committed());
        if let Some(last) = self.copy.learner.renew_limit(&facts, &self.copy.recent, step, advance) {
            self.send(cx, self.view.leader, Body::WriteLimit { last });
        }
        self.run_learner(cx, |learner, facts| learner.request_more(facts, advance));
    }

    /// Updates the progress of this server's join. Runs on every tick.
    pub(crate) fn watch_join(&mut self, cx: &Context<'_, impl Io>) {
        let ready = (self.view.is_member(cx.me()) && self.installed).then(|| self.order.ready().min(self.base));
        let facts = cx.facts(self.star, &self.view, self.order.committed());
        self.copy.learner.watch_join(&facts, self.moved.delays_catch_up(cx.config), ready);
    }

    /// Handles another server's request for a part.
    pub(crate) fn on_catch_up(&mut self, cx: &mut Context<'_, impl Io>, request: Request) {
        if !self.serves(cx.me()) {
            return; // The asker asks another.
        }
        if matches!(request.since, Since::Writes { objects_after, .. } if self.is_behind(cx, objects_after)) {
            return self.fail_as_behind(cx);
        }
        let from = request.from;
        if self.view.learners.contains(&from) && self.may_lack_acknowledged(cx, request.last_kept) {
            return; // The learner would replace its copy of those writes with older objects. It asks again.
        }
        let contents = Contents {
            recent: &self.copy.recent,
            sessions: &self.sessions,
            version_floor: self.version_floor,
            repairs: &self.disk.value_repairs,
        };
        match self.copy.source.answer(&cx.facts(self.star, &self.view, self.order.committed()), &contents, request) {
            Some(Answer::Reply(body, values)) => self.send_with_tail(cx, from, body, values),
            Some(Answer::Repair(keys)) => keys.iter().for_each(|key| drop(self.repair_value(cx, key))),
            None => {}
        }
    }

    /// Returns whether a short view has yet to apply writes that an earlier one may have acknowledged. With a failing disk it may never
    /// do so, and its copy must be saved. It then withholds that only from a learner whose own copy, up to `last_kept`, has later writes.
    fn may_lack_acknowledged(&self, cx: &Context<'_, impl Io>, last_kept: Seq) -> bool {
        let base = if self.installed { self.base } else { self.order.ready() };
        let is_sound = || cx.shared.cluster.as_ref().is_some_and(|cluster| !cluster.is_ailing(cx.me()));
        self.needs_second_copy(cx.config)
            && self.order.committed() < base
            && (self.order.committed() < last_kept || is_sound())
    }

    /// Handles the requests again that have waited for the disk.
    pub(crate) fn answer_catch_ups(&mut self, cx: &mut Context<'_, impl Io>) {
        self.copy.source.take_waiting().into_iter().for_each(|request| self.on_catch_up(cx, request));
    }

    /// Handles a learner's limit at the leader.
    pub(crate) fn on_write_limit(&mut self, cx: &mut Context<'_, impl Io>, from: ServerId, last: Seq) {
        if self.view.is_leader() && self.view.learners.contains(&from) {
            self.copy.write_limits.set(from, last, cx.now);
            self.release_writes(cx);
        }
    }

    /// Expires old limits, and stamps the waiting writes that the others permit.
    pub(crate) fn release_writes(&mut self, cx: &mut Context<'_, impl Io>) {
        self.copy.write_limits.update(cx.now);
        if !self.copy.write_limits.has_waiting() || !self.installed || !self.view.is_leader() {
            return;
        }
        while let Some(id) = self.copy.write_limits.release(self.order.last()) {
            // The write may have been dropped meanwhile, and a late copy of it may be incomplete.
            if self.buffer.get(&id).is_some_and(Buffered::is_complete) {
                self.stamp(cx, id);
            }
        }
        self.advance(cx);
    }

    /// A joining member is behind `committed`, up to which the leader knows the order to be committed. What it had begun
    /// of that order comes another way now, object by object, so it must not stand beside it. Nothing is lost with it:
    /// a joining member is nobody's copy.
    pub(crate) fn fall_behind(&mut self, cx: &mut Context<'_, impl Io>, committed: Seq) {
        if self.copy.learner.fall_behind(self.order.committed()) {
            self.leave_order(cx, committed);
            self.run_learner(cx, Learner::request_at_position);
        }
    }

    /// Takes back what it had begun of the order, which others know to be committed up to `seq`.
    pub(crate) fn leave_order(&mut self, cx: &mut Context<'_, impl Io>, seq: Seq) {
        self.journal_behind(cx, seq);
        self.drop_order(cx, seq);
    }

    /// This server holds the star as it was at `seq`.
    pub(crate) fn now_exact(&mut self, cx: &mut Context<'_, impl Io>, seq: Seq) {
        self.journal_exact(cx, seq);
        self.drop_order(cx, seq);
        self.reset_log(seq);
        self.mark_complete();
        // Nobody knows which epochs that goes through.
        self.disk.journaled.taken_over = self.disk.journaled.taken_over.max(self.view.founded);
        if cx.config.is_durable {
            self.schedule_ack(cx);
            // A member that started again with writes under way may have been asked for a list meanwhile.
            self.release_waiters(cx);
        }
        if self.copy.learner.finish(seq) {
            self.report(cx);
        }
    }

    /// Leaves the order that a joining member had begun to take over: what it lacks up to `seq` has come another way.
    fn drop_order(&mut self, cx: &mut Context<'_, impl Io>, seq: Seq) {
        self.clear_dirty(cx.store);
        for (at, stamp) in self.order.cut_after(self.order.committed()) {
            if at <= seq {
                self.buffer.forget_missing(&stamp.write);
                self.drop_write(cx, stamp.write);
            } else {
                self.take_stamp_back(cx.config.planted_bug(), at, &stamp);
            }
        }
    }

    /// Forgets all objects of the star, to begin with nothing.
    pub(crate) fn forget_objects(&mut self, cx: &mut Context<'_, impl Io>) {
        self.forget_order(cx);
        if cx.config.has_bug(Bug::FoundingKeepsObjects) {
            return;
        }
        cx.shared.counters.objects_dropped += cx.store.drop_cold_keys(self.star);
        let keys = first_keys(cx.store, self.star, usize::MAX);
        keys.iter().for_each(|key| cx.store.remove(key, false));
        cx.shared.counters.objects_dropped += keys.len() as u64;
    }

    /// Forgets which point of the order the objects are of.
    pub(crate) fn forget_order(&mut self, cx: &mut Context<'_, impl Io>) {
        self.journal_forgotten(cx);
        if self.order.committed() < self.order.ready() && self.order.ready() <= self.disk.kept_up_to {
            // The journal records no commit, because other servers may have given these seqs to other writes.
            self.record_copy_start(cx);
            self.commit_to(cx, self.order.ready());
        }
        self.drop_order(cx, Seq(0));
        self.reset_log(Seq(0));
        self.sessions = Sessions::default();
        self.copy.recent = RecentChanges::default();
        self.copy.learner.forget_position();
    }
}
