//! Calls from this member to the others.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use openraft::{
    RaftNetwork, RaftNetworkFactory,
    error::{InstallSnapshotError, NetworkError, PayloadTooLarge, RPCError, RaftError, RemoteError, Unreachable},
    network::{Backoff, RPCOption},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
        VoteResponse,
    },
};
use star_control::embedded::{Carrier, CarryError, Envelope};
use star_core::message::{frame::HEADER_BYTES_MAX, from_postcard, to_postcard};

use crate::{
    pipeline::{Pipeline, Range},
    rpc::{Ask, MemberCall, Told},
    store::Durable,
    types::{Group, Site, StoreId},
};

/// The most bytes of a call that surely fit a frame.
pub const CALL_BYTES_MAX: usize = HEADER_BYTES_MAX - 1024;

/// How long a member that cannot be reached is left alone.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(50);

/// How long a response to `AppendEntries` is awaited, although the library has timed the call out.
pub(crate) const LATE_RESPONSE_MAX: Duration = Duration::from_millis(500);

type Failure<E = openraft::error::Infallible> = RPCError<StoreId, Site, RaftError<StoreId, E>>;

/// Makes the ways to other members.
#[derive(Clone, Debug)]
pub struct Network {
    pub carrier: Arc<dyn Carrier>,
    pub plane: u64,
    /// Of this member's log.
    pub durable: Durable,
}

impl Network {
    /// Asks the member at `addr`, whoever it is if `to` is `None`.
    pub async fn ask<G: Group>(
        &self,
        addr: &str,
        to: Option<StoreId>,
        ask: Ask<G>,
        limit: Duration,
    ) -> Result<Told, CarryError> {
        self.carry(addr, &self.call(to, ask), limit).await
    }

    fn call<G: Group>(&self, to: Option<StoreId>, ask: Ask<G>) -> Bytes {
        let (mut call, mut envelope) = (Vec::new(), Vec::new());
        to_postcard(&MemberCall { plane: self.plane, to, ask }, &mut call);
        to_postcard(&Envelope::Member(&call), &mut envelope);
        envelope.into()
    }

    async fn carry(&self, addr: &str, call: &Bytes, limit: Duration) -> Result<Told, CarryError> {
        let answer = self.carrier.exchange(addr, call.clone(), limit).await?;
        from_postcard(&answer).map_err(CarryError::NoAnswer)
    }
}

impl<G: Group> RaftNetworkFactory<G> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: StoreId, site: &Site) -> Peer {
        Peer { network: self.clone(), target, addr: site.addr.clone(), pipeline: Pipeline::default() }
    }
}

/// The way to one other member.
pub struct Peer {
    network: Network,
    target: StoreId,
    addr: String,
    pipeline: Pipeline,
}

impl Peer {
    async fn ask<G: Group, E: std::error::Error>(&self, ask: Ask<G>, option: &RPCOption) -> Result<Told, Failure<E>> {
        self.network.ask(&self.addr, Some(self.target), ask, option.hard_ttl()).await.map_err(|error| failure(&error))
    }

    /// What an answer to something else means: a member that does not take part.
    fn refused<E: std::error::Error>(&self, told: Told) -> Failure<E> {
        let why = match told {
            Told::Refused(why) => why,
            other => format!("unexpected response from {}: {other:?}", self.addr),
        };
        Unreachable::new(&io::Error::other(why)).into()
    }
}

fn failure<E: std::error::Error>(error: &CarryError) -> Failure<E> {
    match error {
        CarryError::NotSent(_) => Unreachable::new(error).into(),
        CarryError::NoAnswer(_) => NetworkError::new(error).into(),
    }
}

impl<G: Group> RaftNetwork<G> for Peer {
    async fn append_entries(
        &mut self,
        mut append: AppendEntriesRequest<G>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<StoreId>, Failure> {
        // The library counts this member's own copy as soon as it is in memory. What is not on disk here is not committed
        // for the others, or they would have applied what is in no log any more if this member lost it.
        append.leader_commit = append.leader_commit.min(self.network.durable.upto());
        let entries = append.entries.len() as u64;
        let prev = append.prev_log_id;
        let range = Range { vote: append.vote, prev, last: append.entries.last().map(|entry| entry.log_id).or(prev) };
        let call = self.network.call(Some(self.target), Ask::<G>::Append(append));
        if call.len() > CALL_BYTES_MAX && entries > 1 {
            return Err(RPCError::PayloadTooLarge(PayloadTooLarge::new_entries_hint(entries / 2)));
        }
        let (network, addr) = (self.network.clone(), self.addr.clone());
        let limit = option.hard_ttl().max(LATE_RESPONSE_MAX);
        let call = async move { network.carry(&addr, &call, limit).await };
        match self.pipeline.send(range, call).await.map_err(|error| failure(&error))? {
            Told::Append(response) => Ok(response),
            other => Err(self.refused(other)),
        }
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
        match self.ask(Ask::<G>::Vote(vote), &option).await? {
            Told::Vote(response) => Ok(response),
            other => Err(self.refused(other)),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(UNREACHABLE_PAUSE))
    }
}
