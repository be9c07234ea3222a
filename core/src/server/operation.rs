//! Classifies requests for the label `op` of the metrics.

use crate::message::{Local, ObjectRequest, RequestBody};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Get,
    GetMany,
    GetChunk,
    Set,
    SetMany,
    SetChunk,
    Delete,
    List,
    Watch,
    Status,
    /// Logins, write buffers, holds on uploads, and requests that were refused before they were decoded.
    Other,
}

impl Operation {
    /// The names, in the order of the variants.
    pub(super) const NAMES: [&str; 11] =
        ["get", "get_many", "get_chunk", "set", "set_many", "set_chunk", "delete", "list", "watch", "status", "other"];
    pub(super) const READS: [Self; 3] = [Self::Get, Self::GetMany, Self::GetChunk];
    pub(super) const WRITES: [Self; 4] = [Self::Set, Self::SetMany, Self::SetChunk, Self::Delete];

    #[inline]
    pub(super) fn of(request: &RequestBody) -> Self {
        match request {
            // Clients probe a slow server with this.
            RequestBody::Get { key } if key.is_empty() => Self::Status,
            RequestBody::Get { .. } => Self::Get,
            RequestBody::Set { .. } => Self::Set,
            RequestBody::Delete { .. } => Self::Delete,
            RequestBody::List(_) => Self::List,
            RequestBody::GetMany { .. } => Self::GetMany,
            RequestBody::SetMany { .. } => Self::SetMany,
            RequestBody::Status => Self::Status,
            RequestBody::Object(request) => match **request {
                ObjectRequest::Put { .. } => Self::Set,
                ObjectRequest::PutChunk { .. } => Self::SetChunk,
                ObjectRequest::Hold { .. } | ObjectRequest::CheckSpace { .. } | ObjectRequest::SetGuard { .. } => {
                    Self::Other
                }
                ObjectRequest::Time | ObjectRequest::TestWrite { .. } | ObjectRequest::Scrub { .. } => Self::Status,
                ObjectRequest::Read { .. } => Self::Get,
                ObjectRequest::ReadChunk { .. } => Self::GetChunk,
                ObjectRequest::DeletePrefix { .. } | ObjectRequest::DeleteByRules { .. } => Self::Delete,
            },
        }
    }

    pub(super) fn of_local(request: &Local) -> Self {
        match request {
            Local::Seal { .. } => Self::Set,
            Local::SealChunk { .. } => Self::SetChunk,
            Local::Watch { .. } => Self::Watch,
            Local::Capacity | Local::Metrics { .. } => Self::Status,
            Local::Create { .. } | Local::CreateChunk { .. } | Local::Abort { .. } => Self::Other,
        }
    }
}
