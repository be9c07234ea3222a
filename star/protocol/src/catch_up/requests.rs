//! The requesting side of a catch-up: chooses the next request and its source, and advances with each answer.

use bytes::Bytes;
use star_core::{
    ids::{Seq, ServerId},
    object::is_internal,
    protocol::Effects,
    replication::{catch_up::Since, retransmit::retransmit_timeout},
    store::{Availability, Store},
};

use super::{
    cold_keys::{Deferred, DeferredPart},
    kept,
    large_parts::{Ask, LargePart, allowed_bytes},
    stall::Response,
    write_limit::WriteBudget,
};
use crate::{
    config::{Bug, NodeConfig},
    context::Context,
    disk_space::Skipped,
    message::{Body, Changed, Changes, Evicted, Message},
    replica::Replica,
};

/// The number of scan parts without a new object that come between two parts of changes. One part of changes adds less than three parts
/// to the rest of the scan: its entries, its bytes, and a last value of any size.
const SCANS_PER_FOLLOW: u8 = 3;

/// The state from which a learner chooses its requests. Only the speed of a catch-up depends on it, never its result.
#[derive(Debug, Default)]
pub(crate) struct Transfer {
    /// The number of scan parts to request before the next changes.
    scans_due: u8,
    /// The number of objects that the scan has passed.
    scanned: u64,
    /// Whether requests go to the leader, because another member has dropped changes that this server needs.
    asks_leader: bool,
    /// Whether changes did not fit into the store. The scan then continues alone, because it may remove outdated objects.
    lacks_memory: bool,
    budget: WriteBudget,
    /// Set if the part of the request in flight has a value that needs a place in the queue.
    large_part: Option<LargePart>,
    pub(super) deferred: Option<Deferred>,
}

impl Transfer {
    /// Adapts to a new view, in which this server may be a learner.
    pub(super) fn on_view(&mut self, is_learner: bool) {
        self.asks_leader = false;
        self.large_part = None;
        self.deferred = None;
        if !is_learner {
            self.budget = WriteBudget::default();
        }
    }

    /// Returns whether the next part waits for its turn in the queue of large parts.
    pub(super) fn is_queued(&self) -> bool {
        self.large_part.is_some_and(|part| part.requested_at.is_none())
    }
}

