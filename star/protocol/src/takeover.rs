//! From one view to the next, without losing an acknowledged write and without pausing clean reads.
//!
//! Every member of the new view reports what it holds to the new leader. A committed write is held by every serving
//! member of the old view, so the new leader's own log, up to its `ready`, contains it: that log becomes the order. The
//! leader sends it with INSTALL; a member keeps its stamps up to what the leader knows to be committed and replaces the
//! rest. Nothing is stamped, acked or counted in the new epoch before that.

use star_core::{
    View,
    collections::Set,
    ids::{Epoch, Seq, ServerId},
    key::Key,
    store::{Store, prelude::*},
};

use super::{
    acks::{Followers, LeaderLink},
    cold_keys::IndexBug,
    config::Bug,
    context::{Context, Io},
    journal::{Attachment, JournalBug},
    membership::Membership,
    message::{Body, Stamp, WriteId},
    replica::{Buffered, Durability, Replica, Waiter},
    sessions::Sessions,
};

impl Replica {
    /// Acts on a new view from now on. Views of older epochs are ignored.
    pub(crate) fn adopt(&mut self, cx: &mut Context<'_, impl Io>, view: &View) {
        let is_known = (view.epoch, view.founded) == (self.view.epoch, self.view.founded);
        let is_named = view.is_member(cx.me()) || view.learners.contains(&cx.me());
        let awaits_holders = matches!(self.disk.attachment, Attachment::Detached(_)) && !is_named;
        if is_known && self.view.is_lost() && (view.is_lost() || awaits_holders) {
            // The journal has only the epochs of a view. A repair needs its last holders, and a damaged star its members.
            self.view = Membership::new(View { resumed: self.view.resumed, ..view.clone() }, cx.me());
        }
        if self.disk.attachment == Attachment::Failed {
            return;
        }
        if view.epoch <= self.view.epoch {
            // After a restart, this server's own view of that epoch has no members.
            let current = if is_known && !is_named { view.clone() } else { self.view.clone() };
            return self.review_copies(cx, &current);
        }
        let me = cx.me();
        // A server that comes with the objects of an earlier life offers them when it catches up. A member from the
        // beginning has nothing to compare them with.
        let may_keep = self.view.epoch == Epoch(0) && !view.is_member(me);
        let begins_with_a_store = view.resumed > self.view.resumed;
        let is_to_resume = self.is_to_resume(cx, view);
        let leads_resumption = begins_with_a_store && view.leader == me && view.is_member(me);
        if (leads_resumption || self.holds_without_resumption(me, view)) && !is_to_resume {
            cx.shared.counters.not_resumed += 1;
            // Better no star than one that has lost what it had, now or in a later view. But what was served before is over.
            let (epoch, founded, resumed) = (view.epoch, self.view.founded, self.view.resumed);
            let nobodys = View { star: view.star, epoch, founded, resumed, ..View::default() };
            return self.adopt(cx, &nobodys);
        }
        // Progress in the old view is recorded before any message reports it, whatever else happens in the same turn.
        self.record_progress(cx);
        self.disk.journaled.taken_over = self.taken_over();
        // The planner may still choose the log that this server has reported. So it stays as it is until the server joins again.
        let keeps_log = self.is_journal_in_doubt() && !is_named && !view.is_lost() && view.founded == self.view.founded;
        let resumed = if keeps_log { self.view.resumed } else { view.resumed };
        let mut has_new_floor = false;
        // A member that joins a star without writes copies nothing, so it would not get the floor from another server.
        self.skip_lost_versions(cx);
        if is_to_resume {
            self.resume(cx, view);
            // Also without a loss: the server that first resumed after a disaster may have failed before it recorded the floor.
            self.skip_lost_versions(cx);
        } else if view.founded > self.view.founded && !may_keep {
            self.begin_anew(cx);
            let is_holder = view.holders().any(|holder| holder == me);
            if is_holder {
                self.record_creation(cx, view);
            }
            has_new_floor = self.skip_lost_versions(cx) && is_holder;
        } else if resumed > self.view.resumed && self.view.exists() && !(view.is_lost() && self.is_in_doubt()) {
            self.discard_unresumed_order(cx);
        }
        // What a journal has after what was committed is the order only of a server that held the star all the time since. Who is
        // joining may have been away: then that is of an order which others have not gone on with. They say so when they are there.
        let comes_back =
            cx.config.is_durable && !self.view.is_member(me) && !cx.config.has_bug(JournalBug::JoiningKeepsTail);
        self.disk.has_old_tail = (comes_back || self.disk.has_old_tail) && view.joining.contains(&me);
        self.view = Membership::new(View { resumed, ..view.clone() }, me);
        if self.disk.has_old_tail && cx.config.has_bug(JournalBug::TailForgotten) {
            self.forget_old_tail(cx);
        }
        self.journal_epoch(cx);
        if is_to_resume || has_new_floor {
            self.journal_resumed(cx);
        }
        self.installed = false;
        self.review_copies(cx, view);
        self.recount_promised(cx);
        self.reports.clear();
        self.followers = Followers::new(if view.leader == me { self.view.peers() } else { &[] });
        self.leader_link = LeaderLink::default();
        self.restart_catch_up(cx);
        self.update_resumability(me);
        self.restart_drop(cx);
        if cx.config.has_bug(Bug::SessionsLostAtTakeover) {
            self.sessions = Sessions::default();
        }
        self.buffer.retain_origins(&view.members);
        self.progress.touch(cx.now);
        self.leaving.on_view(cx.now, view.leaving.contains(&me));
        cx.store.set_serving(self.star, self.serves(me));
        if view.is_member(me) {
            self.report(cx);
        } else {
            if view.is_lost() && cx.config.is_durable && !self.is_in_doubt() {
                self.record_journal_progress(cx, cx.shared.cluster_mark);
            }
            if !self.is_in_doubt() {
                self.leave_view(cx);
            }
            if view.is_lost() && !cx.config.is_durable {
                self.allow_resume();
            }
            self.tend_catch_up(cx);
        }
        self.update_attachment(cx);
        for (from, message) in self.early.take() {
            self.on_message(cx, from, message);
        }
    }

