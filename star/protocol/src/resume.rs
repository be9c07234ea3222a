//! What a server notes of a star in its store, and how it goes on with what a life before has left there.
//!
//! Notes are for the control plane, which decides by them whether a store holds everything that anybody was told of
//! (`star_control`'s planner). Its argument rests on when they are written: the epoch and `ready` before an ack of them
//! leaves, `committed` after what is committed is published and before a client is told. Acks and answers leave at the end
//! of a turn, after [`Replica::note_turn`]. Only who reads the store by himself may see a write before: so the epoch is noted
//! when it is installed, and each write right before it is applied ([`Store::note_applying`]).

use star_core::{
    ClusterState, View,
    ids::{ClientId, Epoch, Incarnation, Seq, ServerId, Version},
    log::Log,
    note::Note,
    protocol::Effects,
    store::Store,
    view::{Claim, Offer},
};

use super::{
    config::Bug,
    context::Context,
    journal::{Attachment, JournalBug},
    message::{Evicted, Message},
    recent::Recent,
    replica::Replica,
    sessions::Sessions,
};

/// What is noted of a star, and whether that counts.
#[derive(Debug, Default)]
pub(crate) struct Noted {
    /// The same as in the store.
    note: Option<Note>,
    /// The store is as a life before left it: the star may go on with it.
    may_resume: bool,
    /// The store holds exactly what the order makes: from the foundation on, or from when it has learnt everything, until it learns
    /// again.
    is_whole: bool,
    /// The note is of what the journal has.
    is_of_journal: bool,
    /// Others may know of it once this turn is on disk.
    turn: u64,
    /// The epoch and `ready` at the end of the turn before; only a planted bug needs it.
    last_turn: (Epoch, Seq),
}

impl Replica {
    /// What a life before has noted.
    pub(crate) fn recall(&mut self, note: Option<Note>) {
        // Whether the store has what it takes is for the planner to say.
        self.noted = Noted { note, may_resume: note.is_some(), is_whole: false, ..Noted::default() };
    }

