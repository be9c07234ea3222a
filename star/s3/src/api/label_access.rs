//! The decisions that need a version's ACL, tags or lock.
//!
//! Each uses the labels of the very version that is returned or changed, so a concurrent write cannot outdate it.

use star_client::ByteRange;
use star_core::{planted::is_planted, security::Verb};

use super::{Call, access::may_allow_by_acl, call::Target};
use crate::{
    error::{Code, Result},
    policy::{Action, Attempt, Fact, Right},
    store::{Acl, Found, Labels, Tags},
};

impl Call {
    /// Finds a version of the target, if the caller may access that version.
    pub(super) async fn open(
        &self,
        target: &Target,
        version_id: Option<&str>,
        range: Option<ByteRange>,
    ) -> Result<Found> {
        let found = self.store().find(&target.bucket, &target.name, version_id, range).await;
        if !target.is_deferred {
            return found;
        }
        let attempt = self.attempt_on(target, target.action);
        if is_planted("tags-of-current-version")
            && let Ok(current) = Box::pin(self.store().find(&target.bucket, &target.name, None, None)).await
        {
            return self.decide(target, attempt, Some(&current.object.meta.labels)).and(found);
        }
        match &found {
            Ok(found) => self.decide(target, attempt, Some(&found.object.meta.labels))?,
            Err(error) if error.code == Code::SlowDown => {}
            Err(error)
                if error.code == Code::NoSuchKey && self.may_list_key(&target.bucket, target.action, &target.name) => {}
            Err(_) => self.decide(target, attempt, None)?,
        }
        found
    }

    /// Changes the labels of the version that the request names, and returns its id. `new` has those that the request sets.
    pub(super) async fn change_labels(
        &self,
        target: &Target,
        new: &Labels,
        change: impl Fn(&mut Labels) -> Result<()>,
    ) -> Result<Option<String>> {
        let attempt = Attempt { new_labels: Fact::Known(new), ..self.attempt_on(target, target.action) };
        let checked = |labels: &mut Labels| {
            if !is_planted("relabel-ignores-tags") {
                self.decide(target, attempt, Some(&*labels))?;
            }
            change(labels)
        };
        let result =
            self.store().change_labels(&target.bucket, &target.name, self.request.version_id()?, checked).await;
        let missing = [Code::NoSuchKey, Code::NoSuchVersion, Code::MethodNotAllowed];
        if result.as_ref().is_err_and(|error| missing.contains(&error.code)) {
            self.decide(target, attempt, None)?;
        }
        result
    }

    /// Completes a deferred decision with the labels of a version; `None` if it is missing or unreadable.
    fn decide(&self, target: &Target, attempt: Attempt<'_>, labels: Option<&Labels>) -> Result<()> {
        if !target.is_deferred {
            return Ok(());
        }
        let Attempt { action, resource, .. } = attempt;
        let bucket = &*target.bucket;
        // The attempt's existing tags are unknown so far, so only an allow for all tags counts.
        let has_right = self.has_right(action.right(), resource) || self.is_allowed_by_key_policies(attempt);
        // Others must not be able to tell a missing version from one that its tags hide.
        let without_version = if has_right || is_planted("missing-has-no-tags") { Fact::Absent } else { Fact::Unknown };
        let existing_tags = labels.map_or(without_version, |labels| Fact::Known(&labels.tags));
        let attempt = Attempt { existing_tags, ..attempt };
        let is_readable = labels.is_some_and(|labels| bucket.access.acl_of(labels).lets_read(self.key_id().is_some()));
        let checked = if is_readable && may_allow_by_acl(bucket, action) {
            self.check_limits_of(Some(bucket), attempt)
        } else {
            self.authorize_attempt(action.right(), Some(bucket), attempt)
        };
        checked.map_err(|error| if has_right { error } else { self.refusal(action, resource) })
    }

    /// Checks an action on the target's version, which has these tags.
    pub(super) fn authorize_version(&self, target: &Target, action: Action, tags: &Tags) -> Result<()> {
        self.authorize_attempt(action.right(), Some(&target.bucket), self.attempt_on(target, action).with_tags(tags))
    }

    /// Checks that a copy may take these tags from its source.
    pub(super) fn authorize_copy_of_tags(&self, source: &Target, tags: &Tags) -> Result<()> {
        let action = Action::GetObjectTagging.on_version(source.version_id.as_deref());
        if self.includes_tags(source) {
            return self.check_not_denied(Some(&source.bucket), self.attempt_on(source, action).with_tags(tags));
        }
        self.authorize_version(source, action, tags)
    }

    /// As in `MinIO`, a key's policy need not allow the tags of a write or a copy. But it must where tags can decide access.
    fn includes_tags(&self, target: &Target) -> bool {
        self.has_key_policy() && !target.is_deferred
    }

    /// Checks the labels of a new object. Each is an action of its own, which the right to add the object includes.
    pub(super) fn authorize_labels(&self, target: &Target, labels: &Labels) -> Result<()> {
        let bucket = &*target.bucket;
        let actions = [
            (target.is_deferred && !is_planted("write-ignores-tags"), Action::PutObject),
            (!labels.tags.is_empty(), Action::PutObjectTagging),
            (labels.retention.is_some(), Action::PutObjectRetention),
            (labels.legal_hold.is_some(), Action::PutObjectLegalHold),
            (labels.acl != Acl::Private, Action::PutObjectAcl),
        ];
        for (_, action) in actions.into_iter().filter(|(is_needed, _)| *is_needed) {
            let attempt = self.attempt_on(target, action).on_new_object(labels);
            let is_open = bucket.access.effective(bucket.access.acl) == Acl::PublicReadWrite;
            match action {
                Action::PutObjectAcl if is_open => self.check_limits_of(Some(bucket), attempt)?,
                // Applications send this header to MinIO, which ignores it.
                Action::PutObjectAcl if self.has_key_policy() && !bucket.access.has_acls() => {
                    self.check_not_denied(Some(bucket), attempt)?;
                }
                Action::PutObjectTagging if self.includes_tags(target) => {
                    self.check_not_denied(Some(bucket), attempt)?;
                }
                _ => self.authorize_attempt(Right::To(Verb::Add), Some(bucket), attempt)?,
            }
        }
        Ok(())
    }

    /// Removes the locks that the caller may not read.
    pub(super) fn hide_labels(&self, target: &Target, Labels { tags, retention, legal_hold, .. }: &mut Labels) {
        let is_hidden = |action| self.authorize_version(target, action, tags).is_err();
        retention.take_if(|_| is_hidden(Action::GetObjectRetention));
        legal_hold.take_if(|_| is_hidden(Action::GetObjectLegalHold));
    }
}
