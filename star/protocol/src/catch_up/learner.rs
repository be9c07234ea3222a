//! The requesting side of a catch-up: holds its position, and chooses the next request and its source.

mod full_disk;
mod own_keys;
mod replies;

use star_core::{
    ids::{Seq, ServerId, StarId},
    key::Key,
    replication::catch_up::{CatchUp, Since},
    store::{Availability, Store},
    time::Time,
};

use self::{
    full_disk::Skipped,
    own_keys::{Deferred, fetch_own_keys},
};
pub(crate) use self::{
    full_disk::{is_retry_due, learns_without_space},
    replies::{Advance, Part, Reply, Step},
};
use super::{
    kept,
    large_parts::{LargePartQueue, allowed_bytes},
    stall::JoinProgress,
    write_limit::WriteBudget,
};
use crate::{config::NodeConfig, context::Facts, message::Body, retransmit::Backoff};

/// The catch-up of one star at a learner or a joining member.
#[derive(Debug, Default)]
pub(crate) struct Learner {
    catch_up: CatchUp,
    transfer: Transfer,
    join: JoinProgress,
    skipped: Skipped,
    /// Whether an object that this server had offered was not there. It then offers none any more.
    offers_nothing: bool,
    /// Parts that the position includes, and that are applied together with the next one.
    staged: Vec<Part>,
}

/// The state from which a learner chooses its requests. Only the speed of a catch-up depends on it, never its result.
#[derive(Debug, Default)]
struct Transfer {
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
    deferred: Option<Deferred>,
}

/// A part that a source has refused.
#[derive(Clone, Copy, Debug)]
struct LargePart {
    value_bytes: u32,
    /// The requests that allow this length.
    requests: Backoff,
}

/// What the replica must do for its learner.
pub(crate) enum Decision {
    Send(ServerId, Body),
    /// Send the next request, if it is due.
    Poll,
    /// Handle a reply that has waited for the disk.
    Retry(Box<Reply>),
    /// Forget the order, and request the first part.
    Restart,
    /// Remove these keys, which the source lacks, and request the part again.
    RemoveSurplus(Vec<Key>),
    /// Apply a part whose values, of this many bytes, were left out for lack of disk space.
    ApplyRemovals(Box<Part>, usize),
    /// Apply the part if there is one, and then take the step.
    Apply(Option<Box<Part>>, Step),
}

impl Learner {
    /// Returns the seq at which the copy is consistent at the earliest.
    pub(crate) fn goal(&self) -> Seq {
        self.catch_up.goal
    }

    /// Sets the goal to that of a snapshot.
    pub(crate) fn restore_goal(&mut self, goal: Seq) {
        self.catch_up.goal = goal;
    }

    /// Records that the store may get objects as they are at this seq.
    pub(super) fn raise_goal(&mut self, committed: Seq) {
        self.catch_up.goal = self.catch_up.goal.max(committed);
    }

    /// Returns whether the replica holds the star exactly as it was at its committed seq.
    pub(crate) fn is_exact(&self) -> bool {
        self.catch_up.is_exact()
    }

    pub(crate) fn join(&self) -> &JoinProgress {
        &self.join
    }

    /// Returns the number of committed writes that this catch-up has yet to fetch, according to the replies so far.
    pub(crate) fn writes_behind(&self) -> u64 {
        self.position().map_or(0, |position| self.catch_up.goal.0.saturating_sub(position.0))
    }

    /// Returns the number of objects that the scan has passed, if one is in progress.
    pub(crate) fn objects_scanned(&self) -> Option<u64> {
        self.is_scanning().then_some(self.transfer.scanned)
    }

    /// Adapts to a new view. Replies to requests of the previous one no longer count.
    pub(super) fn on_view<S>(&mut self, facts: &Facts<'_, S>) {
        let serves = facts.view.serves(facts.config.me);
        self.catch_up.restart(serves);
        if !self.take_staged().is_empty() {
            self.return_to_committed();
        }
        self.offers_nothing &= !serves;
        self.transfer.asks_leader = false;
        self.transfer.large_part = None;
        self.transfer.deferred = None;
        if !facts.is_learner() {
            self.transfer.budget = WriteBudget::default();
        }
        // A pass that waits for disk space may start again.
        if self.catch_up.since.is_none() {
            self.skipped = Skipped::Nothing;
        }
    }

