//! Calls from this member to the others.

use std::{
    sync::{Arc, Mutex, OnceLock, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use openraft::{
    EntryPayload, RaftNetworkFactory, RaftNetworkV2,
    async_runtime::WatchReceiver as _,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    metrics::RaftServerMetrics,
    network::{Backoff, RPCOption},
    raft::{self, AppendEntriesRequest, AppendError, AppendResult, ConflictHint, SnapshotResponse},
};
use star_control::{
    clock::PlaneClock,
    embedded::{Carrier, CarryError, Envelope},
    voters::{announced_commit, last_sendable},
};
use star_core::{
    Time,
    message::{frame::HEADER_BYTES_MAX, from_postcard},
    network::Cause,
    planted::is_planted,
};

use crate::{
    contacts::Contacts,
    election::Grants,
    membership::directory::Directory,
    pipeline::{Pipeline, Range},
    rpc::{AppendEntriesResponse, Ask, MemberCall, Refusal, Told, VoteRequest, VoteResponse},
    store::{Durable, Log, encoded},
    transfer,
    types::{Group, LogId, Site, Snapshot, StoreId, Types, Vote, Watched},
};

/// The most bytes of a call that surely fit a frame.
pub const CALL_BYTES_MAX: usize = HEADER_BYTES_MAX - 1024;

/// The most bytes of entries in one call. The rest is left for its other fields.
pub(crate) const ENTRIES_BYTES_MAX: usize = CALL_BYTES_MAX - 4096;

/// How long a member that cannot be reached is left alone.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(50);

/// The bounds of [`Network::limit`]. The upper one limits the calls in flight to a member that does not respond.
pub(crate) const LIMIT_MIN: Duration = Duration::from_millis(500);
pub(crate) const LIMIT_MAX: Duration = Duration::from_secs(5);

/// The interval of heartbeats to a learner, and of attempts to reach one.
const LEARNER_INTERVAL: Duration = Duration::from_millis(500);

/// For how long a voter's response makes those to heartbeats needless. Renewals of a default lease get one more often.
pub(crate) const RESPONSE_VALID_FOR: Duration = Duration::from_millis(225);

/// Makes the ways to other members.
#[derive(Clone)]
pub struct Network {
    /// Carries the calls.
    pub carrier: Arc<dyn Carrier>,
    /// Identifies the Raft group in each call.
    pub plane: u64,
    /// Of this member's log.
    pub durable: Durable,
    pub(crate) directory: Directory,
    /// This member's log, if its group changes members.
    pub(crate) log: Option<Arc<Mutex<Log>>>,
    /// This member's state, once the library runs, if its group changes members.
    pub(crate) metrics: Arc<OnceLock<Watched<RaftServerMetrics<Types>>>>,
    pub(crate) contacts: Contacts,
    pub(crate) grants: Grants,
    /// How long a response is awaited, although the call has been repeated.
    pub(crate) limit: Duration,
    /// After how long a replication call is repeated. A late response may then answer a later call, so the library's reads are unsafe.
    pub(crate) append_timeout: Option<Duration>,
}

impl Network {
    /// Returns the network of a group whose members do not change.
    pub fn new(carrier: Arc<dyn Carrier>, plane: u64, durable: Durable) -> Self {
        Self {
            carrier,
            plane,
            durable,
            directory: Directory::default(),
            log: None,
            metrics: Arc::default(),
            contacts: Contacts::default(),
            grants: Grants::default(),
            limit: LIMIT_MIN,
            append_timeout: None,
        }
    }

    fn is_latest_membership(&self, id: LogId) -> bool {
        self.log.as_ref().is_none_or(|log| {
            let log = log.lock().unwrap_or_else(PoisonError::into_inner);
            !log.entries.range(id.index + 1..).any(|(_, entry)| matches!(entry.payload, EntryPayload::Membership(_)))
        })
    }

    /// Returns whether a member has no vote in this member's latest membership.
    fn is_learner(&self, store: StoreId) -> bool {
        self.metrics
            .get()
            .is_some_and(|it| it.borrow_watched().membership_config.voter_ids().all(|voter| voter != store))
    }

    /// Returns whether this member has voted again since it led with `vote`.
    pub(crate) fn has_stepped_down(&self, vote: Vote) -> bool {
        let own = self.log.as_ref().and_then(|log| log.lock().unwrap_or_else(PoisonError::into_inner).vote);
        own.is_some_and(|own| own.leader_id > vote.leader_id)
    }

    /// Asks the member at `addr`, whoever it is if `to` is `None`.
    pub async fn ask<G: Group>(
        &self,
        addr: &str,
        to: Option<StoreId>,
        ask: Ask<G>,
        limit: Duration,
    ) -> Result<Told, CarryError> {
        let addr = to.map_or_else(|| addr.to_owned(), |to| self.directory.addr(to, addr));
        let began = PlaneClock::now();
        let told = self.carry(&addr, to, &self.call(to, ask), limit).await?;
        let now = PlaneClock::now();
        // The call would have timed out, so a longer time is a stall of this process.
        self.contacts.on_delay(now, now.since(began).min(self.limit));
        Ok(told)
    }

    fn call<G: Group>(&self, to: Option<StoreId>, ask: Ask<G>) -> Bytes {
        let call = encoded(&MemberCall { plane: self.plane, to, ask });
        encoded(&Envelope::Member(&call)).into()
    }

    async fn carry(&self, addr: &str, to: Option<StoreId>, call: &Bytes, limit: Duration) -> Result<Told, CarryError> {
        let answer = self.carrier.exchange(addr, call.clone(), limit).await?;
        let told = from_postcard(&answer).map_err(|why| CarryError::NoAnswer(Cause::Other, why))?;
        match (&told, to) {
            (Told::Append(_) | Told::Snapshot(_), Some(to)) => {
                self.contacts.on_ack(
                    PlaneClock::now(),
                    to,
                    matches!(told, Told::Append(AppendEntriesResponse::Success)),
                );
            }
            // A server that has lost its disk is the right peer, with another store.
            (Told::Refused(why), _)
                if *why == Refusal::OtherGroup
                    || *why == Refusal::OtherStore && !self.directory.has_other(addr, to) =>
            {
                self.carrier.on_wrong_peer(addr);
            }
            _ => {}
        }
        Ok(told)
    }
}

impl<G: Group> RaftNetworkFactory<G> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: StoreId, site: &Site) -> Peer {
        Peer {
            network: self.clone(),
            target,
            addr: site.addr.clone(),
            pipeline: Pipeline::default(),
            acknowledged: None,
            is_matched: false,
            retry_at: Time::ZERO,
        }
    }
}

