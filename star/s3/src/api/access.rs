//! Decides whether a caller may do an action.
//!
//! A deny wins, and so does the policy of a temporary key. Otherwise the key's own rights, the bucket's policy or an ACL must allow it.

use star_client::ByteRange;
use star_core::{
    planted::is_planted,
    security::{Rights, Verb},
};

use super::{Call, call::Target};
use crate::{
    compat,
    error::{Code, Result, S3Error, ensure},
    policy::{Action, Attempt, Policy, Right},
    store::{Acl, Bucket, Found, Labels, Name},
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

    fn session_policy(&self) -> Option<&Policy> {
        self.identity.key.as_ref()?.session.as_ref()?.policy.as_ref().filter(|_| !is_planted("ignore-session-policy"))
    }

    fn attempt<'a>(&'a self, action: Action, resource: &'a str) -> Attempt<'a> {
        Attempt { key_id: self.key_id(), action, resource, request: &self.request }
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
        self.check_limits(bucket, action, resource)?;
        if self.has_right(right, resource) || bucket.is_some_and(|bucket| self.is_granted(bucket, action, resource)) {
            return Ok(());
        }
        Err(self.refusal(action, resource))
    }

    /// Fails if the policy of a temporary key does not allow the action, or a policy denies it.
    pub(super) fn check_limits(&self, bucket: Option<&Bucket>, action: Action, resource: &str) -> Result<()> {
        if self.session_policy().is_some_and(|policy| !policy.allows(self.attempt(action, resource), false)) {
            return Err(denied("the policy of the temporary key does not allow", action, resource));
        }
        self.check_not_denied(bucket, action, resource)
    }

    pub(super) fn check_not_denied(&self, bucket: Option<&Bucket>, action: Action, resource: &str) -> Result<()> {
        let attempt = self.attempt(action, resource);
        if self.session_policy().is_some_and(|policy| policy.denies(attempt)) {
            return Err(denied("the policy of the temporary key denies", action, resource));
        }
        // No policy can lock an admin out.
        let Some(bucket) = bucket.filter(|_| !(action.manages_policy() && self.is_admin())) else { return Ok(()) };
        if bucket.policy()?.is_some_and(|policy| policy.denies(attempt)) && !is_planted("ignore-deny") {
            // The text for a stranger does not show that the bucket exists.
            let is_stranger = !self.has_right(Right::Any, &bucket.name);
            let by_policy = || denied("the bucket's policy denies", action, resource);
            return Err(if is_stranger { self.refusal(action, resource) } else { by_policy() });
        }
        Ok(())
    }

    /// Returns whether the bucket's policy or its ACL allows the action.
    pub(super) fn is_granted(&self, bucket: &Bucket, action: Action, resource: &str) -> bool {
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
        by_acl || policy.is_some_and(|policy| policy.allows(self.attempt(action, resource), ignores_public))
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
        let name = Name::new(bucket, key)?;
        let found = self.store().find_bucket(bucket).await?;
        let mut needs_acl = false;
        if let Err(refusal) = self.authorize(found.as_deref(), action, name.as_str()) {
            let has_acls = |bucket: &Bucket| bucket.access.has_acls() || is_planted("acls-always-on");
            needs_acl = action == Action::GetObject && found.as_deref().is_some_and(has_acls);
            if !needs_acl {
                return Err(refusal);
            }
            self.check_limits(found.as_deref(), action, name.as_str())?;
        }
        let bucket = found.ok_or_else(|| Bucket::missing(bucket))?;
        let is_add_only = action == Action::PutObject
            && !self.has_right(Right::To(Verb::Overwrite), name.as_str())
            && !self.is_granted(&bucket, action, name.as_str())
            && !is_planted("add-overwrites");
        Ok(Target { bucket, name, needs_acl, is_add_only })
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
            || compat::is_upload_of(id, self.key_id())
            || is_planted("add-changes-other-uploads");
        ensure!(is_allowed, AccessDenied, "this key may only add objects, and has not begun this upload");
        Ok(())
    }

    /// Finds a version of the target. If only its ACL can allow the read, that of the version which is returned decides.
    pub(super) async fn open(
        &self,
        target: &Target,
        version_id: Option<&str>,
        range: Option<ByteRange>,
    ) -> Result<Found> {
        let found = self.store().find(&target.bucket, &target.name, version_id, range).await;
        if !target.needs_acl {
            return found;
        }
        match found {
            Ok(found) if found.object.meta.labels.acl.lets_read(self.key_id().is_some()) => Ok(found),
            Err(error) if error.code == Code::SlowDown => Err(error),
            _ => Err(self.refusal(Action::GetObject, target.name.as_str())),
        }
    }

    /// Checks the labels of a new object. Each is an action of its own, which the right to add the object includes.
    pub(super) fn authorize_labels(&self, Target { bucket, name, .. }: &Target, labels: &Labels) -> Result<()> {
        let actions = [
            (!labels.tags.is_empty(), Action::PutObjectTagging),
            (labels.retention.is_some(), Action::PutObjectRetention),
            (labels.legal_hold.is_some(), Action::PutObjectLegalHold),
            (labels.acl != Acl::Private, Action::PutObjectAcl),
        ];
        for (_, action) in actions.into_iter().filter(|(is_set, _)| *is_set) {
            let is_open = bucket.access.effective(bucket.access.acl) == Acl::PublicReadWrite;
            match action {
                Action::PutObjectAcl if is_open => self.check_limits(Some(bucket), action, name.as_str())?,
                _ => self.authorize_by(Right::To(Verb::Add), Some(bucket), action, name.as_str())?,
            }
        }
        Ok(())
    }

    /// Removes the locks that the caller may not read.
    pub(super) fn hide_labels(&self, Target { bucket, name, .. }: &Target, labels: &mut Labels) {
        let is_hidden = |action| self.authorize(Some(bucket), action, name.as_str()).is_err();
        labels.retention.take_if(|_| is_hidden(Action::GetObjectRetention));
        labels.legal_hold.take_if(|_| is_hidden(Action::GetObjectLegalHold));
    }

    pub(super) fn bypasses_governance(&self, Target { bucket, name, .. }: &Target) -> bool {
        self.request.is_true("x-amz-bypass-governance-retention")
            && self.authorize(Some(bucket), Action::BypassGovernanceRetention, name.as_str()).is_ok()
    }
}

fn denied(why: &str, action: Action, resource: &str) -> S3Error {
    Code::AccessDenied.because(format!("{why} s3:{action:?} on {resource:?}"))
}
