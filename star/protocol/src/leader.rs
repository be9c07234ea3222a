//! The leader gives each write its place in the order, its version and its outcome.

use star_core::{
    ids::Version,
    store::{Hint, StoredEncoding, prelude::*},
};

use super::{
    config::Bug,
    context::{Context, Io},
    message::{Operation, Outcome, Stamp, WriteHead, WriteId},
    min_copies,
    replica::{Buffered, Replica},
    sessions::Standing,
};

impl Replica {
    /// Stamps a write that is complete here, unless it has a stamp or must wait for copies, keys, a learner or space. Only called at the
    /// leader, once installed.
    pub(crate) fn stamp(&mut self, cx: &mut Context<'_, impl Io>, id: WriteId) {
        if self.awaits_copies(cx, id) || !self.has_keys_for(cx, id) {
            return;
        }
        if cx.store.catalog(self.star).has_deadlines() {
            self.expire_before(cx, id);
        }
        let Some(write) = self.buffer.get(&id).filter(|write| write.seq.is_none()) else { return };
        if self.copy.write_limits.is_reached(self.order.last()) {
            cx.shared.counters.writes_delayed += u64::from(self.copy.write_limits.delay(id));
            return;
        }
        let (value_bytes, mut hint) = (u64::from(write.head.value_bytes), write.hint);
        let stamp = match self.sessions.judge(&write.head, || self.order.last().next(), cx.config.planted_bug()) {
            Standing::Done(outcome) => Stamp { write: id, outcome, repeat: true },
            Standing::Forgotten => Stamp { write: id, outcome: Outcome::Forgotten, repeat: false },
            Standing::New => {
                let Some(has_space) = self.has_space(cx, &write.head) else { return self.ask_for_space(cx, id) };
                Stamp { write: id, outcome: self.decide(cx, &write.head, has_space, &mut hint), repeat: false }
            }
        };
        if stamp.effect().is_some() && !self.space.inquiries.contains_key(&id) {
            self.promised_bytes += value_bytes;
            cx.shared.promised_bytes += value_bytes;
        }
        let seq = self.order.push(stamp);
        if let Some(write) = self.buffer.get_mut(&id) {
            (write.seq, write.hint) = (Some(seq), hint);
        }
        cx.shared.counters.stamped += 1;
        // `ready` follows at once, because the decision about the next write rests on the dirty marks of this one.
        self.advance_ready(cx, None);
    }

    /// Returns whether a write must wait, because the view has too few holders. The leader's own deletes continue: no client waits for
    /// them, any other copy would repeat them, and reads wait for an expiry.
    #[inline]
    fn awaits_copies(&self, cx: &Context<'_, impl Io>, id: WriteId) -> bool {
        self.copy_shortage.exists()
            && !cx.config.has_bug(Bug::OrderedBelowMinimum)
            && self.buffer.get(&id).is_none_or(|write| !write.is_own || write.asker.is_some())
    }

    /// Refuses this origin's writes that wait for copies, once the shortage has lasted.
    pub(crate) fn refuse_without_copies(&mut self, cx: &mut Context<'_, impl Io>) {
        if !self.copy_shortage.has_lasted(cx.now) || !self.installed {
            return;
        }
        let leads = self.view.is_leader();
        for id in self.buffer.ids_where(|write| write.seq.is_none() && write.asker.is_some()) {
            let Some(write) = self.buffer.get_mut(&id) else { continue };
            // Another leader may have stamped the write, or may still do so.
            let may_be_applied = !leads || write.epoch < self.view.epoch;
            if let Some(asker) = write.asker.take() {
                let refusal = min_copies::refusal(cx.shared.cluster.as_deref(), &self.view, may_be_applied);
                cx.answer(asker, &refusal, &[]);
            }
            self.drop_write(cx, id);
        }
    }

    /// What comes of a write that is next in the order. `hint` becomes the place of its key in the store.
    fn decide(&self, cx: &mut Context<'_, impl Io>, head: &WriteHead, has_space: bool, hint: &mut Hint) -> Outcome {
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
        match head.operation {
            Operation::Delete if self.is_referenced_chunk(cx, &head.key) => return Outcome::Conflict(latest),
            Operation::Set(StoredEncoding::Extended) if !self.has_chunks(cx, head) => return Outcome::Incomplete,
            _ => {}
        }
        // Marked at once: what cannot be marked here must not be stamped.
        if !has_space {
            cx.shared.counters.no_space += 1;
            self.report_full_disk(cx, head.id);
            return Outcome::NoSpace;
        }
        let Ok(marked) = cx.store.mark_dirty(&head.key, found) else { return Outcome::NoSpace };
        *hint = marked;
        let floor = match base {
            _ if cx.config.has_bug(Bug::VersionFloorForgotten) => Version(0),
            Version(0) => self.version_floor,
            // Lost writes may have given this key later versions than it has.
            _ => self.version_floor.round(),
        };
        Outcome::Written(base.max(floor).max(head.condition.version_floor()).next())
    }

    /// Refuses a write for which this leader has no room. Nobody needs its value for that.
    pub(crate) fn refuse_unheld(&mut self, cx: &mut Context<'_, impl Io>, head: &WriteHead) {
        if self.awaits_copies(cx, head.id) {
            return; // The stamp of a retry would acknowledge it.
        }
        let stamp = self.sessions.judge(head, || self.order.last().next(), cx.config.planted_bug()).refusal(head.id);
        self.add_stamp(stamp);
        self.advance(cx);
    }

    /// A write that this leader stamped is applied: its room is not promised any more.
    #[inline]
    pub(crate) fn note_settled(&mut self, cx: &mut Context<'_, impl Io>, value_bytes: u32, stamp: &Stamp) {
        let was_asked = !self.space.inquiries.is_empty() && self.space.inquiries.remove(&stamp.write).is_some();
        if stamp.effect().is_some() && self.promised_bytes > 0 && !was_asked {
            let bytes = u64::from(value_bytes).min(self.promised_bytes);
            self.promised_bytes -= bytes;
            cx.shared.promised_bytes -= bytes;
        }
    }

    /// Finds anew what this server has promised as the leader of this star; nothing if it is not.
    pub(crate) fn recount_promised(&mut self, cx: &mut Context<'_, impl Io>) {
        cx.shared.promised_bytes -= self.promised_bytes;
        self.promised_bytes = 0;
        self.reset_space();
        if self.installed && self.view.is_leader() {
            let stamps = self.order.iter_after(self.order.committed()).filter(|(_, stamp)| stamp.effect().is_some());
            let writes = stamps.filter_map(|(_, stamp)| self.buffer.get(&stamp.write));
            self.promised_bytes = writes.map(|write| u64::from(write.head.value_bytes)).sum();
            cx.shared.promised_bytes += self.promised_bytes;
        }
    }

    /// Stamps what came before this server could: at the leader, when it has installed its view.
    pub(crate) fn stamp_waiting(&mut self, cx: &mut Context<'_, impl Io>) {
        let epoch = self.view.epoch;
        let is_waiting =
            |write: &Buffered| write.seq.is_none() && write.is_complete() && (write.epoch == epoch || write.is_own);
        for id in self.buffer.ids_where(is_waiting) {
            self.stamp(cx, id);
        }
    }
}
