//! The operations of S3 clients, and their sequential specification.

use serde::Serialize;

/// Identifies a body. No two PUTs have the same.
pub(super) type BodyId = u64;

/// The condition of a PUT.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Condition {
    Always,
    IfNoneMatch,
    IfMatch(BodyId),
}

/// What an operation did or observed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Event {
    Put(BodyId, Condition),
    Delete,
    /// A GET returned this body.
    Found(BodyId),
    /// A GET, or a PUT with `If-Match`, got 404.
    NotFound,
    /// A PUT got 412.
    Rejected(Condition),
}

#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Operation {
    pub(super) gateway: usize,
    pub(super) event: Event,
    /// When the request began, in nanoseconds.
    pub(super) call: u64,
    /// When the response ended. With `None`, the operation may take effect at any time after `call`, or never.
    pub(super) ret: Option<u64>,
}

impl Condition {
    fn holds(self, object: Option<BodyId>) -> bool {
        match self {
            Self::Always => true,
            Self::IfNoneMatch => object.is_none(),
            Self::IfMatch(body) => object == Some(body),
        }
    }
}

impl Event {
    /// Returns whether the event can happen while the key has this object.
    pub(super) fn is_possible(self, object: Option<BodyId>) -> bool {
        match self {
            Self::Put(_, condition) => condition.holds(object),
            Self::Delete => true,
            Self::Found(body) => object == Some(body),
            Self::NotFound => object.is_none(),
            Self::Rejected(condition) => object.is_some() && !condition.holds(object),
        }
    }

    /// Returns the key's object after the event.
    pub(super) fn apply(self, object: Option<BodyId>) -> Option<BodyId> {
        match self {
            Self::Put(body, _) => Some(body),
            Self::Delete => None,
            Self::Found(_) | Self::NotFound | Self::Rejected(_) => object,
        }
    }
}
