//! What members say to one another: postcard inside [`star_control::embedded::Envelope::Member`].

mod limits;

use openraft::{
    error::SnapshotMismatch,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
        VoteResponse,
    },
};
use serde::{Deserialize, Serialize};
use star_core::bounded;

use self::limits::MEMBERS_MAX;
use crate::types::{Group, StoreId};

/// A call from one member to another.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct MemberCall<G: Group> {
    /// The plane: its name, its members and its longest lease in one number. Those of another plane are refused.
    pub plane: u64,
    /// Who is meant: a store, not an address. `None` for whoever is there.
    pub to: Option<StoreId>,
    /// The request.
    pub ask: Ask<G>,
}

/// What is asked.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum Ask<G: Group> {
    /// Asks for the member's [`Presence`].
    Probe,
    /// Raft's `RequestVote`.
    Vote(VoteRequest<StoreId>),
    /// Raft's `AppendEntries`.
    Append(#[serde(deserialize_with = "limits::append")] AppendEntriesRequest<G>),
    /// Raft's `InstallSnapshot`.
    Snapshot(#[serde(deserialize_with = "limits::snapshot")] InstallSnapshotRequest<G>),
}

impl<G: Group> Ask<G> {
    /// Who asks, if that matters.
    pub fn sender(&self) -> Option<StoreId> {
        let vote = match self {
            Self::Probe => return None,
            Self::Vote(vote) => &vote.vote,
            Self::Append(append) => &append.vote,
            Self::Snapshot(part) => &part.vote,
        };
        vote.leader_id.voted_for()
    }
}

/// The answer.
#[derive(Debug, Serialize, Deserialize)]
pub enum Told {
    /// The response to [`Ask::Probe`].
    Probe(Presence),
    /// The response to [`Ask::Vote`].
    Vote(VoteResponse<StoreId>),
    /// The response to [`Ask::Append`].
    Append(AppendEntriesResponse<StoreId>),
    /// The response to [`Ask::Snapshot`].
    Snapshot(InstallSnapshotResponse<StoreId>),
    /// The snapshot's parts do not fit together: send it from its beginning.
    Mismatch(SnapshotMismatch),
    /// No, and why.
    Refused(Refusal),
}

/// Why a member refuses a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The call has reached a member of another group.
    #[error("this member belongs to another Raft group, or has a different configuration")]
    OtherGroup,
    /// The call is for an earlier store of the member.
    #[error("the request is for a store that this member has lost")]
    OtherStore,
    /// Any other reason.
    #[error("{0}")]
    Other(String),
}

impl Told {
    /// Returns a refusal for a reason that only people need to understand.
    pub fn refused(why: impl Into<String>) -> Self {
        Self::Refused(Refusal::Other(why.into()))
    }
}

/// Who a member is, and what it knows of the plane.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Presence {
    /// The member's id.
    pub store: StoreId,
    /// Whether it holds a vote or a log.
    pub is_founded: bool,
    /// The members as it knows them; empty if it does not.
    #[serde(deserialize_with = "bounded::list::<_, _, MEMBERS_MAX>")]
    pub members: Vec<StoreId>,
}
