//! Decides what a learner does with a reply, and advances its position once the part is applied.

use bytes::Bytes;
use star_core::{
    ids::{Seq, ServerId},
    object::is_internal,
    replication::catch_up::Since,
    store::Store,
    time::Time,
};

use super::{Decision, LargePart, Learner};
use crate::{
    catch_up::{CopyPace, RecentChanges, kept, stall::Response, write_limit::WriteBudget},
    config::{Bug, NodeConfig},
    context::Facts,
    message::{Changed, Changes, Content, Evicted},
    retransmit::Backoff,
};

/// The number of scan parts without a new object that come between two parts of changes. One part of changes adds less than three parts
/// to the rest of the scan: its entries, its bytes, and a last value of any size.
const SCANS_PER_FOLLOW: u8 = 3;

/// A source's reply.
#[derive(Debug)]
pub(crate) struct Reply {
    ask: u64,
    pub(crate) changes: Changes,
    values: Bytes,
    /// The number of its keys that have been in memory.
    pub(super) fetched: usize,
}

impl Reply {
    pub(crate) fn new(ask: u64, changes: Changes, values: Bytes) -> Self {
        Self { ask, changes, values, fetched: 0 }
    }
}

/// A part as the store and the journal get it.
#[derive(Clone, Debug)]
pub(crate) struct Part {
    /// The position before it, which tells a range of keys from changes.
    pub(crate) since: Option<Since>,
    pub(crate) changes: Changes,
    pub(crate) values: Bytes,
}

/// The step that a learner takes once a part is applied.
pub(crate) struct Step {
    kind: Kind,
    before: Option<Seq>,
    next: Since,
    /// The last write that the source has applied.
    pub(crate) committed: Seq,
}

impl Step {
    /// Returns whether the step ends at `seq` or later, or with the source's last write. `None` during a scan.
    pub(crate) fn follows_up_to(&self, seq: Seq) -> Option<bool> {
        let Since::Writes { after, .. } = self.next else { return None };
        (self.kind == Kind::LastChanges).then(|| after >= seq.min(self.committed))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A part of the scan, with its number of objects, and the size of the values that the store lacked.
    Scan { objects: u64, new_bytes: usize },
    /// Changes between two parts of the scan.
    Follow,
    /// Changes and request results after the scan.
    LastChanges,
}

/// What a step has achieved.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Advance {
    None,
    Moved,
    /// The replica holds the star as it was at [`Step::committed`].
    Complete,
}

impl Learner {
    /// Handles a source that has refused a part, because one of its values is too long.
    pub(crate) fn on_refusal<S>(&mut self, facts: &Facts<'_, S>, ask: u64, value_bytes: u32) -> Option<Decision> {
        self.open_request(facts, ask)?;
        self.transfer.large_part.is_none_or(|part| part.value_bytes < value_bytes).then(|| {
            self.transfer.large_part = Some(LargePart { value_bytes, requests: Backoff::default() });
            Decision::Poll
        })
    }

    /// Handles a source that has dropped the requested changes. A member that joined or restarted recently has few of them, so the scan
    /// starts again only if the leader has dropped them too.
    pub(crate) fn on_too_old(&mut self, facts: &Facts<'_, impl Store>, from: ServerId, ask: u64) -> Option<Decision> {
        self.open_request(facts, ask)?;
        if from == facts.view.leader {
            Some(Decision::Restart)
        } else if std::mem::replace(&mut self.transfer.asks_leader, true) {
            None
        } else {
            self.request_next(facts)
        }
    }

    /// Returns the open request that a reply answers, and whether that had a place in the queue of large parts, which it no longer needs.
    pub(crate) fn accept<S>(&mut self, facts: &Facts<'_, S>, reply: &Reply) -> Option<(Since, bool)> {
        let request = self.open_request(facts, reply.ask)?;
        self.join.record(Response::Useless);
        Some((request, self.transfer.large_part.take().is_some()))
    }

    /// Handles a reply whose keys are in memory.
    pub(super) fn take(&mut self, facts: &Facts<'_, impl Store>, request: &Since, reply: Reply) -> Option<Decision> {
        let Reply { changes, values, .. } = reply;
        let part = Box::new(Part { since: self.catch_up.since.clone(), changes, values });
        match (request, self.is_scanning()) {
            (Since::Objects { .. }, _) => self.on_scanned(facts, part),
            (Since::Writes { .. }, true) => self.on_followed(facts, part),
            (Since::Writes { .. }, false) => self.on_last_changes(facts, part),
        }
    }

    fn step(&self, kind: Kind, next: Since, changes: &Changes) -> Step {
        Step { kind, before: self.position(), next, committed: changes.committed }
    }

    fn on_scanned(&mut self, facts: &Facts<'_, impl Store>, part: Box<Part>) -> Option<Decision> {
        if !kept::are_here(facts.store, facts.config, &part.changes.objects) {
            self.raise_goal(part.changes.committed);
            self.offers_nothing = true;
            return self.request_at_position(facts);
        }
        Some(self.apply_or_skip(facts, part, |changes| {
            let objects = changes.objects.iter().filter(|changed| !is_internal(changed.key.as_str())).count() as u64;
            let new_bytes = new_bytes(facts.store, &changes.objects);
            self.step(Kind::Scan { objects, new_bytes }, changes.next.clone(), changes)
        }))
    }

