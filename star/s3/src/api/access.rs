//! Decides whether a caller may do an action.
//!
//! A deny wins, and so does the policy of a temporary key. Otherwise the key's own rights, the bucket's policy or an ACL must allow it.
//! A key with policies has no rights. Each of its policies must allow the action, and nothing else can.
//! `label_access` completes the decisions that need a version's ACL, tags or lock.

use star_core::{
    planted::is_planted,
    security::{Rights, Verb},
};

use super::{Call, call::Target};
use crate::{
    error::{Code, Result, S3Error, ensure},
    policy::{Action, Attempt, Policy, Right},
    store::{Acl, Bucket, Name, is_upload_of},
};

impl Call {
    /// Returns the caller's own rights; none for an anonymous one.
    pub(super) fn rights(&self) -> Option<&Rights> {
        self.identity.key.as_ref().map(|key| &key.rights)
    }

    pub(super) fn is_admin(&self) -> bool {
        self.rights().is_some_and(|rights| rights.admin)
    }

    pub(super) fn has_right(&self, right: Right, resource: &str) -> bool {
        self.rights().is_some_and(|rights| right.is_held(rights, resource))
    }

    pub(super) fn key_id(&self) -> Option<&str> {
        self.identity.key.as_ref().map(|key| key.id.as_str())
    }

    /// Returns the policies that the caller's key has in place of rights.
    pub(super) fn key_policies(&self) -> &[Policy] {
        match self.identity.key.as_ref().map(|key| &*key.policies) {
            Some(policies) if is_planted("ignore-second-key-policy") => &policies[..policies.len().min(1)],
            policies => policies.unwrap_or_default(),
        }
    }

    pub(super) fn has_key_policy(&self) -> bool {
        !self.key_policies().is_empty()
    }

    /// Returns whether the key has policies, and each allows the attempt. A deny may still apply.
    pub(super) fn is_allowed_by_key_policies(&self, attempt: Attempt<'_>) -> bool {
        self.has_key_policy() && self.key_policies().iter().all(|policy| policy.allows(attempt, false))
    }

    fn session_policy(&self) -> Option<&Policy> {
        self.identity.key.as_ref()?.session.as_ref()?.policy.as_ref().filter(|_| !is_planted("ignore-session-policy"))
    }

    /// Returns the policies that must each allow a request, with the words for their owner.
    pub(super) fn limits(&self) -> impl Iterator<Item = (&'static str, &Policy)> {
        let of_key = self.key_policies().iter().map(|policy| ("the key", policy));
        of_key.chain(self.session_policy().map(|policy| ("the temporary key", policy)))
    }

    fn attempt<'a>(&'a self, action: Action, resource: &'a str) -> Attempt<'a> {
        Attempt::new(self.key_id(), action, resource, &self.request)
    }

    /// Returns the attempt of an action on the version that the target names.
    pub(super) fn attempt_on<'a>(&'a self, target: &'a Target, action: Action) -> Attempt<'a> {
        Attempt { version_id: target.version_id.as_deref(), ..self.attempt(action, target.name.as_str()) }
    }

    /// Checks an action on `resource`, which is `bucket/key` or `bucket`. `bucket` is `None` if that does not exist.
    pub(super) fn authorize(&self, bucket: Option<&Bucket>, action: Action, resource: &str) -> Result<()> {
        self.authorize_by(action.right(), bucket, action, resource)
    }

    /// Like [`Self::authorize`], where a client key needs another right than usual.
    pub(super) fn authorize_by(
        &self,
        right: Right,
        bucket: Option<&Bucket>,
        action: Action,
        resource: &str,
    ) -> Result<()> {
        self.authorize_attempt(right, bucket, self.attempt(action, resource))
    }

