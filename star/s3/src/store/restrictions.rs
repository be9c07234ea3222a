//! The settings of a bucket that only an admin may lift. They outlast a delete of the bucket by any other key.

use std::rc::Rc;

use serde::{Deserialize, Serialize};
use star_client::Version;
use star_core::{planted::is_planted, security::Verb};

use super::{
    Bucket, DefaultRetention, Mode, Ownership, PublicAccessBlock, Quota, Records, Store, Versioning,
    statements::{self, Statement},
};
use crate::{
    error::{Result, ensure},
    policy::{Policy, Subject},
};

/// A restriction that any key with `--manage` may set. It is an admin's unless it is in [`Bucket::not_by_admin`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Restriction {
    ObjectLock,
    DefaultRetention,
    DisabledAcls,
    /// The statement with this fingerprint.
    Deny(u128),
}

impl DefaultRetention {
    /// Returns whether `new` protects versions at least as long, and in a mode that is at least as strict.
    fn is_kept_by(self, new: Option<Self>) -> bool {
        new.is_some_and(|new| new.days() >= self.days() && (new.mode == self.mode || new.mode == Mode::Compliance))
    }
}

impl Bucket {
    pub(crate) fn is_by_admin(&self, restriction: Restriction) -> bool {
        !self.not_by_admin.contains(&restriction)
    }

    /// Records whether an admin has set a restriction.
    pub(crate) fn set_author(&mut self, restriction: Restriction, is_admin: bool) {
        if is_admin {
            self.not_by_admin.remove(&restriction);
        } else {
            self.not_by_admin.insert(restriction);
        }
    }

    /// Returns whether a key without admin rights has set a lock or a deny. Those end with the bucket.
    pub(crate) fn has_restrictions_of_manager(&self) -> bool {
        self.not_by_admin.iter().any(|restriction| *restriction != Restriction::DisabledAcls)
    }

    fn admin_denies(&self) -> Vec<Statement> {
        let mut denies = statements::split(self.access.policy_text());
        denies.retain(|statement| statement.is_deny && self.is_by_admin(Restriction::Deny(statement.fingerprint)));
        denies
    }

    /// Returns a policy of only the denies that an admin has set.
    fn admin_policy_text(&self) -> Option<String> {
        let denies = self.admin_denies();
        let text = self.access.policy_text().filter(|_| !denies.is_empty())?;
        // The original is known to be within the limit on the size.
        if statements::split(Some(text)) == denies { Some(text.to_owned()) } else { statements::join(&denies) }
    }

    fn admin_policy(&self) -> Result<Option<Policy>> {
        self.admin_policy_text().map(|text| Policy::parse(&text, Subject::Bucket(&self.name))).transpose()
    }

    fn admin_retention(&self) -> Option<DefaultRetention> {
        self.default_retention.filter(|_| self.is_by_admin(Restriction::DefaultRetention))
    }

    /// Returns whether an admin has set the ownership controls that disable ACLs.
    pub(crate) fn has_acls_disabled_by_admin(&self) -> bool {
        self.access.ownership == Some(Ownership::BucketOwnerEnforced) && self.is_by_admin(Restriction::DisabledAcls)
    }

    /// Returns whether an admin's deny forbids a caller to delete some object under `prefix`.
    pub(crate) fn admin_denies_deletes(&self, key_id: Option<&str>, prefix: &str) -> Result<bool> {
        let rules = self.admin_policy()?.map_or_default(|policy| policy.deny_rules(&self.name, true));
        let prefix = format!("{}/{prefix}", self.name);
        let mut binding = rules.iter().filter(|rule| rule.key_ids.selects(|id| Some(id.as_str()) == key_id));
        Ok(binding.any(|rule| rule.may_forbid_under(Verb::Delete, &prefix)))
    }

