//! Resumes a star (shard) that lost all its members from the data that this server kept, usually across a restart. Also maintains the
//! persistent progress record ([`Note`]: epoch, last acknowledged and last committed write) that shows whether that is safe.
//!
//! The control plane (`star_control`'s planner) uses progress records to decide whether a store holds every write that any client or server
//! has observed. Its safety argument depends on when they are written: the epoch and `ready` before an ack of them is sent, `committed`
//! after the committed writes are published and before a client gets a reply. Acks and replies are sent at the end of a turn, after
//! [`Replica::record_progress`]. Only a direct reader of the mapped store can see a write earlier. So the epoch is recorded when it is
//! installed, and each write right before it is applied ([`star_core::store::Journal::note_applying`]).

use star_core::{
    ClusterState, View,
    ids::{Epoch, Incarnation, Seq, ServerId, Version},
    note::Note,
    store::prelude::*,
    view::{Claim, Offer},
};

use super::{
    catch_up::RecentChanges,
    config::Bug,
    context::{Context, Io},
    journal::{Attachment, JournalBug},
    recovered_tail::Renumbering,
    replica::Replica,
    sessions::Sessions,
};

/// A star's progress record, and whether the star may resume from it.
#[derive(Debug, Default)]
pub(crate) struct RecordedProgress {
    /// A copy of the progress record in the store.
    record: Option<Note>,
    /// Whether the store is as an earlier incarnation left it, so that the star may resume from it.
    may_resume: bool,
    /// Whether the store holds exactly the result of the ordered writes. True from the star's creation or the end of a catch-up, until the
    /// next catch-up begins.
    is_complete: bool,
    /// Whether the record describes the journal's contents.
    is_from_journal: bool,
    /// The turn that must be on disk before the record is reported.
    turn: u64,
    /// The epoch and `ready` at the end of the previous turn. Only planted bugs use them.
    last_turn: (Epoch, Seq),
}

impl Replica {
    /// Loads the progress record of an earlier incarnation.
    pub(crate) fn load_progress_record(&mut self, record: Option<Note>) {
        // The planner decides whether the store has enough to resume from.
        self.disk.recorded = RecordedProgress { record, may_resume: record.is_some(), ..RecordedProgress::default() };
    }

    /// Records what the journal has of the star. All ready writes count, because no other copy may be left. They stay ready until this
    /// server rejoins the star or catches up from others, or the star continues without it.
    pub(crate) fn record_journal_progress(&mut self, cx: &mut Context<'_, impl Io>, cluster: u64) {
        // A damaged star always has a claim: its files stay until that is withdrawn.
        let is_damaged = !self.disk.attachment.is_writing();
        if self.view.founded == Epoch(0) && !is_damaged {
            return;
        }
        if cx.config.has_bug(JournalBug::TailForgotten) {
            self.forget_tail(cx, |_| true);
        }
        // This server may never have held any of the star.
        if (self.disk.journaled.taken_over, self.order.ready(), self.copy.learner.goal()) == (Epoch(0), Seq(0), Seq(0))
            && !is_damaged
        {
            return;
        }
        cx.shared.journal.is_in_doubt = true;
        let epoch = self.disk.journaled.taken_over;
        let founded = self.view.founded;
        // The star cannot resume from a copy that was never completed. From a mixed one it can, with a possible loss.
        let is_mixed = self.is_mixed() && !is_damaged && !cx.config.has_bug(Bug::MixedCopyNotOffered);
        let whole = self.order.ready() >= self.copy.learner.goal() && !is_mixed;
        let ready = if is_mixed { self.last_kept() } else { self.order.ready() };
        let base = ready;
        let committed = ready;
        let life = Incarnation(0);
        // Each write raises the highest version by at most one.
        let writes = if is_mixed { ready.max(self.copy.learner.goal()) } else { ready };
        let highest_possible = Version(self.version_floor.round().0.saturating_add(writes.0));
        let version_floor = self.version_floor.max(highest_possible);
        let record = Note { cluster, life, founded, epoch, base, ready, committed, version_floor, whole };
        cx.store.note(self.star, &record);
        let (record, turn) = (Some(record), cx.shared.journal.turn);
        let may_resume = whole || is_mixed;
        self.disk.recorded =
            RecordedProgress { record, may_resume, is_from_journal: true, turn, ..RecordedProgress::default() };
    }

    /// Lowers a record of the journal's contents to the committed seq, after the writes beyond it were discarded.
    pub(crate) fn record_truncation(&mut self) {
        let committed = self.order.committed();
        let RecordedProgress { record, is_from_journal, .. } = &mut self.disk.recorded;
        if let Some(record) = record.as_mut().filter(|record| *is_from_journal && record.committed > committed) {
            record.base = committed;
            record.ready = committed;
            record.committed = committed;
        }
    }