    /// Notes what the journal has of the star. All that is ready counts, as nothing else may be left. It stays ready until this
    /// server has a place in the star again, learns from others, or the star goes on without it.
    pub(crate) fn note_journal<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, cluster: u64) {
        // A damaged star always has a claim: its files stay until that is withdrawn.
        let is_damaged = !self.attachment.is_writing();
        if self.view.founded == Epoch(0) && !is_damaged {
            return;
        }
        if cx.config.slips(JournalBug::TailForgotten) {
            self.forget_tail(cx, |_| true);
        }
        // It may never have had anything.
        if (self.journaled.taken_over, self.ready, self.catch_up.goal) == (Epoch(0), Seq(0), Seq(0)) && !is_damaged {
            return;
        }
        cx.shared.journal.is_in_doubt = true;
        let (epoch, founded) = (self.journaled.taken_over, self.view.founded);
        // A copy that was never complete is nothing to go on with.
        let whole = self.ready >= self.catch_up.goal;
        let (base, ready, committed) = (self.ready, self.ready, self.ready);
        let (life, youngest) = (Incarnation(0), self.sessions.youngest());
        // Each write raises the highest version by one at most.
        let so_many = Version(self.version_floor.round().0.saturating_add(ready.0));
        let version_floor = self.version_floor.max(so_many);
        let note = Note { cluster, life, founded, epoch, base, ready, committed, version_floor, youngest, whole };
        cx.store.note(self.star, &note);
        self.recall(Some(note));
        let turn = cx.shared.journal.turn;
        self.noted = Noted { may_resume: whole, is_of_journal: true, turn, ..std::mem::take(&mut self.noted) };
    }

    /// What is not known to be committed is gone.
    pub(crate) fn note_cut(&mut self) {
        let committed = self.committed;
        if let Some(note) =
            self.noted.note.as_mut().filter(|note| self.noted.is_of_journal && note.committed > committed)
        {
            (note.base, note.ready, note.committed) = (committed, committed, committed);
        }
    }

    /// What this server has of the star, if that has lost its members. The next run must find that in the journal, too, of which
    /// everything up to the turn `synced` is on disk.
    pub(crate) fn offer(&self, synced: u64) -> Option<Offer> {
        // Others may take a part of a copy for what is left of the star.
        let claim = self.claim().filter(|claim| claim.whole || claim.damaged || !self.noted.is_of_journal);
        let is_on_disk = self.noted.turn <= synced && !self.attachment.awaits_snapshot();
        (self.view.is_lost() && is_on_disk).then_some(Offer { star: self.star, epoch: self.view.epoch, claim })
    }

    /// What is noted of the star, as the control plane is to know it.
    pub(crate) fn claim(&self) -> Option<Claim> {
        let log = self.noted.is_of_journal.then(|| self.log_end());
        // The next start may read more or less of a damaged log. So its prefix proves nothing until a snapshot holds it.
        let is_prefix = log.is_some() && self.attachment != Attachment::Attached;
        let claim = |note: Note| Claim {
            log,
            whole: note.whole && !is_prefix,
            damaged: note.whole && is_prefix,
            ..Claim::new(self.star, &note)
        };
        self.noted.note.map(claim)
    }

    /// The star has lost its members while this server lived. It may go on with what this one has, as noted.
    pub(crate) fn may_be_resumed(&mut self) {
        self.noted.may_resume |= self.noted.note.is_some_and(|note| note.whole);
    }

    /// The star does not rest on what this server has of it.
    pub(crate) fn end_doubt<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.noted.may_resume = false;
        self.leave(cx);
    }

    /// Whether the star may still go on with what is noted.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.noted.may_resume
    }

    /// Whether that is what the journal has.
    pub(crate) fn is_journal_in_doubt(&self) -> bool {
        self.noted.may_resume && self.noted.is_of_journal
    }

    /// Whether the star may still go on with what an earlier life left in the mapped store, and with nothing else that this server has.
    pub(crate) fn may_resume_later(&self, cluster: &ClusterState, me: ServerId) -> bool {
        // The store of a missing journal stays on offer until another holder runs: only `--lose-objects` resumes from it.
        let mut offered = cluster.server(me).into_iter().flat_map(|record| &record.doubtful);
        let is_offered =
            cluster.relies_on_journals() && offered.any(|claim| claim.star == self.star && claim.log.is_none());
        let goes_on_elsewhere = |note: Note| self.view.exists() && self.view.epoch > note.epoch && !is_offered;
        self.noted.may_resume && !self.noted.is_of_journal && !self.noted.note.is_some_and(goes_on_elsewhere)
    }

    /// Whether this view has the star go on with what is in this server's store.
    pub(crate) fn is_to_resume<S: Store, E: Effects<Message>>(&self, cx: &Context<'_, S, E>, view: &View) -> bool {
        let fits = |note: Note| {
            let is_this = note.cluster == cx.shared.cluster_mark && note.founded == view.founded;
            let is_unknown = !note.is_exact() && note.founded == Epoch(0);
            // What the run that offered it had cut may still be in the journal.
            let least = if self.noted.is_of_journal { self.committed } else { note.committed };
            let has_advanced = self.log_repair.as_ref().is_some_and(|repair| repair.has_advanced);
            let has = |seq: Seq| (least..=note.committed).contains(&seq) || (has_advanced && seq <= note.committed);
            let has = |seq: Seq| has(seq) && (seq <= self.ready || !self.noted.is_of_journal);
            (is_this || is_unknown) && view.resumed.is_some_and(|from| has(from.seq) && from.epoch > note.epoch)
        };
        // A view without members names somebody as its leader, too.
        let is_mine = view.leader == cx.me() && view.is_member(cx.me());
        let is_source =
            self.holds_without_resumption(cx.me(), view) && view.resumed_order == Some(self.log_end().epoch);
        self.noted.may_resume && (is_mine || is_source) && self.noted.note.is_some_and(fits)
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

    /// Goes on with what is in the store: it is the order up to what is noted as committed. Which requests made it is
    /// forgotten, so whatever a client of that time sends again is refused.
    pub(crate) fn resume<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, view: &View) {
        let Some(mut note) = self.noted.note else { return };
        if self.noted.is_of_journal {
            note.committed = view.resumed.map_or(note.committed, |from| from.seq.max(self.committed));
            self.discard_after(cx, note.committed);
        }
        self.commit_to(cx, note.committed);
        if self.noted.is_of_journal && !view.may_lack_writes {
            // The journal has every write, and with them the results of requests and the highest version.
            (self.noted.may_resume, self.noted.is_whole) = (false, true);
            cx.shared.counters.resumed += 1;
            return;
        }
        let is_of_history = self.journaled.taken_over >= self.view.history() || self.committed == Seq(0);
        if self.noted.is_of_journal && is_of_history {
            self.apply_readable_fragments(cx, self.view.history());
            note.version_floor = note.version_floor.max(self.version_floor);
        }
        self.committed = note.committed;
        self.ready = note.committed;
        self.log = Log::after(note.committed);
        self.recent = Recent::after(note.committed);
        // Writes that this store lacks had versions, too, and clients may know them.
        let is_certain = !view.may_lack_writes && note.is_exact();
        self.version_floor = if is_certain { note.version_floor } else { note.version_floor.after_loss() };
        if !cx.config.has_bug(Bug::ResumedSessionsNew) {
            let youngest = ClientId { born: note.youngest, draw: u32::MAX };
            self.sessions = Sessions::after(Evicted { youngest, last: note.committed });
        }
        (self.noted.may_resume, self.noted.is_whole) = (false, true);
        cx.shared.counters.resumed += 1;
    }

    /// The star goes on with what another server's store held: what this one has of the order may be of a time after that.
    pub(crate) fn forget_what_was_not_resumed<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.leave(cx);
        self.forget_order(cx);
    }

    /// Whoever is to learn from others goes on with nothing of its own, and a member with all.
    pub(crate) fn note_view(&mut self, me: ServerId) {
        self.noted.may_resume &= !self.view.learners.contains(&me) && !self.view.is_member(me);
    }

    /// Whether the store is whole and goes further in the star's order than `seq`.
    pub(crate) fn has_noted_more_than(&self, seq: Seq) -> bool {
        let began = self.view.resumed.map_or(self.view.founded, |resumed| resumed.epoch);
        let is_of_order = |note: &Note| note.is_exact() && note.founded == self.view.founded && note.epoch >= began;
        self.noted.note.filter(is_of_order).is_some_and(|note| note.whole && note.committed > seq)
    }

    /// The store is about to take over objects from another server, one by one. Until then it is as it was, and may be the one with
    /// which the star goes on, if nobody lives from whom there is anything to learn.
    pub(crate) fn note_learning<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.noted.is_whole = false;
        let is_other = |note: &&mut Note| note.whole || note.life != cx.config.incarnation;
        if let Some(note) = self.noted.note.as_mut().filter(is_other) {
            // What is uncertain stays so until this server has installed a view.
            let life = if note.is_exact() { cx.config.incarnation } else { note.life };
            (note.whole, note.life) = (false, life);
            cx.store.note(self.star, note);
        }
    }

    /// The planted bug: what a source has is noted as what is here before all of it is.
    pub(crate) fn note_source<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, committed: Seq) {
        if cx.config.has_bug(Bug::WholeIgnored) {
            let (cluster, life) = (cx.shared.cluster_mark, cx.config.incarnation);
            let (founded, epoch) = (self.view.founded, self.view.epoch);
            let (base, ready, whole) = (committed, committed, true);
            let note = Note { cluster, life, founded, epoch, base, ready, committed, whole, ..Note::default() };
            cx.store.note(self.star, &note);
            self.noted.note = Some(note);
        }
    }

    /// Nothing is left of what was noted: the star begins anew.
    pub(crate) fn forget_note<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        if self.noted.note.take().is_some() {
            cx.store.note(self.star, &Note::default());
        }
        self.noted = Noted::default();
    }

    /// Notes that the star begins without an object, and that this server has yet to ack something in it: nothing is committed before
    /// that.
    pub(crate) fn note_founding<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, view: &View) {
        let (cluster, life, founded) = (cx.shared.cluster_mark, cx.config.incarnation, view.founded);
        let note = Note { cluster, life, founded, epoch: founded, whole: true, ..Note::default() };
        cx.store.note(self.star, &note);
        (self.noted.note, self.noted.is_whole) = (Some(note), true);
    }

    /// Notes an epoch as soon as something may be committed in it: readers of the store by themselves do not wait for the end of
    /// the turn.
    pub(crate) fn note_install<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        if !cx.config.has_bug(Bug::EpochNotedLate) {
            self.note_turn(cx);
        }
    }

    /// The store holds exactly what the order up to some seq makes.
    pub(crate) fn has_learnt(&mut self) {
        self.noted.is_whole = true;
    }

    /// Notes as soon as the store has all up to the base. Whoever reads it by himself may see the very next write.
    pub(crate) fn note_wholeness<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        if !self.noted.is_whole && self.committed >= self.base {
            self.note_turn(cx);
        }
    }

    /// Notes how far this server is, before anybody hears of it.
    pub(crate) fn note_turn<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        if !self.installed {
            return;
        }
        if !self.noted.is_whole {
            let is_holder = self.view.holders().any(|holder| holder == cx.me());
            self.noted.is_whole = is_holder && self.committed >= self.base;
        }
        let whole = self.noted.is_whole;
        let (epoch, founded, cluster) = (self.view.epoch, self.view.founded, cx.shared.cluster_mark);
        let before = std::mem::replace(&mut self.noted.last_turn, (epoch, self.ready));
        let is_late = cx.config.has_bug(Bug::ReadyNotedLate) && before.0 == epoch;
        let ready = if is_late { before.1 } else { self.ready };
        let is_same = |note: &&mut Note| {
            note.epoch == epoch && note.founded == founded && note.cluster == cluster && note.whole == whole
        };
        if let Some(note) = self.noted.note.as_mut().filter(is_same) {
            if (note.ready, note.committed) != (ready, self.committed) {
                (note.ready, note.committed) = (ready, self.committed);
                cx.store.note_progress(self.star, ready, self.committed);
            }
            return;
        }
        if cx.config.has_bug(Bug::EpochNotedLate) && before.0 != epoch {
            return;
        }
        let (version_floor, youngest) = (self.version_floor, self.sessions.youngest());
        let (life, base, committed) = (cx.config.incarnation, self.base, self.committed);
        let note = Note { cluster, life, founded, epoch, base, ready, committed, version_floor, youngest, whole };
        cx.store.note(self.star, &note);
        (self.noted.note, self.noted.is_of_journal) = (Some(note), false);
    }

    /// Notes, before a write is applied, what must be known with it.
    pub(crate) fn note_bounds<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        let (version_floor, youngest) = (self.version_floor, self.sessions.youngest());
        if let Some(note) = &mut self.noted.note
            && (note.version_floor < version_floor || note.youngest < youngest)
        {
            note.version_floor = note.version_floor.max(version_floor);
            note.youngest = note.youngest.max(youngest);
            cx.store.note_bounds(self.star, note.version_floor, note.youngest);
        }
    }
}