/// The way to one other member. The library has one each for entries, heartbeats, a snapshot and a vote.
pub struct Peer {
    network: Network,
    target: StoreId,
    addr: String,
    pipeline: Pipeline,
    /// The last entry and the commit index of the latest successful call, and when it ended.
    acknowledged: Option<([Option<LogId>; 2], Time)>,
    /// Whether the member has accepted a call since its last conflict.
    is_matched: bool,
    /// Until when the member is left alone, because it was unreachable.
    retry_at: Time,
}

impl Peer {
    async fn ask<G: Group>(&mut self, ask: Ask<G>, option: &RPCOption) -> Result<Told, RPCError<G>> {
        self.pause().await;
        let told = self.network.ask(&self.addr, Some(self.target), ask, option.hard_ttl()).await;
        told.map_err(|error| self.failure(&error))
    }

    async fn pause(&self) {
        let left = self.retry_at.since(PlaneClock::now());
        if !left.is_zero() {
            tokio::time::sleep(left).await;
        }
    }

    /// Cuts a call off before a membership entry that the target must not have yet. Returns whether it did.
    async fn withhold_membership<G: Group>(&self, append: &mut AppendEntriesRequest<G>, wait: Duration) -> bool {
        let mut durable = self.network.durable.clone();
        let first_withheld = |synced: Option<LogId>| {
            append.entries.iter().position(|entry| {
                let EntryPayload::Membership(membership) = &entry.payload else { return false };
                let is_voter = membership.voter_ids().any(|voter| voter == self.target);
                Some(entry.log_id)
                    > last_sendable(
                        is_voter,
                        self.network.is_latest_membership(entry.log_id),
                        synced,
                        append.leader_commit,
                    )
            })
        };
        let _ = tokio::time::timeout(wait, async {
            while first_withheld(durable.upto()).is_some() {
                durable.changed().await;
            }
        })
        .await;
        first_withheld(durable.upto()).inspect(|count| append.entries.truncate(*count)).is_some()
    }