    /// Returns this server's offer for a star that has lost its members. The next incarnation must find the offered data in the journal
    /// too, which is on disk up to turn `synced`.
    pub(crate) fn offer(&self, synced: u64) -> Option<Offer> {
        // Other servers could mistake a partial copy for what is left of the star.
        let claim = self.claim().filter(|claim| claim.whole || claim.damaged || !self.disk.recorded.is_from_journal);
        let is_on_disk = self.disk.recorded.turn <= synced && !self.disk.attachment.awaits_snapshot();
        (self.view.is_lost() && is_on_disk).then_some(Offer { star: self.star, epoch: self.view.epoch, claim })
    }

    /// Returns the progress record as a recovery report ([`Claim`]) for the control plane.
    pub(crate) fn claim(&self) -> Option<Claim> {
        let log = self.disk.recorded.is_from_journal.then(|| self.log_end());
        // The next start may read more or less of a damaged log. So its prefix proves nothing until a snapshot holds it.
        let is_prefix = log.is_some() && self.disk.attachment != Attachment::Attached;
        let claim = |record: Note| Claim {
            log,
            whole: record.whole && !is_prefix,
            damaged: if record.whole { is_prefix } else { self.is_journal_in_doubt() && self.is_mixed() },
            ..Claim::new(self.star, &record)
        };
        self.disk.recorded.record.map(claim)
    }

    /// Allows the star to resume from this server's recorded state, if that is complete. Called when the star loses its members while this
    /// server is running.
    pub(crate) fn allow_resume(&mut self) {
        self.disk.recorded.may_resume |= self.disk.recorded.record.is_some_and(|record| record.whole);
    }

    /// Gives up resuming from this server's copy, on which the star does not depend.
    pub(crate) fn end_doubt(&mut self, cx: &mut Context<'_, impl Io>) {
        self.disk.recorded.may_resume = false;
        self.leave_view(cx);
    }