impl Replica {
    /// Sends the next request, unless an answer is still to be expected.
    pub(crate) fn tend_catch_up<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.continue_catch_up(cx);
        if self.lacks_objects(cx.me())
            && self.copy.transfer.deferred.is_none()
            && !self.awaits_drop(cx.config)
            && !self.awaits_space(cx.me(), cx.store)
            && self.is_request_due(cx)
        {
            self.request_next(cx);
        }
    }

    /// Returns whether a request must be sent now. That of a large part waits for its turn, and has a longer timeout.
    fn is_request_due<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) -> bool {
        let NodeConfig { repair_after, catch_up_bytes_max, .. } = *cx.config;
        let Some(part) = self.copy.transfer.large_part.as_mut().filter(|_| !self.copy.catch_up.is_behind) else {
            return self.copy.catch_up.is_due(cx.now, repair_after);
        };
        let timeout = retransmit_timeout(repair_after, part.requests.saturating_sub(1), part.value_bytes);
        let is_due = cx.shared.large_parts.poll(self.star, part.value_bytes.into(), cx.now, catch_up_bytes_max)
            && part.requested_at.is_none_or(|at| cx.now.since(at) >= timeout);
        if is_due {
            part.requested_at = Some(cx.now);
            part.requests += 1;
        }
        is_due
    }

    /// Handles a source that has refused a part, because one of its values has `value_bytes`.
    fn on_part_refused<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, value_bytes: u32) {
        if self.copy.transfer.large_part.is_none_or(|part| part.value_bytes < value_bytes) {
            self.copy.transfer.large_part = Some(LargePart { value_bytes, requested_at: None, requests: 0 });
            self.tend_catch_up(cx);
        }
    }

    /// Repeats the request in flight, or chooses between the scan and the changes.
    fn request_next<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        let (follows, scan_waits) = match self.copy.catch_up.in_flight() {
            Some(request) => (matches!(request, Since::Writes { .. }), false),
            None => {
                let scan_waits = self.is_ahead_of_pace(cx);
                (scan_waits || (self.copy.transfer.scans_due == 0 && self.writes_behind() > 0), scan_waits)
            }
        };
        match self.follow_request().filter(|_| follows && self.may_follow(cx)) {
            Some(since) => {
                let ask = self.copy.catch_up.next_request_at(cx.now, &since);
                self.send_request(cx, ask, since);
            }
            None if scan_waits => {}
            None => self.ask_for_changes(cx),
        }
    }

    /// Whether the scan must wait for the rate limit. A joining member has no limit, because writes wait for it.
    pub(super) fn is_ahead_of_pace<S: Store, E: Effects<Message>>(&self, cx: &Context<'_, S, E>) -> bool {
        self.is_scanning() && !self.copy.catch_up.is_behind && cx.shared.copy_pace.must_wait(cx.now)
    }

    fn is_scanning(&self) -> bool {
        matches!(self.copy.catch_up.since, Some(Since::Objects { .. }))
    }

    /// Whether this is a learner that can keep up with writes. One that lacks space takes no values.
    fn may_follow<S: Store, E: Effects<Message>>(&self, cx: &Context<'_, S, E>) -> bool {
        let has_space =
            cx.store.has_disk_room() && self.disk.skipped != Skipped::InThisPass && !self.copy.transfer.lacks_memory;
        self.view.learners.contains(&cx.me()) && has_space
    }

    /// Returns the request for the next changes, if a scan is in progress.
    fn follow_request(&self) -> Option<Since> {
        self.copy_position().filter(|_| self.is_scanning()).map(|seq| Since::Writes { after: seq, objects_after: seq })
    }

    /// Returns the seq after which this server still needs the changed keys.
    fn copy_position(&self) -> Option<Seq> {
        match self.copy.catch_up.since.as_ref()? {
            Since::Objects { begun, .. } => *begun,
            Since::Writes { objects_after, .. } => Some(*objects_after),
        }
    }

    /// Returns the number of committed writes that this catch-up has yet to fetch, according to the answers so far.
    pub(crate) fn writes_behind(&self) -> u64 {
        self.copy_position().map_or(0, |position| self.copy.catch_up.goal.0.saturating_sub(position.0))
    }

    /// Returns the number of objects that the scan has passed, if one is in progress.
    pub(crate) fn objects_scanned(&self) -> Option<u64> {
        self.is_scanning().then_some(self.copy.transfer.scanned)
    }

    /// Requests the next part of the scan or, after the scan, the next changes.
    pub(crate) fn ask_for_changes<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        let (ask, since) = self.copy.catch_up.next_request(cx.now, self.committed);
        self.send_request(cx, ask, since);
    }

    pub(super) fn send_request<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        ask: u64,
        since: Since,
    ) {
        let Some(source) = self.source(cx.me()) else { return };
        let kept = match &since {
            Since::Objects { after, .. } if !self.copy.offers_nothing => {
                match self.fetch_own_keys(cx, after.as_deref()) {
                    Availability::Ready => {
                        kept::offer(cx.store, cx.config, self.star, after.as_deref(), cx.level_of(source))
                    }
                    Availability::Pending => return self.copy.transfer.deferred = Some(Deferred::Request(ask, since)),
                    _ => return,
                }
            }
            _ => Vec::new(),
        };
        let value_bytes = match self.copy.transfer.large_part {
            // Writes wait for a joining member, so it must not wait for another star.
            _ if self.copy.catch_up.is_behind => 0,
            Some(LargePart { value_bytes, requested_at: Some(_), .. }) => value_bytes,
            _ => allowed_bytes(cx.config),
        };
        let ask = Ask { number: ask, value_bytes, is_refusal: false }.encode();
        self.send(cx, source, Body::CatchUp { ask, since, kept });
    }

    /// Whom to ask: when the leader waits for this server, the leader; else a member that has less to do, another one
    /// from time to time, in case one does not answer. After a stall the leader takes its turn too.
    fn source(&self, me: ServerId) -> Option<ServerId> {
        let leader = self.view.leader;
        let is_source = |id: &ServerId| *id != me && (*id != leader || self.copy.join.has_stalled);
        let others: Vec<ServerId> = self.view.serving().filter(is_source).collect();
        if self.copy.catch_up.is_behind || self.copy.transfer.asks_leader || others.is_empty() {
            return (leader != me).then_some(leader);
        }
        self.copy.catch_up.choose_source(me, &others)
    }

    /// Returns the request with this number, unless the catch-up has moved on since. An answer is valid only at its request's position.
    pub(super) fn open_request(&self, me: ServerId, ask: u64) -> Option<Since> {
        let request = self.copy.catch_up.request(Ask::decode(ask).number).filter(|_| self.lacks_objects(me)).cloned();
        request.clone().filter(|_| request == self.copy.catch_up.since || request == self.follow_request())
    }

    /// Handles a source that has dropped the requested changes. A member that joined or restarted recently has few of them, so the scan
    /// starts again only if the leader has dropped them too.
    pub(crate) fn on_too_old<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        from: ServerId,
        ask: u64,
    ) {
        if self.open_request(cx.me(), ask).is_none() {
            return;
        }
        if let Ask { value_bytes, is_refusal: true, .. } = Ask::decode(ask) {
            self.on_part_refused(cx, value_bytes);
        } else if from == self.view.leader {
            self.forget_order(cx);
            self.ask_for_changes(cx);
        } else if !std::mem::replace(&mut self.copy.transfer.asks_leader, true) {
            self.request_next(cx);
        }
    }

    /// Handles a part of what this server lacks.
    pub(crate) fn on_changes<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        ask: u64,
        changes: Changes,
        values: &Bytes,
    ) {
        self.on_part(cx, DeferredPart { ask, changes, values: values.clone(), fetched: 0 });
    }

    pub(super) fn on_part<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, part: DeferredPart) {
        let Some(request) = self.open_request(cx.me(), part.ask) else { return };
        if self.copy.transfer.large_part.take().is_some() {
            cx.shared.large_parts.leave(self.star);
        }
        self.copy.join.response = Response::Useless;
        let committed = part.changes.committed;
        if self.has_recorded_beyond(committed) && !cx.config.has_bug(Bug::OlderSourceTaken) {
            return; // The source has yet to apply what clients may know from here. It is asked again.
        }
        let Some(DeferredPart { changes, values, .. }) = self.with_own_keys(cx, &request, part) else { return };
        let values = &values;
        let before = self.copy_position();
        let next = match (&request, self.is_scanning()) {
            (Since::Objects { .. }, _) => self.take_scanned(cx, changes, values),
            (Since::Writes { .. }, true) => self.take_followed(cx, changes, values),
            (Since::Writes { .. }, false) => self.take_last_changes(cx, changes, values),
        };
        let Some(next) = next else { return };
        self.record_source_early(cx, committed);
        let is_complete = cx.config.has_bug(Bug::EarlyPromotion) || self.copy.catch_up.is_complete(&next, committed);
        let has_moved = !is_complete && self.copy.catch_up.advance(next);
        if has_moved && !self.copy.catch_up.is_exact() {
            self.copy.join.count_part();
        }
        if is_complete {
            self.copy.join.response = Response::Missing;
            self.now_exact(cx, committed);
        }
        let is_caught_up = self.writes_behind() == 0;
        if is_caught_up {
            self.copy.transfer.asks_leader = false;
            self.copy.transfer.budget = WriteBudget::default();
        } else if let (Since::Writes { .. }, Some(before), Some(position)) = (request, before, self.copy_position())
            && (before < position && position < committed)
        {
            self.copy.transfer.budget.add(position.0 - before.0, self.copy.catch_up.goal);
        }
        // A learner that makes no progress lets its limit expire.
        if let Some(position) = self.copy_position().filter(|_| (has_moved || is_caught_up) && self.may_follow(cx)) {
            self.send_write_limit(cx, self.copy.transfer.budget.limit(cx.config, &self.copy.recent, position));
        }
        let has_more =
            if self.is_scanning() { !self.is_ahead_of_pace(cx) || (has_moved && !is_caught_up) } else { has_moved };
        if has_more {
            self.request_next(cx);
        }
    }

    /// Applies a part of the scan. Returns the next position, or `None` if the catch-up does not advance to it.
    fn take_scanned<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        changes: Changes,
        values: &Bytes,
    ) -> Option<Since> {
        if !kept::are_here(cx.store, cx.config, &changes.objects) {
            self.copy.catch_up.goal = self.copy.catch_up.goal.max(changes.committed);
            self.copy.offers_nothing = true;
            self.ask_for_changes(cx);
            return None;
        }
        let changes = self.skip_values(cx, changes, values)?;
        let count = changes.objects.iter().filter(|changed| !is_internal(changed.key.as_str())).count();
        let next = changes.next.clone();
        let new_bytes = new_bytes(cx.store, &changes.objects);
        self.take_or_count(cx, changes, values)?;
        cx.shared.copy_pace.took(cx.now, new_bytes, cx.config.copy_bytes_per_second);
        let transfer = &mut self.copy.transfer;
        transfer.scanned += count as u64;
        transfer.scans_due = if new_bytes > 0 { 0 } else { transfer.scans_due.saturating_sub(1) };
        if matches!(next, Since::Writes { .. }) {
            // The request results come next. They do not advance the position, so they would add nothing to the budget.
            transfer.scanned = 0;
            transfer.budget = WriteBudget::default();
            transfer.lacks_memory = false;
        }
        Some(next)
    }

    /// Applies changes between two parts of the scan. Returns the position of the scan, with a later seq.
    fn take_followed<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        mut changes: Changes,
        values: &Bytes,
    ) -> Option<Since> {
        let (Some(Since::Objects { after: key, .. }), Since::Writes { after, .. }) =
            (&self.copy.catch_up.since, &changes.next)
        else {
            return None;
        };
        let next = Since::Objects { begun: Some(*after), after: key.clone() };
        if !self.may_follow(cx) {
            return None; // The disk has filled up since the request.
        }
        self.copy.catch_up.goal = self.copy.catch_up.goal.max(changes.committed);
        if !changes.objects.is_empty() && !cx.config.has_bug(Bug::ChangesLostInScan) {
            // The request results and the list of recent changes start at the end of the scan.
            changes.remembered = Vec::new();
            changes.evicted = Evicted::default();
            changes.objects.iter_mut().for_each(|changed| changed.seq = Seq(0));
            // `take_part` and the journal tell changes from a range of keys by this position.
            let request = self.follow_request();
            let scan = std::mem::replace(&mut self.copy.catch_up.since, request);
            let taken = self.take_or_count(cx, changes, values);
            self.copy.catch_up.since = scan;
            self.copy.transfer.lacks_memory = taken.is_none();
            taken?;
        }
        self.copy.transfer.scans_due = SCANS_PER_FOLLOW;
        Some(next)
    }

    /// Applies changes and request results after the scan. Returns the next position.
    fn take_last_changes<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        changes: Changes,
        values: &Bytes,
    ) -> Option<Since> {
        let Since::Writes { after, objects_after } = changes.next else { return None };
        let changes = self.skip_values(cx, changes, values)?;
        self.take_or_count(cx, changes, values)?;
        // A source answers `TooOld` unless it has the changes from `objects_after` on.
        Some(Since::Writes { after, objects_after: objects_after.max(after) })
    }

    /// Applies a part, or counts that the store is full. The part is then requested again.
    fn take_or_count<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        changes: Changes,
        values: &Bytes,
    ) -> Option<()> {
        let is_taken = self.take_part(cx, changes, values);
        if !is_taken {
            cx.shared.counters.no_space += 1;
            self.copy.join.response = Response::TooLarge;
        }
        is_taken.then_some(())
    }
}

/// Returns the size of the values that the store lacks. Only these count towards the rate limit: writes could add others without end.
fn new_bytes(store: &impl Store, objects: &[Changed]) -> usize {
    let bytes = |changed: &Changed| {
        let object = changed.object.filter(|object| !object.is_kept)?;
        (store.look_up(&changed.key).0 != Some(object.version)).then_some(object.value_bytes as usize)
    };
    objects.iter().filter_map(bytes).sum()
}
