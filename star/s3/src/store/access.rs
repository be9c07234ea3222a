//! The settings that open a bucket to others than the client keys with rights on it.

use std::cell::OnceCell;

use serde::{Deserialize, Serialize};
use star_core::planted::is_planted;

use super::{Labels, object::is_default};
use crate::{error::Result, policy::Policy};

/// A canned access control list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Acl {
    #[default]
    Private,
    AuthenticatedRead,
    PublicRead,
    PublicReadWrite,
}

impl Acl {
    pub(crate) fn lets_read(self, is_signed: bool) -> bool {
        match self {
            Self::Private => false,
            Self::AuthenticatedRead => is_signed,
            Self::PublicRead | Self::PublicReadWrite => true,
        }
    }
}

/// Amazon's switch for ACLs. A variant's name is its text in XML.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Ownership {
    BucketOwnerEnforced,
    BucketOwnerPreferred,
    ObjectWriter,
}

impl Ownership {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let all = [Self::BucketOwnerEnforced, Self::BucketOwnerPreferred, Self::ObjectWriter];
        all.into_iter().find(|ownership| format!("{ownership:?}") == text)
    }

    pub(crate) fn enables_acls(self) -> bool {
        self != Self::BucketOwnerEnforced
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PublicAccessBlock {
    pub(crate) block_public_acls: bool,
    pub(crate) ignore_public_acls: bool,
    pub(crate) block_public_policy: bool,
    pub(crate) restrict_public_buckets: bool,
}

impl PublicAccessBlock {
    /// Returns the block with the flags of both.
    pub(super) fn union(self, other: Self) -> Self {
        Self {
            block_public_acls: self.block_public_acls || other.block_public_acls,
            ignore_public_acls: self.ignore_public_acls || other.ignore_public_acls,
            block_public_policy: self.block_public_policy || other.block_public_policy,
            restrict_public_buckets: self.restrict_public_buckets || other.restrict_public_buckets,
        }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Access {
    /// The policy, as it was sent.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) policy: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) acl: Acl,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) ownership: Option<Ownership>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) block: Option<PublicAccessBlock>,
    /// Rises when ACLs take effect for existing objects. An object's ACL counts only in the generation in which it was set.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) acl_generation: u16,
    #[serde(skip)]
    pub(super) parsed: OnceCell<Result<Policy>>,
}

impl Access {
    pub(super) fn is_unset(&self) -> bool {
        let has_no_acl = self.acl == Acl::Private && self.acl_generation == 0;
        self.policy.is_none() && has_no_acl && self.ownership.is_none() && self.block.is_none()
    }

    pub(crate) fn policy_text(&self) -> Option<&str> {
        self.policy.as_deref()
    }

    pub(crate) fn set_policy(&mut self, text: Option<String>) {
        self.policy = text;
        self.parsed.take();
    }

    pub(crate) fn blocks(&self) -> PublicAccessBlock {
        self.block.unwrap_or_default()
    }

    /// Returns whether the ownership controls enable ACLs. The public access block may still ignore them.
    pub(crate) fn enables_acls(&self) -> bool {
        self.ownership.is_some_and(Ownership::enables_acls)
    }

    /// Returns whether the ACLs of the bucket and its objects take effect.
    pub(crate) fn has_acls(&self) -> bool {
        self.enables_acls() && !self.blocks().ignore_public_acls
    }

    /// Replaces the public access block. If that gives ACLs effect, the bucket and its objects stay private.
    pub(crate) fn set_block(&mut self, block: Option<PublicAccessBlock>) {
        let had_acls = self.has_acls();
        self.block = block;
        if self.has_acls() && !had_acls {
            self.reset_acls(false);
        }
    }

    /// Makes the bucket and its objects private. An empty bucket keeps its generation, so that a backup's objects keep their ACLs in it.
    pub(super) fn reset_acls(&mut self, is_empty: bool) {
        self.acl = Acl::Private;
        if !is_empty && !is_planted("enabling-acls-publishes") {
            self.acl_generation = self.acl_generation.wrapping_add(1);
        }
    }

    /// Sets the ACL of an object. One that is set while ACLs have no effect belongs to a past generation, so it never gets any.
    pub(crate) fn set_acl_of(&self, labels: &mut Labels, acl: Acl) {
        labels.acl = acl;
        labels.acl_generation = match acl {
            Acl::Private => 0,
            _ if self.has_acls() => self.acl_generation,
            _ => self.acl_generation.wrapping_sub(1),
        };
    }

    /// Returns the ACL of an object, which is private unless it was set in the present generation.
    pub(crate) fn acl_of(&self, labels: &Labels) -> Acl {
        let is_current = labels.acl_generation == self.acl_generation || is_planted("acls-always-on");
        if is_current { labels.acl } else { Acl::Private }
    }

    /// Returns what a stored ACL amounts to.
    pub(crate) fn effective(&self, acl: Acl) -> Acl {
        if self.has_acls() { acl } else { Acl::Private }
    }
}