    /// The next position is that of the scan, with a later seq.
    fn on_followed(&mut self, facts: &Facts<'_, impl Store>, mut part: Box<Part>) -> Option<Decision> {
        let Some(Since::Objects { after: key, .. }) = &part.since else { return None };
        let Since::Writes { after, .. } = &part.changes.next else { return None };
        let step = self.step(Kind::Follow, Since::Objects { begun: Some(*after), after: key.clone() }, &part.changes);
        if !self.may_follow(facts) {
            return None; // The disk has filled up since the request.
        }
        self.raise_goal(step.committed);
        part.since = self.follow_request();
        let changes = &mut part.changes;
        // The request results and the list of recent changes start at the end of the scan.
        changes.remembered = Vec::new();
        changes.evicted = Evicted::default();
        changes.objects.iter_mut().for_each(|changed| changed.seq = Seq(0));
        let is_applied = !changes.objects.is_empty() && !facts.config.has_bug(Bug::ChangesLostInScan);
        Some(Decision::Apply(is_applied.then_some(part), step))
    }

    fn on_last_changes(&self, facts: &Facts<'_, impl Store>, part: Box<Part>) -> Option<Decision> {
        let Since::Writes { after, objects_after } = part.changes.next else { return None };
        // A source answers `TooOld` unless it has the changes from `objects_after` on.
        let next = Since::Writes { after, objects_after: objects_after.max(after) };
        Some(self.apply_or_skip(facts, part, |changes| self.step(Kind::LastChanges, next, changes)))
    }

    /// Records that the part of a step does not fit into the store. It is then requested again.
    pub(crate) fn on_store_full(&mut self, step: &Step) {
        self.join.record(Response::TooLarge);
        self.transfer.lacks_memory |= step.kind == Kind::Follow;
    }

    /// Takes a step whose part is applied.
    pub(crate) fn advance(&mut self, now: Time, config: &NodeConfig, pace: &mut CopyPace, step: &Step) -> Advance {
        let transfer = &mut self.transfer;
        match step.kind {
            Kind::Scan { objects, new_bytes } => {
                pace.took(now, new_bytes, config.copy_bytes_per_second);
                transfer.scanned += objects;
                transfer.scans_due = if new_bytes > 0 { 0 } else { transfer.scans_due.saturating_sub(1) };
                if matches!(step.next, Since::Writes { .. }) {
                    // The request results come next. They do not advance the position, so they would add nothing to the budget.
                    transfer.scanned = 0;
                    transfer.budget = WriteBudget::default();
                    transfer.lacks_memory = false;
                }
            }
            Kind::Follow => transfer.scans_due = SCANS_PER_FOLLOW,
            Kind::LastChanges => {}
        }
        if config.has_bug(Bug::EarlyPromotion) || self.catch_up.is_complete(&step.next, step.committed) {
            self.join.record(Response::Missing);
            return Advance::Complete;
        }
        if !self.catch_up.advance(step.next.clone()) {
            return Advance::None;
        }
        if !self.is_exact() {
            self.join.count_part();
        }
        Advance::Moved
    }

    /// Updates the budget after a step. Returns the last seq that the leader may assign, unless the learner lets its limit expire.
    pub(crate) fn renew_limit(
        &mut self,
        facts: &Facts<'_, impl Store>,
        recent: &RecentChanges,
        step: &Step,
        advance: Advance,
    ) -> Option<Seq> {
        let is_caught_up = self.writes_behind() == 0;
        if is_caught_up {
            self.transfer.asks_leader = false;
            self.transfer.budget = WriteBudget::default();
        } else if let (Kind::Follow | Kind::LastChanges, Some(before), Some(position)) =
            (step.kind, step.before, self.position())
            && (before < position && position < step.committed)
        {
            self.transfer.budget.add(position.0 - before.0, self.catch_up.goal);
        }
        let has_progress = advance == Advance::Moved || is_caught_up;
        let position = self.position().filter(|_| has_progress && self.may_follow(facts))?;
        Some(self.transfer.budget.limit(facts.config, recent, position))
    }

    /// Requests the next part after a step, unless that must wait for a tick.
    pub(crate) fn request_more(&mut self, facts: &Facts<'_, impl Store>, advance: Advance) -> Option<Decision> {
        let has_moved = advance == Advance::Moved;
        let has_more = if self.is_scanning() {
            !self.is_ahead_of_pace(facts) || (has_moved && self.writes_behind() > 0)
        } else {
            has_moved
        };
        if has_more { self.request_next(facts) } else { None }
    }
}

/// Returns the size of the values that the store lacks. Only these count towards the rate limit: writes could add others without end.
fn new_bytes(store: &impl Store, objects: &[Changed]) -> usize {
    let bytes = |changed: &Changed| {
        let object = changed.object?;
        let Content::Value { bytes } = object.content else { return None };
        (store.look_up(&changed.key).0 != Some(object.version)).then_some(bytes as usize)
    };
    objects.iter().filter_map(bytes).sum()
}