    /// Cuts a call to a learner off behind the committed entries. Returns whether it did.
    ///
    /// A learner never campaigns. With the longest log, it would refuse its vote to every candidate whose membership has made it a voter.
    fn withhold_uncommitted<G: Group>(&self, append: &mut AppendEntriesRequest<G>) -> bool {
        let committed = append.entries.partition_point(|entry| Some(entry.log_id) <= append.leader_commit);
        let is_cut_off = committed < append.entries.len()
            && self.network.is_learner(self.target)
            && !is_planted("learners_get_uncommitted_entries");
        if is_cut_off {
            append.entries.truncate(committed);
        }
        is_cut_off
    }

    /// Fails after `timeout`, so that the library repeats the call with the entries that it has by then.
    ///
    /// Its first guess of where the member's log ends is repeated here instead. After a failure, it would begin a binary search.
    async fn append_within<G: Group>(
        &mut self,
        append: AppendEntriesRequest<G>,
        timeout: Duration,
    ) -> Result<AppendEntriesResponse, RPCError<G>> {
        let deadline = PlaneClock::now() + self.network.limit;
        let is_guess = !self.is_matched && !append.entries.is_empty();
        loop {
            match tokio::time::timeout(timeout, self.append(append.clone(), timeout)).await {
                Ok(result) => return result,
                Err(_) if is_guess && PlaneClock::now() < deadline => {}
                Err(elapsed) => return Err(NetworkError::new(&elapsed).into()),
            }
        }
    }

    /// Sends entries or a heartbeat. The caller gives up after `timeout`.
    async fn append<G: Group>(
        &mut self,
        mut append: AppendEntriesRequest<G>,
        timeout: Duration,
    ) -> Result<AppendEntriesResponse, RPCError<G>> {
        // The library keeps replicating after this member has stepped down, which would keep the others from voting.
        if self.network.has_stepped_down(append.vote) {
            return Err(self.unreachable("this member no longer leads"));
        }
        let synced = self.network.durable.upto();
        let is_in_own_term = synced.is_some_and(|synced| synced.leader_id == append.vote.leader_id);
        append.leader_commit = announced_commit(append.leader_commit, synced, is_in_own_term).flatten();
        let wait = timeout / 4;
        let mut is_cut_off = self.withhold_uncommitted(&mut append);
        if is_cut_off && append.entries.is_empty() {
            // The library repeats such a call at once.
            tokio::time::sleep(wait).await;
            if self.acknowledged.is_some_and(|(known, _)| known[0] == append.prev_log_id) {
                return Ok(AppendEntriesResponse::PartialSuccess(append.prev_log_id));
            }
        }
        is_cut_off |= self.withhold_membership(&mut append, wait).await;
        is_cut_off |= cut_to_frame(&mut append);
        let prev = append.prev_log_id;
        let range = Range { vote: append.vote, prev, last: append.last_log_id() };
        let news = [range.last, append.leader_commit];
        let now = PlaneClock::now();
        let repeats = self.acknowledged.filter(|(known, _)| *known == news && append.entries.is_empty() && !is_cut_off);
        let is_learner = self.network.directory.is_learner(self.target);
        if is_learner && repeats.is_some_and(|(_, at)| now.since(at) < LEARNER_INTERVAL) {
            return Ok(AppendEntriesResponse::Success);
        }
        let call = self.network.call(Some(self.target), Ask::Append(append));
        let (network, addr) = (self.network.clone(), self.network.directory.addr(self.target, &self.addr));
        // A response would only wake this member. The library learns nothing new from the success, and no read relies on it.
        if repeats.is_some()
            && network.contacts.follows_since(self.target, now - RESPONSE_VALID_FOR)
            && network.append_timeout.is_some()
            && network.carrier.send_one_way(&addr, &call)
        {
            return Ok(AppendEntriesResponse::Success);
        }
        let limit = timeout.max(network.limit);
        let target = self.target;
        let call = async move { network.carry(&addr, Some(target), &call, limit).await };
        match self.pipeline.send(range, call).await.map_err(|error| self.failure(&error))? {
            Told::Append(AppendEntriesResponse::Success) if is_cut_off => {
                Ok(AppendEntriesResponse::PartialSuccess(range.last))
            }
            Told::Append(AppendEntriesResponse::Success) => {
                self.acknowledged = Some((news, PlaneClock::now()));
                Ok(AppendEntriesResponse::Success)
            }
            Told::Append(response) => Ok(response),
            other => Err(self.refused(other)),
        }
    }

