//! What members say to one another: postcard inside [`star_control::embedded::Envelope::Member`].

mod limits;

use bytes::Bytes;
use openraft::raft::AppendEntriesRequest;
use serde::{Deserialize, Serialize};
use star_core::bounded;

use self::limits::{HINTS_MAX, MEMBERS_MAX};
use crate::types::{Group, LogId, SnapshotMeta, StoreId, Vote};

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
    Vote(VoteRequest),
    /// Raft's `AppendEntries`.
    Append(#[serde(deserialize_with = "limits::append")] AppendEntriesRequest<G>),
    /// Raft's `InstallSnapshot`.
    Snapshot(#[serde(deserialize_with = "limits::snapshot")] SnapshotPart),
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
        Some(vote.leader_id.node_id)
    }
}

/// The answer.
#[derive(Debug, Serialize, Deserialize)]
pub enum Told {
    /// The response to [`Ask::Probe`].
    Probe(Presence),
    /// The response to [`Ask::Vote`].
    Vote(VoteResponse),
    /// The response to [`Ask::Append`].
    Append(AppendEntriesResponse),
    /// The response to [`Ask::Snapshot`]: the member's vote.
    Snapshot(Vote),
    /// No, and why.
    Refused(Refusal),
}

/// A candidate's request for a vote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRequest {
    /// The term and the candidate.
    pub vote: Vote,
    /// The candidate's last entry.
    pub last_log_id: Option<LogId>,
}

/// A voter's response to a [`VoteRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VoteResponse {
    /// The voter's vote after the request.
    pub vote: Vote,
    /// Whether that is the requested one.
    pub vote_granted: bool,
    /// The voter's last entry.
    pub last_log_id: Option<LogId>,
}

/// A member's response to entries or a heartbeat.
#[derive(Debug, Serialize, Deserialize)]
pub enum AppendEntriesResponse {
    /// It has all entries on disk.
    Success,
    /// It has them on disk up to this one.
    PartialSuccess(Option<LogId>),
    /// It lacks the entry before them. Some ids from the end of its log save the leader a binary search.
    Conflict(#[serde(deserialize_with = "bounded::list::<_, _, HINTS_MAX>")] Vec<LogId>),
    /// It has this later vote.
    HigherVote(Vote),
}

/// A part of a snapshot that fits a frame.
#[derive(Debug, Serialize)]
pub struct SnapshotPart {
    /// The leader's vote.
    pub vote: Vote,
    /// The snapshot that this is a part of.
    pub meta: SnapshotMeta,
    /// The position of `data` in the snapshot.
    pub offset: u64,
    /// The bytes.
    pub data: Bytes,
    /// Whether this is the last part.
    pub done: bool,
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