    /// Compares the view with the cluster's minimum of copies, which may also change within an epoch.
    fn review_copies(&mut self, cx: &mut Context<'_, impl Io>, view: &View) {
        let was_short = self.copy_shortage.exists();
        self.copy_shortage.update(cx.now, cx.shared.cluster.as_deref(), view);
        // The removal of the last holder may lower the minimum.
        if !self.copy_shortage.exists() && !view.members.is_empty() {
            self.keep_up_to(cx, Seq(0));
        }
        if was_short && !self.copy_shortage.exists() && self.installed && self.view.is_leader() {
            self.stamp_waiting(cx);
            self.advance(cx);
        }
    }

    /// Tells the leader of this view what this server holds.
    pub(crate) fn report(&mut self, cx: &mut Context<'_, impl Io>) {
        if self.view.is_leader() {
            self.on_report(cx, cx.me(), self.order.ready(), self.order.committed());
        } else {
            let ready = if self.disk.has_old_tail { self.order.committed() } else { self.order.ready() };
            self.send(cx, self.view.leader, Body::Report { ready, committed: self.order.committed() });
        }
    }

    /// At the leader: a member has reported.
    pub(crate) fn on_report(&mut self, cx: &mut Context<'_, impl Io>, from: ServerId, ready: Seq, committed: Seq) {
        if !self.view.is_leader() || !self.view.is_member(from) {
            return;
        }
        if self.installed {
            self.send_install(cx, from);
            return self.poll(cx, from);
        }
        if self.is_behind(cx, committed) {
            return self.fail_as_behind(cx);
        }
        self.reports.insert(from, (ready, committed));
        if self.view.members.iter().all(|member| self.reports.contains_key(member)) && !self.has_last_holders(cx) {
            self.install_own(cx);
        }
    }

    /// Whether another server's `committed` proves that this holder's journal has lost its end.
    pub(crate) fn is_behind(&self, cx: &Context<'_, impl Io>, committed: Seq) -> bool {
        committed > self.order.ready() && cx.config.is_durable && self.view.holders().any(|holder| holder == cx.me())
    }

    /// Whether the cluster's document says of servers outside this view that their logs have every committed write. Nothing may be
    /// committed then. The planner removes them with the next epoch.
    fn has_last_holders(&self, cx: &Context<'_, impl Io>) -> bool {
        cx.shared.cluster.as_ref().is_some_and(|cluster| {
            let is_recorded = |id: &ServerId| cluster.server(*id).is_some_and(|one| one.held.contains_key(&self.star));
            self.view.last_holders.iter().any(is_recorded)
        })
    }

    /// At the leader: all have reported, so its own log is the order now.
    fn install_own(&mut self, cx: &mut Context<'_, impl Io>) {
        let stamps = self.stamps_after(self.order.committed(), self.order.ready());
        self.replace_order(cx, self.order.committed(), &stamps);
        for member in self.view.peers().to_vec() {
            self.send_install(cx, member);
        }
        self.stamp_waiting(cx);
        self.after_install(cx);
    }

    /// At the leader: brings a member to its order.
    fn send_install(&self, cx: &mut Context<'_, impl Io>, to: ServerId) {
        let stamps = self.stamps_after(self.order.committed(), self.base);
        self.send(cx, to, Body::Install { from: self.order.committed(), stamps });
    }

