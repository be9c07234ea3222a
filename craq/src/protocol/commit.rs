//! What the tail has is committed (§2.3): it applies a write as soon as it has all of it, and acknowledgements tell the
//! others, which apply it then and answer its client where they are its origin.

use star_core::{
    error::ErrorCode,
    ids::{Seq, ServerId},
    message::ResponseBody,
    protocol::Effects,
    store::{Modified, Objects},
};

use super::{
    config::Bug,
    context::Context,
    message::{Message, Outcome},
    pending::Pending,
    replica::Replica,
};

impl Replica {
    /// Something has come: at the tail it is committed by that.
    pub(crate) fn advance<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        if self.installed && self.is_tail(cx.me()) {
            self.commit_to(cx, self.ready());
            self.answer_questions(cx);
        } else if cx.config.has_bug(Bug::AckBeforeTail) {
            self.ack_due = true;
        }
    }

    /// What this server says to be committed.
    pub(crate) fn acknowledged<S: Objects, E: Effects<Message>>(&self, cx: &Context<'_, S, E>) -> Seq {
        if cx.config.has_bug(Bug::AckBeforeTail) { self.ready() } else { self.committed }
    }

    /// Another node says what is committed. It is of this epoch, and this server has taken over the order, so its log
    /// holds the same writes up to there.
    pub(crate) fn on_ack<S: Objects, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        from: ServerId,
        committed: Seq,
    ) {
        if self.installed && self.peers.contains(&from) {
            self.commit_to(cx, committed);
        }
    }

    /// Applies the writes up to `seq`, which the tail has, in order.
    pub(crate) fn commit_to<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, seq: Seq) {
        let seq = seq.min(self.ready());
        let writes = self.log.iter_after(self.committed).take_while(|(own, _)| *own <= seq);
        cx.store.prefetch_commits(writes.map(|(_, pending)| (pending.hint, pending.place)));
        while self.committed < seq {
            let Some(pending) = self.log.pop() else { break };
            self.committed = self.committed.next();
            self.ack_due = true;
            self.apply(cx, self.committed, pending);
        }
        cx.store.free_replaced();
    }

    /// Applies one committed write and answers its client if this server is its origin.
    fn apply<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, seq: Seq, pending: Pending) {
        cx.shared.counters.committed += 1;
        let Pending { entry, place, hint, .. } = pending;
        if let Some(version) = entry.effect() {
            let written = (version, Modified::NONE);
            self.dirty.apply(cx.store, seq, (&entry.key, hint), place, written);
        }
        if let Some(name) = entry.remembered_as() {
            self.sessions.settle(seq, name, entry.outcome, cx.config.requests_max);
        }
        self.note_settled(cx, &entry);
        if entry.write.origin == cx.me() {
            self.finish_own(cx, entry.write.number, &self.response(entry.outcome, cx.config.stars));
        }
        if entry.effect().is_some() {
            self.changes.push(seq, entry.key, cx.config.changes_max);
        }
    }

    /// Gives up the pending writes after `keep`: they are not of the order. Own ones among them go to the head again.
    pub(crate) fn cut_after<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, keep: Seq) {
        let cut = self.log.cut_after(keep);
        if cut.is_empty() {
            return;
        }
        for (index, Pending { entry, .. }) in cut.iter().enumerate().rev() {
            if let Some(name) = entry.remembered_as() {
                self.sessions.take_back(Seq(self.log.last().0 + 1 + index as u64), name);
            }
        }
        self.find_dirty();
        for Pending { entry, place, .. } in cut {
            if let Some(place) = place {
                cx.store.discard(place);
            }
            if entry.effect().is_some() && !self.dirty.contains_key(&entry.key) {
                cx.store.mark_clean(&entry.key);
            }
            if entry.write.origin == cx.me()
                && let Some(own) = self.own.get_mut(&entry.write.number)
            {
                own.seq = None;
                self.forward_due.push(entry.write.number);
            }
        }
    }

    /// The planted mistake of a new tail: what it had pending is forgotten, and its keys called clean.
    pub(crate) fn forget_pending<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        while let Some(Pending { entry, place, .. }) = self.log.pop() {
            if let Some(place) = place {
                cx.store.discard(place);
            }
            cx.store.mark_clean(&entry.key);
        }
        self.dirty.clear();
        self.committed = self.log.last();
    }

    /// Returns what the client is told.
    fn response(&self, outcome: Outcome, stars: u16) -> ResponseBody {
        match outcome {
            Outcome::Written(version) => ResponseBody::Written { version },
            Outcome::Conflict(version) => ResponseBody::Conflict { version },
            Outcome::NotFound => ResponseBody::NotFound,
            Outcome::Forgotten => self.sessions.refusal(self.star, stars, self.committed),
            Outcome::Incomplete => ResponseBody::error(ErrorCode::BadRequest, "CRAQ stores no objects with chunks"),
            Outcome::NoSpace => {
                let text = "the write was not applied: the store of the chain's head is nearly full. \
                        Delete objects, or start the nodes with a larger --capacity";
                ResponseBody::error(ErrorCode::NoSpace, text)
            }
        }
    }
}