    /// Fails if an admin's deny names a key. By giving others access, that key could act unsigned or as one of them.
    pub(crate) fn check_may_grant(&self, key_id: Option<&str>) -> Result<()> {
        let is_named = self
            .admin_policy()?
            .is_some_and(|policy| policy.key_ids().any(|(id, is_denied)| is_denied && Some(id.as_str()) == key_id));
        ensure!(
            !is_named,
            AccessDenied,
            "an admin's Deny names this key, so it may not give others access to the bucket. Use an admin key"
        );
        Ok(())
    }

    /// Replaces the policy. Any other caller than an admin must keep the denies of admins.
    pub(crate) fn replace_policy(&mut self, text: Option<&str>, key_id: Option<&str>, is_admin: bool) -> Result<()> {
        let is_admin = is_admin || is_planted("key-lifts-deny");
        let old = statements::split(self.access.policy_text());
        let new = statements::split(text);
        let protected = self.admin_denies();
        if !is_admin {
            ensure!(
                protected.iter().all(|deny| new.contains(deny)),
                AccessDenied,
                "only an admin key may remove or change a Deny that an admin has set. Keep those statements as they are"
            );
            if new.iter().any(|statement| !statement.is_deny && !old.contains(statement)) {
                self.check_may_grant(key_id)?;
            }
        }
        self.not_by_admin.retain(|restriction| !matches!(restriction, Restriction::Deny(_)));
        for deny in new.iter().filter(|statement| statement.is_deny && !protected.contains(statement)) {
            self.set_author(Restriction::Deny(deny.fingerprint), is_admin);
        }
        self.access.set_policy(text.map(str::to_owned));
        Ok(())
    }

    /// Enables object lock with this default retention. Only an admin may weaken that of an admin.
    pub(crate) fn configure_lock(&mut self, default: Option<DefaultRetention>, is_admin: bool) -> Result<()> {
        let protected = self.admin_retention();
        ensure!(
            is_admin || protected.is_none_or(|old| old.is_kept_by(default)),
            AccessDenied,
            "only an admin key may remove or weaken a default retention that an admin has set"
        );
        if is_admin || !self.has_object_lock {
            self.set_author(Restriction::ObjectLock, is_admin);
        }
        self.set_author(Restriction::DefaultRetention, is_admin || protected.is_some() || default.is_none());
        self.has_object_lock = true;
        self.default_retention = default;
        Ok(())
    }

    /// Returns a bucket that has only those of its settings that need an admin to lift; `None` if there are none.
    pub(super) fn restrictions(&self) -> Option<Self> {
        let mut kept = Self::default().reopened(&self.name);
        kept.quota = self.quota;
        kept.default_retention = self.admin_retention();
        kept.has_object_lock =
            kept.default_retention.is_some() || self.has_object_lock && self.is_by_admin(Restriction::ObjectLock);
        kept.access.block = self.access.block.filter(|block| *block != PublicAccessBlock::default());
        kept.access.ownership = self.access.ownership.filter(|_| self.has_acls_disabled_by_admin());
        kept.access.set_policy(self.admin_policy_text());
        // Without versioning, a write destroys what a deny of deletes protects.
        if self.versioning == Versioning::Enabled && kept.access.policy_text().is_some() {
            kept.versioning = Versioning::Enabled;
        }
        let has_any = kept.quota.is_some() || kept.has_object_lock || !kept.access.is_unset();
        (has_any && !is_planted("delete-lifts-restrictions")).then_some(kept)
    }