    pub(crate) fn stamps_after(&self, seq: Seq, last: Seq) -> Vec<Stamp> {
        self.order.iter_after(seq).take_while(|(seq, _)| *seq <= last).map(|(_, stamp)| *stamp).collect()
    }

    /// The leader's order for this epoch.
    pub(crate) fn on_install(&mut self, cx: &mut Context<'_, impl Io>, leader: ServerId, from: Seq, stamps: &[Stamp]) {
        if leader != self.view.leader && !cx.config.has_bug(Bug::StaleInstallAccepted) {
            return;
        }
        if self.installed {
            return;
        }
        if std::mem::take(&mut self.disk.has_old_tail) {
            self.forget_old_tail(cx);
        }
        if self.is_behind(cx, from) {
            return self.fail_as_behind(cx);
        }
        if self.order.ready() < from {
            return self.fall_behind(cx, from);
        }
        self.replace_order(cx, from, stamps);
        self.append_kept_records(cx);
        self.after_install(cx);
    }

    /// Keeps the log up to `from`, which is committed, and puts `stamps` after it.
    fn replace_order(&mut self, cx: &mut Context<'_, impl Io>, from: Seq, stamps: &[Stamp]) {
        self.copy.learner.rewind(self.order.committed());
        self.base = Seq(from.0 + stamps.len() as u64);
        // Stamps that this server already knows to be committed are the same in every log.
        let keep = from.max(self.order.committed());
        let stamps = &stamps[((keep.0 - from.0) as usize).min(stamps.len())..];
        let before: Set<Key> = self.dirty.keys().cloned().collect();
        if cx.config.has_bug(Bug::InstallKeepsOwnStamps) {
            let known = (self.order.last().0.saturating_sub(keep.0) as usize).min(stamps.len());
            stamps[known..].iter().for_each(|stamp| self.add_stamp(*stamp));
        } else {
            self.cut_log_after(cx, keep);
            stamps.iter().for_each(|stamp| self.add_stamp(*stamp));
        }
        self.installed = true;
        self.followers.advance_sent(self.order.last());
        cx.shared.counters.takeovers += 1;
        self.record_install(cx);
        self.recount_promised(cx);
        self.drop_stale(cx);
        self.schedule_ack(cx);
        self.advance_ready(cx, None);
        self.journal_taken_over(cx);
        // Only now, so that no reader sees a key clean that is dirty again a moment later.
        let mut clean: Vec<Key> = before.into_iter().filter(|key| !self.dirty.contains_key(key)).collect();
        clean.sort_unstable();
        clean.iter().for_each(|key| cx.store.mark_clean(key));
        self.commit_to(cx, from);
    }

    /// Takes the stamps after `keep` back: their writes have no place any more.
    pub(crate) fn cut_log_after(&mut self, cx: &mut Context<'_, impl Io>, keep: Seq) {
        self.journal_cut(cx, keep);
        for (seq, stamp) in self.order.cut_after(keep) {
            self.take_stamp_back(cx.config.planted_bug(), seq, &stamp);
        }
        self.find_dirty();
    }

    /// The stamp at `seq` is not in the order after all.
    pub(crate) fn take_stamp_back(&mut self, bug: Option<Bug>, seq: Seq, stamp: &Stamp) {
        if let Some(write) = self.buffer.take_stamp_back(&stamp.write, seq)
            && stamp.is_remembered()
            && bug != Some(Bug::DroppedRemembered)
        {
            self.sessions.take_back(seq, &write.head);
        }
    }

    /// Others have gone on, and not with what the journal has after what was committed.
    fn forget_old_tail(&mut self, cx: &mut Context<'_, impl Io>) {
        let epoch = self.view.epoch;
        self.forget_tail(cx, |write| write.epoch < epoch && !write.is_own);
    }

    /// Forgets what is not committed, and the writes that are not, of those that `is_dropped` names.
    pub(crate) fn forget_tail(&mut self, cx: &mut Context<'_, impl Io>, is_dropped: impl Fn(&Buffered) -> bool) {
        self.clear_dirty(cx.store);
        self.cut_log_after(cx, self.order.committed());
        self.buffer.clear_missing();
        self.buffer.ids_where(is_dropped).into_iter().for_each(|id| self.drop_write(cx, id));
    }

    /// Marks all dirty keys clean.
    pub(crate) fn clear_dirty(&mut self, store: &mut impl Store) {
        let mut dirty: Vec<Key> = std::mem::take(&mut self.dirty).keys().cloned().collect();
        dirty.sort_unstable();
        dirty.iter().for_each(|key| store.mark_clean(key));
    }