    /// Checks an attempt, for which a client key needs `right`.
    pub(super) fn authorize_attempt(&self, right: Right, bucket: Option<&Bucket>, attempt: Attempt<'_>) -> Result<()> {
        self.check_limits_of(bucket, attempt)?;
        if self.has_right(right, attempt.resource)
            || self.has_key_policy()
            || bucket.is_some_and(|bucket| self.grants(bucket, attempt))
        {
            return Ok(());
        }
        Err(self.refusal(attempt.action, attempt.resource))
    }

    /// Fails if one of the [`Self::limits`] does not allow the action, or a policy denies it.
    pub(super) fn check_limits(&self, bucket: Option<&Bucket>, action: Action, resource: &str) -> Result<()> {
        self.check_limits_of(bucket, self.attempt(action, resource))
    }

    pub(super) fn check_limits_of(&self, bucket: Option<&Bucket>, attempt: Attempt<'_>) -> Result<()> {
        if let Some((owner, _)) = self.limits().find(|(_, policy)| !policy.allows(attempt, false)) {
            return Err(denied(&format!("the policy of {owner} does not allow"), attempt.action, attempt.resource));
        }
        self.check_not_denied(bucket, attempt)
    }

    pub(super) fn check_not_denied(&self, bucket: Option<&Bucket>, attempt: Attempt<'_>) -> Result<()> {
        let Attempt { action, resource, .. } = attempt;
        if let Some((owner, _)) = self.limits().find(|(_, policy)| policy.denies(attempt))
            && !is_planted("ignore-key-deny")
        {
            return Err(denied(&format!("the policy of {owner} denies"), action, resource));
        }
        // No policy can lock an admin out.
        let Some(bucket) = bucket.filter(|_| !(action.manages_policy() && self.is_admin())) else { return Ok(()) };
        if bucket.policy()?.is_some_and(|policy| policy.denies(attempt)) && !is_planted("ignore-deny") {
            // The text for a stranger does not show that the bucket exists.
            let is_stranger = !self.has_right(Right::Any, &bucket.name) && !self.has_key_policy();
            let by_policy = || denied("the bucket's policy denies", action, resource);
            return Err(if is_stranger { self.refusal(action, resource) } else { by_policy() });
        }
        Ok(())
    }

    /// Returns whether the bucket's policy or its ACL allows the action. For a key with policies, only those count.
    pub(super) fn is_granted(&self, bucket: &Bucket, action: Action, resource: &str) -> bool {
        self.grants(bucket, self.attempt(action, resource))
    }

    fn grants(&self, bucket: &Bucket, attempt: Attempt<'_>) -> bool {
        if self.has_key_policy() {
            return self.is_allowed_by_key_policies(attempt);
        }
        let action = attempt.action;
        let access = &bucket.access;
        let by_acl = match access.effective(access.acl) {
            acl if action.is_listing() => acl.lets_read(self.key_id().is_some()),
            Acl::PublicReadWrite => matches!(
                action,
                Action::AbortMultipartUpload | Action::DeleteObject | Action::PutObject | Action::PutObjectTagging
            ),
            _ => false,
        };
        let ignores_public = access.blocks().restrict_public_buckets;
        let policy = bucket.policy().ok().flatten();
        by_acl || policy.is_some_and(|policy| policy.allows(attempt, ignores_public))
    }

    /// Returns whether a refused read may tell that the key is missing, because a listing with it as the prefix would show that too.
    pub(super) fn may_list_key(&self, bucket: &Bucket, action: Action, name: &Name) -> bool {
        if action != Action::GetObject {
            return false;
        }
        let mut listing = self.request.clone();
        listing.query.retain(|(parameter, _)| parameter != "prefix");
        listing.query.push(("prefix".to_owned(), name.key().to_owned()));
        listing.query.sort();
        let attempt = Attempt::new(self.key_id(), Action::ListBucket, &bucket.name, &listing);
        self.grants(bucket, attempt) && self.check_limits_of(Some(bucket), attempt).is_ok()
    }