    /// Returns whether the star may still resume from the recorded state.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.disk.recorded.may_resume
    }

    /// Returns whether the star may still resume from the recorded state, and that state comes from the journal.
    pub(crate) fn is_journal_in_doubt(&self) -> bool {
        self.disk.recorded.may_resume && self.disk.recorded.is_from_journal
    }

    /// Returns whether the star may still resume from what an earlier incarnation left in the mapped store, and from no other data of this
    /// server.
    pub(crate) fn may_resume_later(&self, cluster: &ClusterState, me: ServerId) -> bool {
        // The store of a missing journal stays on offer until another holder runs: only `--lose-objects` resumes from it.
        let mut offered = cluster.server(me).into_iter().flat_map(|server| &server.doubtful);
        let is_offered =
            cluster.relies_on_journals() && offered.any(|claim| claim.star == self.star && claim.log.is_none());
        let continues_elsewhere = |record: Note| self.view.exists() && self.view.epoch > record.epoch && !is_offered;
        self.disk.recorded.may_resume
            && !self.disk.recorded.is_from_journal
            && !self.disk.recorded.record.is_some_and(continues_elsewhere)
    }

    /// Returns whether this view resumes the star from this server's store.
    pub(crate) fn is_to_resume(&self, cx: &Context<'_, impl Io>, view: &View) -> bool {
        let fits = |record: Note| {
            let is_same_history = record.cluster == cx.shared.cluster_mark && record.founded == view.founded;
            let is_unknown = !record.is_exact() && record.founded == Epoch(0);
            // The journal may still have writes that the offering incarnation had truncated.
            let least = if self.disk.recorded.is_from_journal { self.order.committed() } else { record.committed };
            let has_advanced = self.disk.log_repair.as_ref().is_some_and(|repair| repair.has_advanced);
            let has = |seq: Seq| (least..=record.committed).contains(&seq) || (has_advanced && seq <= record.committed);
            let has = |seq: Seq| has(seq) && (seq <= self.last_kept() || !self.disk.recorded.is_from_journal);
            (is_same_history || is_unknown)
                && view.resumed.is_some_and(|from| has(from.seq) && from.epoch > record.epoch)
        };
        // Even a view without members names a leader.
        let is_leader = view.leader == cx.me() && view.is_member(cx.me());
        let is_source =
            self.holds_without_resumption(cx.me(), view) && view.resumed_order == Some(self.log_end().epoch);
        self.disk.recorded.may_resume && (is_leader || is_source) && self.disk.recorded.record.is_some_and(fits)
    }

    /// Whether this server restarted as a holder, from a journal that ends before the star resumed with some writes. The server that
    /// the star resumed from can crash before it records that, and after another one has become the leader.
    pub(crate) fn holds_without_resumption(&self, me: ServerId, view: &View) -> bool {
        let has_writes = view.resumed.is_some_and(|from| from.seq > Seq(0));
        has_writes
            && view.resumed > self.view.resumed
            && self.is_journal_in_doubt()
            && view.holders().any(|id| id == me)
    }

    /// Resumes from the store, whose contents become the order up to the recorded committed seq. Unless a journal has every write, the
    /// request results are lost, so every retry by a client of that time is refused.
    pub(crate) fn resume(&mut self, cx: &mut Context<'_, impl Io>, view: &View) {
        let Some(mut record) = self.disk.recorded.record else { return };
        let is_mixed = self.is_mixed();
        self.keep_up_to(cx, Seq(0));
        if is_mixed {
            self.copy.learner.forget_position();
        }
        let mut renumbering = Renumbering::default();
        if self.disk.recorded.is_from_journal {
            record.committed = view.resumed.map_or(record.committed, |from| from.seq.max(self.order.committed()));
            self.discard_after(cx, record.committed);
            renumbering = self.renumber_recovered_tail(cx);
        }
        self.commit_to(cx, record.committed);
        if self.disk.recorded.is_from_journal && !view.may_lack_writes && !is_mixed {
            // The journal has every write, and with them the results of requests and the highest version.
            self.disk.recorded.may_resume = false;
            self.disk.recorded.is_complete = true;
            cx.shared.counters.resumed += 1;
            return;
        }
        let is_of_history = self.disk.journaled.taken_over >= self.view.history() || self.order.committed() == Seq(0);
        if self.disk.recorded.is_from_journal && is_of_history {
            self.apply_readable_salvaged(cx, &renumbering);
            record.version_floor = record.version_floor.max(self.version_floor);
        }
        self.reset_log(record.committed);
        self.copy.recent = RecentChanges::after(record.committed);
        // Writes that this store lacks had versions too, and clients may have seen them.
        // A repeated resumption finds the raised floor in the journal. Raising it again would differ from a joining member's copy.
        let is_certain = (!view.may_lack_writes && record.is_exact()) || view.resumed == self.view.resumed;
        self.version_floor = if is_certain { record.version_floor } else { record.version_floor.after_loss() };
        if !cx.config.has_bug(Bug::ResumedSessionsNew) {
            self.sessions = Sessions::after(record.committed, self.version_floor);
        }
        self.disk.recorded.may_resume = false;
        self.disk.recorded.is_complete = true;
        cx.shared.counters.resumed += 1;
    }

    /// Raises the version floor above the versions that servers may have issued before they were lost in a disaster. Returns whether it
    /// has changed.
    pub(crate) fn skip_lost_versions(&mut self, cx: &Context<'_, impl Io>) -> bool {
        let floor = cx.shared.cluster.as_ref().map_or(Version(0), |cluster| cluster.version_floor_after_loss());
        let is_raised = floor > self.version_floor;
        self.version_floor = self.version_floor.max(floor);
        is_raised
    }

    /// Discards this server's order when the star resumes from another server's store: it may extend beyond the resume point.
    pub(crate) fn discard_unresumed_order(&mut self, cx: &mut Context<'_, impl Io>) {
        self.keep_up_to(cx, Seq(0));
        self.leave(cx);
        self.forget_order(cx);
    }

    /// Ends the chance to resume once the view names this server: a learner copies from others, and a member continues with all that it
    /// has.
    pub(crate) fn update_resumability(&mut self, me: ServerId) {
        self.disk.recorded.may_resume &= !self.view.learners.contains(&me) && !self.view.is_member(me);
    }

    /// Returns whether the store is complete and its recorded committed seq, in the star's current order, is beyond `seq`.
    pub(crate) fn has_recorded_beyond(&self, seq: Seq) -> bool {
        let began = self.view.resumed.map_or(self.view.founded, |resumed| resumed.epoch);
        let is_of_order =
            |record: &Note| record.is_exact() && record.founded == self.view.founded && record.epoch >= began;
        self.disk.recorded.record.filter(is_of_order).is_some_and(|record| record.whole && record.committed > seq)
    }

    /// Marks the store as incomplete, just before it copies objects from another server one by one. Until then it is unchanged, and the
    /// star may resume from it if no server is left to copy from.
    pub(crate) fn record_copy_start(&mut self, cx: &mut Context<'_, impl Io>) {
        self.disk.recorded.is_complete = false;
        let is_outdated = |record: &&mut Note| record.whole || record.life != cx.config.incarnation;
        if let Some(record) = self.disk.recorded.record.as_mut().filter(is_outdated) {
            // An inexact record stays inexact until this server has installed a view.
            let life = if record.is_exact() { cx.config.incarnation } else { record.life };
            record.whole = false;
            record.life = life;
            cx.store.note(self.star, record);
        }
    }

    /// Implements [`Bug::WholeIgnored`]: records the source's progress as this server's before the copy is complete.
    pub(crate) fn record_source_early(&mut self, cx: &mut Context<'_, impl Io>, committed: Seq) {
        if cx.config.has_bug(Bug::WholeIgnored) {
            let cluster = cx.shared.cluster_mark;
            let life = cx.config.incarnation;
            let founded = self.view.founded;
            let epoch = self.view.epoch;
            let base = committed;
            let ready = committed;
            let whole = true;
            let record = Note { cluster, life, founded, epoch, base, ready, committed, whole, ..Note::default() };
            cx.store.note(self.star, &record);
            self.disk.recorded.record = Some(record);
        }
    }

    /// Clears the progress record, because the star is reset.
    pub(crate) fn clear_progress_record(&mut self, cx: &mut Context<'_, impl Io>) {
        if self.disk.recorded.record.take().is_some() {
            cx.store.note(self.star, &Note::default());
        }
        self.disk.recorded = RecordedProgress::default();
    }

    /// Records that the star starts empty, and that this server has not acknowledged anything in it yet. Nothing is committed before it
    /// does.
    pub(crate) fn record_creation(&mut self, cx: &mut Context<'_, impl Io>, view: &View) {
        let cluster = cx.shared.cluster_mark;
        let life = cx.config.incarnation;
        let founded = view.founded;
        let record = Note { cluster, life, founded, epoch: founded, whole: true, ..Note::default() };
        cx.store.note(self.star, &record);
        self.disk.recorded.record = Some(record);
        self.disk.recorded.is_complete = true;
    }

    /// Records an epoch as soon as a write may be committed in it: direct readers of the store do not wait for the end of the turn.
    pub(crate) fn record_install(&mut self, cx: &mut Context<'_, impl Io>) {
        if !cx.config.has_bug(Bug::EpochNotedLate) {
            self.record_progress(cx);
        }
    }

    /// Marks the store as holding exactly the result of the ordered writes up to some seq.
    pub(crate) fn mark_complete(&mut self) {
        self.disk.recorded.is_complete = true;
    }

    /// Records progress as soon as the store has every write up to the base. A direct reader of the store may see the very next write.
    #[inline]
    pub(crate) fn record_if_complete(&mut self, cx: &mut Context<'_, impl Io>) {
        if !self.disk.recorded.is_complete && self.order.committed() >= self.base {
            self.record_progress(cx);
        }
    }

    /// Records this server's progress, before any ack or reply reports it.
    pub(crate) fn record_progress(&mut self, cx: &mut Context<'_, impl Io>) {
        if !self.installed || !self.verify_order(cx.shared) {
            return;
        }
        if !self.disk.recorded.is_complete {
            let is_holder = self.view.holders().any(|holder| holder == cx.me());
            self.disk.recorded.is_complete = is_holder && self.order.committed() >= self.base;
        }
        let whole = self.disk.recorded.is_complete;
        let epoch = self.view.epoch;
        let founded = self.view.founded;
        let cluster = cx.shared.cluster_mark;
        let before = std::mem::replace(&mut self.disk.recorded.last_turn, (epoch, self.order.ready()));
        let is_late = cx.config.has_bug(Bug::ReadyNotedLate) && before.0 == epoch;
        let ready = if is_late { before.1 } else { self.order.ready() };
        let is_same = |record: &&mut Note| {
            record.epoch == epoch && record.founded == founded && record.cluster == cluster && record.whole == whole
        };
        if let Some(record) = self.disk.recorded.record.as_mut().filter(is_same) {
            if (record.ready, record.committed) != (ready, self.order.committed()) {
                record.ready = ready;
                record.committed = self.order.committed();
                cx.store.note_progress(self.star, ready, self.order.committed());
            }
            return;
        }
        if cx.config.has_bug(Bug::EpochNotedLate) && before.0 != epoch {
            return;
        }
        let version_floor = self.version_floor;
        let life = cx.config.incarnation;
        let base = self.base;
        let committed = self.order.committed();
        let record = Note { cluster, life, founded, epoch, base, ready, committed, version_floor, whole };
        cx.store.note(self.star, &record);
        self.disk.recorded.record = Some(record);
        self.disk.recorded.is_from_journal = false;
    }

    /// Records the version floor before a write is applied.
    #[inline]
    pub(crate) fn record_version_floor(&mut self, cx: &mut Context<'_, impl Io>) {
        if let Some(record) = &mut self.disk.recorded.record
            && record.version_floor < self.version_floor
        {
            record.version_floor = self.version_floor;
            cx.store.note_version_floor(self.star, record.version_floor);
        }
    }
}
