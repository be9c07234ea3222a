//! The classes of requests.

use super::{Local, RequestBody};

/// The class of a request, under which the metrics count it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A read of one key.
    Get,
    /// A read of several keys.
    GetMany,
    /// A read of a chunk.
    GetChunk,
    /// A write of one key.
    Set,
    /// A write of several keys.
    SetMany,
    /// A write of a chunk.
    SetChunk,
    /// A delete.
    Delete,
    /// A listing.
    List,
    /// A poll for changes.
    Watch,
    /// A request about the server or the cluster.
    Status,
    /// Logins, write buffers, holds on uploads, and requests that were refused before they were decoded.
    Other,
}

impl Operation {
    /// The names, in the order of the variants.
    pub const NAMES: [&str; 11] =
        ["get", "get_many", "get_chunk", "set", "set_many", "set_chunk", "delete", "list", "watch", "status", "other"];
    /// The reads of keys, which any server of their shards can serve at once.
    pub const READS: [Self; 3] = [Self::Get, Self::GetMany, Self::GetChunk];
    /// The operations that change objects.
    pub const WRITES: [Self; 4] = [Self::Set, Self::SetMany, Self::SetChunk, Self::Delete];

    /// Returns the operation of a request.
    #[inline]
    pub fn of(request: &RequestBody) -> Self {
        match request {
            // Clients probe a slow server with this.
            RequestBody::Get { key } if key.is_empty() => Self::Status,
            RequestBody::Get { .. } => Self::Get,
            RequestBody::Set { .. } => Self::Set,
            RequestBody::Delete { .. } => Self::Delete,
            RequestBody::List(_) => Self::List,
            RequestBody::GetMany { .. } => Self::GetMany,
            RequestBody::SetMany { action, .. } if action.is_delete() => Self::Delete,
            RequestBody::SetMany { .. } => Self::SetMany,
            RequestBody::Status => Self::Status,
            RequestBody::Object(request) => request.operation(),
        }
    }

    /// Returns the operation of a request that only this server serves.
    pub fn of_local(request: &Local) -> Self {
        match request {
            Local::Seal { .. } => Self::Set,
            Local::SealChunk { .. } => Self::SetChunk,
            Local::Watch(_) => Self::Watch,
            Local::Capacity | Local::Metrics { .. } => Self::Status,
            Local::Create { .. } | Local::CreateChunk { .. } | Local::Abort { .. } => Self::Other,
        }
    }
}