    pub(super) fn refusal(&self, action: Action, resource: &str) -> S3Error {
        Code::AccessDenied.because(match self.key_id() {
            Some(id) => {
                format!("the key {id} may not do s3:{action:?} on {resource:?}. `star keys list` shows its rights")
            }
            None => format!("the request is not signed, and s3:{action:?} on {resource:?} is not public"),
        })
    }

    /// Checks an action on an object, and finds its bucket.
    pub(super) async fn target(&self, action: Action, bucket: &str, key: &str) -> Result<Target> {
        self.target_version(action, bucket, key, None).await
    }

    /// Checks an action on an object, or the corresponding action on one of its versions, and finds its bucket.
    pub(super) async fn target_version(
        &self,
        action: Action,
        bucket: &str,
        key: &str,
        version_id: Option<&str>,
    ) -> Result<Target> {
        let action = action.on_version(version_id);
        let name = Name::new(bucket, key)?;
        let found = self.store().find_bucket(bucket).await?;
        let attempt = Attempt { version_id, ..self.attempt(action, name.as_str()) }.deferring();
        let of_bucket = found.as_deref().and_then(|bucket| bucket.policy().ok().flatten());
        let mut is_deferred =
            of_bucket.is_some_and(Policy::compares_labels) || self.limits().any(|(_, policy)| policy.compares_labels());
        if let Err(refusal) = self.authorize_attempt(action.right(), found.as_deref(), attempt) {
            let needs_lookup =
                |bucket: &Bucket| may_allow_by_acl(bucket, action) || self.may_list_key(bucket, action, &name);
            if !found.as_deref().is_some_and(needs_lookup) {
                return Err(refusal);
            }
            self.check_limits_of(found.as_deref(), attempt)?;
            is_deferred = true;
        }
        let bucket = found.ok_or_else(|| Bucket::missing(bucket))?;
        // Without the right to add, only a grant can allow the write, and that includes overwriting.
        let is_add_only = action == Action::PutObject
            && !self.has_right(Right::To(Verb::Overwrite), name.as_str())
            && self.has_right(Right::To(Verb::Add), name.as_str())
            && !self.is_granted(&bucket, action, name.as_str())
            && !is_planted("add-overwrites");
        Ok(Target { bucket, name, action, version_id: version_id.map(str::to_owned), is_deferred, is_add_only })
    }

    /// Fails if the caller may only add, and another key has begun the upload.
    pub(super) fn authorize_upload(
        &self,
        Target { bucket, name, .. }: &Target,
        action: Action,
        id: &str,
    ) -> Result<()> {
        let may = |verb| self.has_right(Right::To(verb), name.as_str());
        let is_allowed = may(Verb::Overwrite)
            || action == Action::ListMultipartUploadParts && may(Verb::Read)
            || action == Action::AbortMultipartUpload && may(Verb::Delete)
            || self.is_granted(bucket, action, name.as_str())
            || is_upload_of(id, self.key_id())
            || is_planted("add-changes-other-uploads");
        ensure!(is_allowed, AccessDenied, "this key may only add objects, and has not begun this upload");
        Ok(())
    }

    pub(super) fn bypasses_governance(&self, target: &Target) -> bool {
        let attempt = self.attempt_on(target, Action::BypassGovernanceRetention);
        let bypasses = self.request.is_true("x-amz-bypass-governance-retention")
            && self.authorize_attempt(attempt.action.right(), Some(&target.bucket), attempt).is_ok();
        if bypasses && target.bucket.has_object_lock {
            self.record.set_bypasses_governance();
        }
        bypasses
    }
}

/// Returns whether an object's own ACL can allow the action.
pub(super) fn may_allow_by_acl(bucket: &Bucket, action: Action) -> bool {
    action == Action::GetObject && (bucket.access.has_acls() || is_planted("acls-always-on"))
}

fn denied(why: &str, action: Action, resource: &str) -> S3Error {
    Code::AccessDenied.because(format!("{why} s3:{action:?} on {resource:?}"))
}