    /// Holds a part back in memory.
    pub(super) fn stage(&mut self, part: Part) {
        self.staged.push(part);
    }

    pub(super) fn staged(&self) -> &[Part] {
        &self.staged
    }

    pub(super) fn take_staged(&mut self) -> Vec<Part> {
        std::mem::take(&mut self.staged)
    }

    /// Continues at the replica's committed seq, as after a restart.
    pub(super) fn return_to_committed(&mut self) {
        self.catch_up.since = None;
    }

    /// Keeps only the goal, at the end of a replay.
    pub(crate) fn end_replay(&mut self) {
        self.catch_up = self.catch_up.after_restart();
    }

    /// Forgets the position and the goal.
    pub(crate) fn forget_position(&mut self) {
        self.catch_up.reset();
        self.staged.clear();
        self.transfer = Transfer::default();
        self.skipped = Skipped::Nothing;
    }

    /// Returns the learner of a new copy. It continues the request numbers: within an epoch, only they tell replies for the old copy.
    pub(crate) fn for_new_copy(mut self) -> Self {
        self.catch_up.restart(true);
        Self { catch_up: self.catch_up, ..Self::default() }
    }

    /// Records that a joining member lacks committed writes. Returns false if that is known already.
    pub(super) fn fall_behind(&mut self, committed: Seq) -> bool {
        if std::mem::replace(&mut self.catch_up.is_behind, true) {
            return false;
        }
        // A client's results are listed at its latest one, which is earlier in the leader's list than in that of a
        // member that is ahead of it: how far this server has come in the one says nothing of the other.
        if let Some(Since::Writes { after, .. }) = &mut self.catch_up.since {
            *after = committed.min(*after);
        }
        true
    }

    /// Moves the position back to `committed`, before writes of the log are applied. Those may overwrite later objects that a part has
    /// brought, and a catch-up that continued behind that part would never fetch them again.
    pub(crate) fn rewind(&mut self, committed: Seq) {
        if let Some(Since::Writes { after, objects_after }) = &mut self.catch_up.since {
            *after = committed.min(*after);
            *objects_after = committed.min(*objects_after);
        }
    }

    /// Records that the replica holds the star as it was at `seq`. Returns whether other members wait for that.
    pub(super) fn finish(&mut self, seq: Seq) -> bool {
        self.catch_up.finish(seq)
    }

    /// Updates the progress of the join. `ready`: how much of its view's base a member holds, once it has installed the view.
    pub(super) fn watch_join(&mut self, facts: &Facts<'_, impl Store>, awaits_drop: bool, ready: Option<Seq>) {
        // The rate limit, the queue and a drop wait on purpose, and a full disk has its own report.
        let is_queued = self.transfer.large_part.is_some_and(|part| !part.requests.has_sent());
        let is_paused = self.is_ahead_of_pace(facts) || is_queued || awaits_drop || learns_without_space(facts);
        self.join.watch(facts, is_paused, self.is_exact(), ready);
    }

    pub(super) fn lacks_objects<S>(&self, facts: &Facts<'_, S>) -> bool {
        facts.is_learner() || (facts.view.joining.contains(&facts.config.me) && self.catch_up.is_behind)
    }

    /// Returns whether the learner lacks objects, and waits for neither its key index nor disk space.
    pub(super) fn wants_request(&self, facts: &Facts<'_, impl Store>) -> bool {
        self.lacks_objects(facts) && self.transfer.deferred.is_none() && !self.awaits_space(facts)
    }

    /// Returns whether a request must be sent now. That of a large part waits for its turn, and has a longer timeout.
    pub(super) fn is_request_due(
        &mut self,
        now: Time,
        config: &NodeConfig,
        star: StarId,
        queue: &mut LargePartQueue,
    ) -> bool {
        let Some(part) = self.transfer.large_part.as_mut().filter(|_| !self.catch_up.is_behind) else {
            return self.catch_up.is_due(now, config.repair_after);
        };
        queue.poll(star, part.value_bytes.into(), now, config.catch_up_bytes_max)
            && part.requests.try_send(now, config, part.value_bytes)
    }

