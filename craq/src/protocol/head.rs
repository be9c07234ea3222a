//! The head gives each write its place in the order, its version and its outcome (§2.2, §2.3); test-and-set is decided
//! here as well (§4.1.1).

use std::collections::BTreeSet;

use bytes::Bytes;
use star::protocol::sessions::{Name, Standing};
use star_core::{
    ids::{Seq, Version},
    protocol::Effects,
    store::{Hint, Objects, Place},
};

use super::{
    config::Bug,
    context::Context,
    message::{Entry, ForwardedWrite, Message, Operation, Outcome, WriteId},
    pending::Pending,
    replica::Replica,
};

/// A write that the head is to order.
pub(crate) struct Write {
    pub(crate) id: WriteId,
    pub(crate) head: ForwardedWrite,
    pub(crate) value: Bytes,
}

/// Which writes of one origin need no decision any more. They come in order but for those that were lost.
#[derive(Debug, Default)]
pub(crate) struct Decided {
    /// Those with lower numbers.
    below: u64,
    /// Those among the others.
    after: BTreeSet<u64>,
}

impl Decided {
    /// The origin says that its writes below `oldest` are finished.
    pub(crate) fn finished_below(&mut self, oldest: u64) {
        if oldest > self.below {
            self.below = oldest;
            self.after = self.after.split_off(&oldest);
            self.close_up();
        }
    }

    /// Notes a write as decided; false if it was before.
    pub(crate) fn take(&mut self, number: u64) -> bool {
        if number == self.below {
            self.below += 1;
        } else if number < self.below || !self.after.insert(number) {
            return false;
        }
        self.close_up();
        true
    }

    fn close_up(&mut self) {
        while self.after.first() == Some(&self.below) {
            self.after.pop_first();
            self.below += 1;
        }
    }
}

impl Replica {
    /// Gives a write the next place. Only called at the head, once installed.
    pub(crate) fn decide<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, write: Write) {
        let Write { id, head, value } = write;
        let name = Name::of(&head.request_id).filter(|_| !cx.config.has_bug(Bug::RequestIdForgotten));
        let standing = name.map_or(Standing::New, |name| self.sessions.judge(name, || self.log.last().next(), None));
        let mut place = None;
        let mut hint = Hint::default();
        let outcome = match standing {
            Standing::Done(outcome) => outcome,
            Standing::Forgotten => Outcome::Forgotten,
            Standing::New => self.judge(cx, &head, &value, &mut place, &mut hint),
        };
        let mut entry = Entry {
            epoch: self.view.epoch,
            write: id,
            request_id: head.request_id,
            key: head.key,
            operation: head.operation,
            outcome,
            repeat: matches!(standing, Standing::Done(_)),
            value_bytes: 0,
        };
        if place.is_some() {
            entry.value_bytes = value.len() as u32;
            self.promised_bytes += u64::from(entry.value_bytes);
            cx.shared.promised_bytes += u64::from(entry.value_bytes);
        }
        let received_bytes = entry.value_bytes;
        cx.shared.counters.ordered += 1;
        self.enter(cx, Pending { entry, place, hint, received_bytes, since: cx.now });
        self.down.keep_fresh(self.log.last(), 0, value);
        self.advance(cx);
    }

    /// What comes of a write that is next in the order. A value that is to be written gets its place in the store, and
    /// its key its mark: what cannot be kept here must not be ordered.
    fn judge<S: Objects, E: Effects<Message>>(
        &self,
        cx: &mut Context<'_, S, E>,
        head: &ForwardedWrite,
        value: &[u8],
        place: &mut Option<Place>,
        hint: &mut Hint,
    ) -> Outcome {
        let (committed, found) = cx.store.look_for(&head.key);
        let committed = committed.unwrap_or_default();
        let latest = self.dirty.get(&head.key).map_or(committed, |dirty| dirty.version);
        if !head.condition.holds(latest) {
            return Outcome::Conflict(latest);
        }
        let base = if cx.config.has_bug(Bug::VersionReused) { committed } else { latest };
        if head.operation == Operation::Delete && latest == Version(0) {
            return Outcome::NotFound;
        }
        if let Operation::Set(encoding) = head.operation {
            if !self.has_room(cx, value.len() as u64) {
                return Outcome::NoSpace;
            }
            let Ok(room) = cx.store.place(&head.key, encoding, value.len()) else { return Outcome::NoSpace };
            cx.store.fill(room, 0, value);
            *place = Some(room);
        }
        let Some(marked) = cx.mark_dirty(&head.key, found) else {
            if let Some(room) = place.take() {
                cx.store.discard(room);
            }
            return Outcome::NoSpace;
        };
        *hint = marked;
        let base = if base == Version(0) { self.version_floor } else { base };
        Outcome::Written(base.max(head.condition.version_floor()).next())
    }

    /// Whether an object can be ordered, so that every node of the chain will have room for it. Heads of other chains
    /// give the same room away at the same time, so each has its part of what is free.
    fn has_room<S: Objects, E: Effects<Message>>(&self, cx: &Context<'_, S, E>, value_bytes: u64) -> bool {
        let usage = cx.store.usage();
        let promised_bytes = cx.shared.promised_bytes;
        let free_bytes = usage.capacity_bytes.saturating_sub(usage.used_bytes) + promised_bytes;
        let heads = self.view.members.len().min(cx.config.stars.into()).max(1);
        promised_bytes + value_bytes <= free_bytes / heads as u64
    }

    /// A value that this head ordered is applied or given up: its room is not promised any more.
    pub(crate) fn note_settled<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, entry: &Entry) {
        let bytes = u64::from(entry.value_bytes).min(self.promised_bytes);
        self.promised_bytes -= bytes;
        cx.shared.promised_bytes -= bytes;
    }

    /// Finds anew what this server has promised as the head, and which writes it need not order again.
    pub(crate) fn begin_as_head<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.decided.clear();
        for (_, pending) in self.log.iter() {
            let id = pending.entry.write;
            self.decided.entry(id.origin).or_default().take(id.number);
        }
        self.promised_bytes = self.log.iter().map(|(_, pending)| u64::from(pending.entry.value_bytes)).sum();
        cx.shared.promised_bytes += self.promised_bytes;
    }

    /// This server may not be the head any more.
    pub(crate) fn end_as_head<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.decided.clear();
        cx.shared.promised_bytes -= std::mem::take(&mut self.promised_bytes);
    }

    /// The seqs of this server's own writes in the log, found anew.
    pub(crate) fn tie_own(&mut self, me: star_core::ServerId, entry: &Entry, seq: Seq) {
        if entry.write.origin == me
            && let Some(own) = self.own.get_mut(&entry.write.number)
        {
            own.seq = Some(seq);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_number_is_decided_once_whatever_the_order() {
        let mut decided = Decided::default();
        decided.finished_below(100);
        assert!(!decided.take(99), "finished before");
        assert!(decided.take(100) && decided.take(102) && !decided.take(102));
        assert_eq!((decided.below, decided.after.len()), (101, 1));
        assert!(decided.take(101) && !decided.take(101));
        assert_eq!((decided.below, decided.after.len()), (103, 0));
        assert!(decided.take(110));
        decided.finished_below(110);
        assert_eq!((decided.below, decided.after.len()), (111, 0));
    }
}