    /// What an answer to something else means: a member that does not take part.
    fn refused<G: Group>(&mut self, told: Told) -> RPCError<G> {
        let why = match told {
            Told::Refused(why) => why.to_string(),
            other => format!("unexpected response from {}: {other:?}", self.addr),
        };
        self.unreachable(why)
    }

    fn failure<G: Group>(&mut self, error: &CarryError) -> RPCError<G> {
        match error {
            CarryError::NotSent(..) | CarryError::NotAMember(_) => self.unreachable(error.to_string()),
            CarryError::NoAnswer(..) => NetworkError::new(error).into(),
        }
    }

    /// Returns the error, and delays the next call.
    fn unreachable<G: Group>(&mut self, why: impl Into<String>) -> RPCError<G> {
        let pause = if self.network.directory.is_learner(self.target) { LEARNER_INTERVAL } else { UNREACHABLE_PAUSE };
        self.retry_at = PlaneClock::now() + pause;
        Unreachable::from_string(why.into()).into()
    }
}

/// Keeps the first entry, and as many others as fit a frame. Returns whether any were left out.
fn cut_to_frame<G: Group>(append: &mut AppendEntriesRequest<G>) -> bool {
    let mut bytes = 0;
    let overflow = append.entries.iter().position(|entry| {
        bytes += encoded(entry).len();
        bytes > ENTRIES_BYTES_MAX
    });
    let count = overflow.map(|count| count.max(1)).filter(|count| *count < append.entries.len());
    count.inspect(|count| append.entries.truncate(*count)).is_some()
}

impl<G: Group> RaftNetworkV2<G> for Peer {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        append: AppendEntriesRequest<G>,
        option: RPCOption,
    ) -> Result<AppendResult<G>, RPCError<G>> {
        self.pause().await;
        let (prev, last) = (append.prev_log_id, append.last_log_id());
        let response = match self.network.append_timeout {
            Some(timeout) => self.append_within(append, timeout).await?,
            None => self.append(append, option.hard_ttl()).await?,
        };
        self.is_matched = !matches!(response, AppendEntriesResponse::Conflict(_));
        match (response, prev) {
            (AppendEntriesResponse::Success, _) => Ok(Ok(last)),
            (AppendEntriesResponse::PartialSuccess(upto), _) => Ok(Ok(upto)),
            (AppendEntriesResponse::HigherVote(vote), _) => Ok(Err(AppendError::HigherVote(vote))),
            (AppendEntriesResponse::Conflict(ids), Some(log_id)) => {
                Ok(Err(AppendError::Conflict { log_id, hint: Some(ConflictHint::new(ids)) }))
            }
            (conflict @ AppendEntriesResponse::Conflict(_), None) => Err(self.refused(Told::Append(conflict))),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<G>, StreamingError<G>> {
        let send = async {
            // Splitting hashes the whole snapshot, which must not be repeated for as long as a member is down.
            if let refusal @ Told::Refused(_) = self.ask(Ask::<G>::Probe, &option).await? {
                return Err(self.refused(refusal).into());
            }
            for part in transfer::split(vote, snapshot) {
                match self.ask(Ask::<G>::Snapshot(part), &option).await? {
                    Told::Snapshot(theirs) if theirs == vote => {}
                    Told::Snapshot(later) if later > vote => return Ok(SnapshotResponse::new(later)),
                    other => return Err(self.refused(other).into()),
                }
            }
            Ok(SnapshotResponse::new(vote))
        };
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            result = send => result,
        }
    }

    async fn vote(
        &mut self,
        request: raft::VoteRequest<G>,
        option: RPCOption,
    ) -> Result<raft::VoteResponse<G>, RPCError<G>> {
        let request = VoteRequest { vote: request.vote, last_log_id: request.last_log_id };
        let told = match self.network.grants.get(self.target, &request) {
            Some(response) => Told::Vote(response),
            None => self.ask(Ask::<G>::Vote(request), &option).await?,
        };
        match told {
            Told::Vote(VoteResponse { vote, vote_granted, last_log_id }) => {
                Ok(raft::VoteResponse { vote, vote_granted, last_log_id })
            }
            other => Err(self.refused(other)),
        }
    }

    /// Returns no delay, because the calls pause by themselves. The library would not pause heartbeats. It would pause entries
    /// after timeouts and partial acks, which are normal with a long round trip or a slow disk.
    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(Duration::ZERO)))
    }
}