    /// Drops unstamped writes of other origins that came before this epoch: an origin that lives sends them again, and
    /// no client of one that does not was told anything.
    fn drop_stale(&mut self, cx: &mut Context<'_, impl Io>) {
        let keeps_dead = cx.config.has_bug(Bug::UnstampedKeptOfDeadOrigin);
        let is_kept = |id: &WriteId| keeps_dead && !self.view.is_member(id.origin);
        let stale = self.buffer.ids_where(|write| self.is_stale(write) && !is_kept(&write.head.id));
        stale.into_iter().for_each(|id| self.drop_write(cx, id));
    }

    /// Whether a write has no stamp and came before this epoch, from somebody else.
    pub(crate) fn is_stale(&self, write: &Buffered) -> bool {
        write.seq.is_none() && write.epoch < self.view.epoch && !write.is_own
    }

    /// What is to be said and done once the order is known.
    fn after_install(&mut self, cx: &mut Context<'_, impl Io>) {
        self.leader_link.is_ack_due = true;
        self.progress.touch(cx.now);
        self.advance(cx);
        let peers = self.view.peers().to_vec();
        self.send_own(cx, &peers);
        self.fetch_missing(cx);
        self.read_again(cx);
    }

    /// Sends this server's own writes that the leader has not stamped. Only the leader gets the small ones.
    pub(crate) fn send_own(&mut self, cx: &mut Context<'_, impl Io>, to: &[ServerId]) {
        if cx.config.has_bug(Bug::OwnWritesNotResent) {
            return;
        }
        for id in self.buffer.ids_where(|write| write.is_own && write.seq.is_none()) {
            self.send_own_again(cx, to, id);
        }
    }

    /// Looks at every waiting read anew: what it waited for may have another place now, or none.
    fn read_again(&mut self, cx: &mut Context<'_, impl Io>) {
        let waiting = std::mem::take(&mut self.reads.waiting);
        for (seq, waiter) in waiting.into_iter().flat_map(|(seq, list)| list.into_iter().map(move |one| (seq, one))) {
            match waiter {
                Waiter::Read(read) => self.read(cx, read),
                Waiter::List(_) => self.wait(seq.min(self.order.last()), waiter),
                Waiter::Remote { .. } => {} // The asker asks the new leader.
            }
        }
        self.release_waiters(cx);
        for (read, _) in std::mem::take(&mut self.reads.asked).into_values() {
            self.read(cx, read);
        }
    }

    /// The star's history begins anew with this view, because all copies of its objects were lost: what this server may
    /// still hold is of the history before.
    pub(crate) fn begin_anew(&mut self, cx: &mut Context<'_, impl Io>) {
        self.journal_reset(cx);
        self.leave(cx);
        self.clear_progress_record(cx);
        self.forget_objects(cx);
        self.reset(cx);
    }

    /// Clears all state that belongs to a copy of the star.
    pub(crate) fn reset(&mut self, cx: &mut Context<'_, impl Io>) {
        cx.shared.promised_bytes -= self.promised_bytes;
        let (view, early) = (std::mem::take(&mut self.view), std::mem::take(&mut self.early));
        let is_touched = self.is_touched;
        let (tally, attachment, log_repair) = (self.disk.tally, self.disk.attachment, self.disk.log_repair.take());
        let watermarks = self.watermarks;
        let disk = Durability { tally, attachment, log_repair, ..Durability::default() };
        let learner = std::mem::take(&mut self.copy.learner);
        *self = Self { view, watermarks, early, disk, is_touched, ..Self::new(self.star) };
        if !cx.config.has_bug(IndexBug::RequestNumbersReused) {
            self.copy.learner = learner.for_new_copy();
        }
    }

    /// Acts on a view in which this server is no member. While the shard lacks copies, the ready writes stay in the journal: another
    /// origin may have acknowledged them, and this is their second copy. A catch-up replaces them, and a view with enough holders
    /// discards them.
    pub(crate) fn leave_view(&mut self, cx: &mut Context<'_, impl Io>) {
        if !cx.config.is_durable || !self.copy_shortage.exists() || cx.config.has_bug(Bug::SecondCopyDiscarded) {
            return self.leave(cx);
        }
        self.discard_after(cx, self.order.ready());
        for id in self.buffer.ids_where(|write| write.is_own) {
            let Some(own) = self.buffer.get_mut(&id) else { continue };
            let kept = Buffered { head: own.head.clone(), place: own.place.take(), is_own: false, asker: None, ..*own };
            self.drop_write(cx, id);
            self.buffer.insert(kept);
        }
        self.refuse_reads(cx);
    }

    /// This server is not a member any more: its clients must go elsewhere, and what it holds of the star is history.
    pub(crate) fn leave(&mut self, cx: &mut Context<'_, impl Io>) {
        self.forget_tail(cx, |_| true);
        self.record_truncation();
        self.refuse_reads(cx);
    }
}