    /// Adds the restrictions of `other` that it lacks, and returns the names of the settings that have changed.
    pub(super) fn restrict(&mut self, other: &Self) -> Vec<&'static str> {
        let mut changed = Vec::new();
        if let Some(limit) = other.quota {
            let own = self.quota.unwrap_or_default();
            let lower = |one: Option<u64>, other: Option<u64>| one.into_iter().chain(other).min();
            let quota = Quota { bytes: lower(own.bytes, limit.bytes), objects: lower(own.objects, limit.objects) };
            changed.extend((self.quota.replace(quota) != Some(quota)).then_some("quota"));
        }
        let block = self.access.blocks().union(other.access.blocks());
        if block != self.access.blocks() {
            self.access.block = Some(block);
            changed.push("public access block");
        }
        if other.access.ownership == Some(Ownership::BucketOwnerEnforced)
            && self.access.ownership != other.access.ownership
        {
            self.access.ownership = other.access.ownership;
            self.set_author(Restriction::DisabledAcls, true);
            changed.push("ownership controls");
        }
        if other.has_object_lock || other.versioning == Versioning::Enabled {
            self.versioning = Versioning::Enabled;
        }
        if other.has_object_lock {
            self.has_object_lock = true;
            self.set_author(Restriction::ObjectLock, true);
        }
        if other.default_retention.is_some_and(|default| !default.is_kept_by(self.default_retention)) {
            self.default_retention = other.default_retention;
            self.set_author(Restriction::DefaultRetention, true);
            changed.push("default retention");
        }
        if self.add_denies(other) {
            changed.push("policy");
        }
        changed
    }

    /// Adds the denies of `other` to the policy. Returns whether it lacked one.
    fn add_denies(&mut self, other: &Self) -> bool {
        let own = statements::split(self.access.policy_text());
        let mut missing = statements::split(other.access.policy_text());
        missing.retain(|statement| statement.is_deny && !own.contains(statement));
        if missing.is_empty() {
            return false;
        }
        let both = statements::join(&[own, missing].concat());
        // Together they may exceed the limits of a policy.
        let both = both.filter(|text| Policy::parse(text, Subject::Bucket(&self.name)).is_ok());
        self.access.set_policy(both.or_else(|| other.access.policy_text().map(str::to_owned)));
        true
    }
}

impl Store {
    /// Sets a bucket's ownership controls with `change`. If that enables ACLs, the bucket and its objects stay private.
    pub(crate) async fn change_ownership(&self, name: &str, change: impl Fn(&mut Bucket)) -> Result<()> {
        let mut is_empty = true;
        for prefix in [format!("{name}/"), Records::Histories.key(name, ""), Records::Uploads.key(name, "")] {
            is_empty &= self.client.list(&prefix, None, 1).await?.keys.is_empty();
        }
        let change = |bucket: &mut Bucket| {
            let had_acls = bucket.access.enables_acls();
            change(bucket);
            if bucket.access.enables_acls() && !had_acls {
                bucket.access.reset_acls(is_empty);
            }
        };
        self.configure_bucket(name, change).await
    }

    /// Returns the restrictions that a deleted bucket has left under its name. They count only while the bucket does not exist.
    pub(super) async fn kept_restrictions(&self, name: &str) -> Result<Option<Bucket>> {
        let key = Records::Restrictions.key(name, "");
        let Some(found) = self.client.get(&key).await? else { return Ok(None) };
        let mut kept = Bucket::decode(&key, &found.value)?.reopened(name);
        kept.version = found.version;
        Ok(Some(kept))
    }

    /// Returns a bucket, or else the restrictions that it has left.
    pub(crate) async fn bucket_or_restrictions(&self, name: &str) -> Result<Option<Rc<Bucket>>> {
        if let Some(bucket) = self.find_bucket(name).await? {
            return Ok(Some(bucket));
        }
        match self.kept_restrictions(name).await? {
            Some(kept) => Ok(Some(Rc::new(kept))),
            // A new bucket may have taken them over since the first read.
            None => self.find_bucket(name).await,
        }
    }

    /// Removes the kept restrictions after the creation of their bucket, which has those of the `applied` version.
    pub(super) async fn take_over_restrictions(&self, name: &str, applied: Option<Version>) -> Result<()> {
        let Some(kept) = self.kept_restrictions(name).await? else { return Ok(()) };
        if applied != Some(kept.version) {
            // Another bucket of this name was deleted during the creation.
            self.configure_bucket(name, |bucket| drop(bucket.restrict(&kept))).await?;
        }
        self.delete_version(&Records::Restrictions.key(name, ""), kept.version).await.map(drop)
    }
}
