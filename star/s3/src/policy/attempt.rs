//! What a caller wants to do, with the facts that conditions compare.

use super::Action;
use crate::{
    http::Request,
    store::{Labels, Tags},
};

/// Something that a condition compares, as far as it is known at the time of a check.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fact<T> {
    Known(T),
    Absent,
    /// It cannot be found out. A condition on it holds in a deny, and not in an allow.
    Unknown,
    /// Another check has it. Here a condition on it holds in an allow, and not in a deny.
    Deferred,
}

impl<T> Fact<T> {
    pub(super) fn and_then<U>(self, next: impl FnOnce(T) -> Fact<U>) -> Fact<U> {
        match self {
            Self::Known(value) => next(value),
            Self::Absent => Fact::Absent,
            Self::Unknown => Fact::Unknown,
            Self::Deferred => Fact::Deferred,
        }
    }
}

/// What a caller wants to do.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt<'a> {
    /// `None` for an anonymous caller.
    pub(crate) key_id: Option<&'a str>,
    pub(crate) action: Action,
    /// `bucket/key`, or `bucket`.
    pub(crate) resource: &'a str,
    pub(crate) request: &'a Request,
    /// The version that the request names, in its query, its body or its copy source.
    pub(crate) version_id: Option<&'a str>,
    /// The tags of the version that it reads or changes.
    pub(crate) existing_tags: Fact<&'a Tags>,
    /// The tags and the lock that it sets.
    pub(crate) new_labels: Fact<&'a Labels>,
    /// Whether it is a part of the write of a new object.
    pub(crate) is_on_new_object: bool,
}

impl<'a> Attempt<'a> {
    /// Returns an attempt whose tags and lock are unknown, so that a check without them fails closed.
    pub(crate) fn new(key_id: Option<&'a str>, action: Action, resource: &'a str, request: &'a Request) -> Self {
        let is_bypass = action == Action::BypassGovernanceRetention;
        let has_object = action.reads_tags() || action.replaces_or_deletes() || is_bypass;
        Self {
            key_id,
            action,
            resource,
            request,
            version_id: None,
            existing_tags: if has_object { Fact::Unknown } else { Fact::Absent },
            new_labels: if action.sets_labels() || is_bypass { Fact::Unknown } else { Fact::Absent },
            is_on_new_object: false,
        }
    }

    /// Leaves the conditions on tags and locks to a later check, as far as the action's operations make one.
    pub(crate) fn deferring(mut self) -> Self {
        if self.action.reads_tags() {
            self.existing_tags = Fact::Deferred;
        }
        if self.action.sets_labels() {
            self.new_labels = Fact::Deferred;
        }
        self
    }

    /// Adds the tags of the version that it reads or changes.
    pub(crate) fn with_tags(self, tags: &'a Tags) -> Self {
        Self { existing_tags: Fact::Known(tags), ..self }
    }

    /// Makes it a part of the write of an object with these labels. The object that this replaces is never read.
    pub(crate) fn on_new_object(self, labels: &'a Labels) -> Self {
        let existing_tags = if self.action == Action::PutObject { Fact::Unknown } else { Fact::Absent };
        Self { existing_tags, new_labels: Fact::Known(labels), is_on_new_object: true, ..self }
    }
}
