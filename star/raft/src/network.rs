//! Calls from this member to the others.

use std::{
    io,
    sync::{Arc, Mutex, OnceLock, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use openraft::{
    EntryPayload, RaftNetwork, RaftNetworkFactory,
    error::{InstallSnapshotError, NetworkError, PayloadTooLarge, RPCError, RaftError, RemoteError, Unreachable},
    metrics::RaftServerMetrics,
    network::{Backoff, RPCOption},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
        VoteResponse,
    },
};
use star_control::{
    clock::PlaneClock,
    embedded::{Carrier, CarryError, Envelope},
    voters::last_sendable,
};
use star_core::{
    Time,
    message::{frame::HEADER_BYTES_MAX, from_postcard},
    network::Cause,
    planted::is_planted,
};
use tokio::sync::watch;

use crate::{
    contacts::Contacts,
    election::Grants,
    membership::directory::Directory,
    pipeline::{Pipeline, Range},
    rpc::{Ask, MemberCall, Refusal, Told},
    store::{Durable, Log, encoded},
    types::{Group, LogId, Site, StoreId, Vote},
};

/// The most bytes of a call that surely fit a frame.
pub const CALL_BYTES_MAX: usize = HEADER_BYTES_MAX - 1024;

/// How long a member that cannot be reached is left alone.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(50);

/// The bounds of [`Network::limit`]. The upper one limits the calls in flight to a member that does not respond.
pub(crate) const LIMIT_MIN: Duration = Duration::from_millis(500);
pub(crate) const LIMIT_MAX: Duration = Duration::from_secs(5);

/// The interval of heartbeats to a learner, and of attempts to reach one.
const LEARNER_INTERVAL: Duration = Duration::from_millis(500);

/// For how long a voter's response makes those to heartbeats needless. Renewals of a default lease get one more often.
pub(crate) const RESPONSE_VALID_FOR: Duration = Duration::from_millis(225);

type Failure<E = openraft::error::Infallible> = RPCError<StoreId, Site, RaftError<StoreId, E>>;

/// Makes the ways to other members.
#[derive(Clone, Debug)]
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
    pub(crate) metrics: Arc<OnceLock<watch::Receiver<RaftServerMetrics<StoreId, Site>>>>,
    pub(crate) contacts: Contacts,
    pub(crate) grants: Grants,
    /// How long a response is awaited, although the library has timed the call out.
    pub(crate) limit: Duration,
    /// Replaces the library's timeout of a replication call.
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
        self.metrics.get().is_some_and(|it| it.borrow().membership_config.voter_ids().all(|voter| voter != store))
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
        }
    }
}

/// The way to one other member.
pub struct Peer {
    network: Network,
    target: StoreId,
    addr: String,
    pipeline: Pipeline,
    /// The last entry and the commit index of the latest successful call, and when it ended.
    acknowledged: Option<([Option<LogId>; 2], Time)>,
}

impl Peer {
    async fn ask<G: Group, E: std::error::Error>(&self, ask: Ask<G>, option: &RPCOption) -> Result<Told, Failure<E>> {
        self.network.ask(&self.addr, Some(self.target), ask, option.hard_ttl()).await.map_err(|error| failure(&error))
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

    /// Sends entries or a heartbeat. The caller gives up after `timeout`.
    async fn append<G: Group>(
        &mut self,
        mut append: AppendEntriesRequest<G>,
        timeout: Duration,
    ) -> Result<AppendEntriesResponse<StoreId>, Failure> {
        // The library keeps replicating after this member has stepped down, which would keep the others from voting.
        if self.network.has_stepped_down(append.vote) {
            return Err(Unreachable::new(&io::Error::other("this member no longer leads")).into());
        }
        // The library counts this member's own copy as soon as it is in memory. What is not on disk here is not committed
        // for the others, or they would have applied what is in no log any more if this member lost it.
        append.leader_commit = append.leader_commit.min(self.network.durable.upto());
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
        let entries = append.entries.len() as u64;
        let prev = append.prev_log_id;
        let range = Range { vote: append.vote, prev, last: append.entries.last().map(|entry| entry.log_id).or(prev) };
        let news = [range.last, append.leader_commit];
        let now = PlaneClock::now();
        let repeats = self.acknowledged.filter(|(known, _)| *known == news && entries == 0 && !is_cut_off);
        let is_learner = self.network.directory.is_learner(self.target);
        if is_learner && repeats.is_some_and(|(_, at)| now.since(at) < LEARNER_INTERVAL) {
            return Ok(AppendEntriesResponse::Success);
        }
        let call = self.network.call(Some(self.target), Ask::<G>::Append(append));
        if call.len() > CALL_BYTES_MAX && entries > 1 {
            return Err(RPCError::PayloadTooLarge(PayloadTooLarge::new_entries_hint(entries / 2)));
        }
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
        match self.pipeline.send(range, call).await.map_err(|error| failure(&error))? {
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
    fn refused<E: std::error::Error>(&self, told: Told) -> Failure<E> {
        let why = match told {
            Told::Refused(why) => why.to_string(),
            other => format!("unexpected response from {}: {other:?}", self.addr),
        };
        Unreachable::new(&io::Error::other(why)).into()
    }
}

fn failure<E: std::error::Error>(error: &CarryError) -> Failure<E> {
    match error {
        CarryError::NotSent(..) | CarryError::NotAMember(_) => Unreachable::new(error).into(),
        CarryError::NoAnswer(..) => NetworkError::new(error).into(),
    }
}

impl<G: Group> RaftNetwork<G> for Peer {
    async fn append_entries(
        &mut self,
        append: AppendEntriesRequest<G>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<StoreId>, Failure> {
        let Some(timeout) = self.network.append_timeout else { return self.append(append, option.hard_ttl()).await };
        let result = tokio::time::timeout(timeout, self.append(append, timeout)).await;
        result.map_err(|elapsed| NetworkError::new(&elapsed))?
    }

    async fn install_snapshot(
        &mut self,
        part: InstallSnapshotRequest<G>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<StoreId>, Failure<InstallSnapshotError>> {
        match self.ask(Ask::<G>::Snapshot(part), &option).await? {
            Told::Snapshot(response) => Ok(response),
            Told::Mismatch(mismatch) => {
                let error = RaftError::APIError(InstallSnapshotError::SnapshotMismatch(mismatch));
                Err(RPCError::RemoteError(RemoteError::new(self.target, error)))
            }
            other => Err(self.refused(other)),
        }
    }

    async fn vote(&mut self, vote: VoteRequest<StoreId>, option: RPCOption) -> Result<VoteResponse<StoreId>, Failure> {
        if let Some(response) = self.network.grants.get(self.target, &vote) {
            return Ok(response);
        }
        match self.ask(Ask::<G>::Vote(vote), &option).await? {
            Told::Vote(response) => Ok(response),
            other => Err(self.refused(other)),
        }
    }

    fn backoff(&self) -> Backoff {
        let (directory, target) = (self.network.directory.clone(), self.target);
        let pause = move || if directory.is_learner(target) { LEARNER_INTERVAL } else { UNREACHABLE_PAUSE };
        Backoff::new(std::iter::repeat_with(pause))
    }
}