    /// Repeats the request in flight, or chooses between the scan and the changes.
    pub(super) fn request_next(&mut self, facts: &Facts<'_, impl Store>) -> Option<Decision> {
        let (follows, scan_waits) = match self.catch_up.in_flight() {
            Some(request) => (matches!(request, Since::Writes { .. }), false),
            None => {
                let scan_waits = self.is_ahead_of_pace(facts);
                (scan_waits || (self.transfer.scans_due == 0 && self.writes_behind() > 0), scan_waits)
            }
        };
        match self.follow_request().filter(|_| follows && self.may_follow(facts)) {
            Some(since) => {
                let number = self.catch_up.next_request_at(facts.now, &since);
                self.request(facts, number, since)
            }
            None if scan_waits => None,
            None => self.request_at_position(facts),
        }
    }

    /// Requests the next part of the scan or, after the scan, the next changes.
    pub(super) fn request_at_position(&mut self, facts: &Facts<'_, impl Store>) -> Option<Decision> {
        let (number, since) = self.catch_up.next_request(facts.now, facts.committed);
        self.request(facts, number, since)
    }

    fn request(&mut self, facts: &Facts<'_, impl Store>, number: u64, since: Since) -> Option<Decision> {
        let source = self.source(facts)?;
        let kept = match &since {
            Since::Objects { after, .. } if !self.offers_nothing => match fetch_own_keys(facts, after.as_deref()) {
                Availability::Ready => kept::offer(facts, after.as_deref()),
                Availability::Pending => {
                    self.transfer.deferred = Some(Deferred::Request(number, since));
                    return None;
                }
                Availability::Damaged => return None,
            },
            _ => Vec::new(),
        };
        let value_bytes_max = match self.transfer.large_part {
            // Writes wait for a joining member, so it must not wait for another star.
            _ if self.catch_up.is_behind => 0,
            Some(part) if part.requests.has_sent() => part.value_bytes,
            _ => allowed_bytes(facts.config),
        };
        // The replica raises this to the end of its uncommitted writes.
        let last_kept = facts.committed;
        Some(Decision::Send(source, Body::CatchUp { ask: number, value_bytes_max, since, kept, last_kept }))
    }

    /// Whom to ask: when the leader waits for this server, the leader; else a member that has less to do, another one
    /// from time to time, in case one does not answer. After a stall the leader takes its turn too.
    fn source<S>(&self, facts: &Facts<'_, S>) -> Option<ServerId> {
        let me = facts.config.me;
        let leader = facts.view.leader;
        let is_source = |id: &ServerId| *id != me && (*id != leader || self.join.has_stalled());
        let others: Vec<ServerId> = facts.view.serving().filter(is_source).collect();
        if self.catch_up.is_behind || self.transfer.asks_leader || others.is_empty() {
            return (leader != me).then_some(leader);
        }
        self.catch_up.choose_source(me, &others)
    }

    /// Whether the scan must wait for the rate limit. A joining member has no limit, because writes wait for it.
    fn is_ahead_of_pace<S>(&self, facts: &Facts<'_, S>) -> bool {
        self.is_scanning() && !self.catch_up.is_behind && facts.shared.copy_pace.must_wait(facts.now)
    }

    fn is_scanning(&self) -> bool {
        matches!(self.catch_up.since, Some(Since::Objects { .. }))
    }

    /// Whether this is a learner that can keep up with writes. One that lacks space takes no values.
    fn may_follow(&self, facts: &Facts<'_, impl Store>) -> bool {
        let has_space =
            facts.store.has_disk_room() && self.skipped != Skipped::InThisPass && !self.transfer.lacks_memory;
        facts.is_learner() && has_space
    }

    /// Returns the request for the next changes, if a scan is in progress.
    fn follow_request(&self) -> Option<Since> {
        self.position().filter(|_| self.is_scanning()).map(|seq| Since::Writes { after: seq, objects_after: seq })
    }

    /// Returns the seq after which this server still needs the changed keys.
    fn position(&self) -> Option<Seq> {
        match self.catch_up.since.as_ref()? {
            Since::Objects { begun, .. } => *begun,
            Since::Writes { objects_after, .. } => Some(*objects_after),
        }
    }

    /// Returns the request with this number, unless the catch-up has moved on since. A reply is valid only at its request's position.
    fn open_request<S>(&self, facts: &Facts<'_, S>, number: u64) -> Option<Since> {
        let request = self.catch_up.request(number).filter(|_| self.lacks_objects(facts)).cloned();
        request.clone().filter(|_| request == self.catch_up.since || request == self.follow_request())
    }
}
