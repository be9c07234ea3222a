//! Copies a bucket's settings by a three-way merge of the source, Star, and the state after the last import.

mod document;
mod exposure;
mod kinds;
mod policy;

use star_s3::import::{Element, fingerprint};

pub(crate) use self::document::{Document, Refusal, canonical_json, send};
pub use self::kinds::Setting;
use crate::{Failure, ProblemKind, Result, acl, bucket::BucketImport, download::NOT_ENCRYPTED, source::parse_xml};

/// The name of the record that says whether the bucket had objects before its first import.
const HAD_OBJECTS: &str = "had-objects";

fn fingerprint_of(document: Option<&Document>) -> u32 {
    document.map_or(0, |document| fingerprint(&document.canonical()))
}

impl BucketImport<'_> {
    /// Creates the bucket with its versioning and object lock. Returns `false` if that fails: versions would be lost or not locked.
    pub(crate) async fn create(&self) -> Result<bool> {
        let mut step = Setting::Versioning;
        let create = async {
            let versioning = self.read_source(step).await?;
            self.is_versioned.set(versioning.is_some());
            step = Setting::ObjectLock;
            let lock = if versioning.is_some() { self.read_source(step).await? } else { None };
            self.must_probe_locks.set(lock.is_some());
            step = Setting::Versioning;
            self.target.create().await?;
            if self.target.recorded_setting(HAD_OBJECTS).await?.is_none() {
                let had_objects = u32::from(self.had_objects().await?);
                self.target.record_setting(HAD_OBJECTS, [0, had_objects]).await?;
            }
            self.merge(step, versioning.as_ref()).await?;
            step = Setting::ObjectLock;
            self.merge(step, lock.as_ref()).await
        };
        let Err(failure) = create.await else { return Ok(true) };
        if matches!(&failure, Failure::Source(error) if error.is_missing_bucket()) {
            self.report(None, None, ProblemKind::Failed, "the source has no such bucket. Check its name".to_owned());
            return Ok(false);
        }
        let (kind, why) = failure.into_problem()?;
        self.report_setting(step, kind, format!("the bucket is not imported: {why}"));
        Ok(false)
    }

    /// Copies the settings that protect the objects.
    pub(crate) async fn copy_first_settings(&self) -> Result<()> {
        // The block comes after the settings that it would refuse.
        for setting in [
            Setting::Tags,
            Setting::Cors,
            Setting::Ownership,
            Setting::Acl,
            Setting::Policy,
            Setting::PublicAccessBlock,
        ] {
            self.copy(setting).await?;
        }
        for setting in
            [Setting::Encryption, Setting::Notification, Setting::Replication, Setting::Website, Setting::Logging]
        {
            self.report_if_set(setting).await?;
        }
        Ok(())
    }

    /// Copies the settings that must wait for the objects.
    pub(crate) async fn copy_last_settings(&self) -> Result<()> {
        self.copy(Setting::Lifecycle).await?;
        self.copy(Setting::Quota).await?;
        let summary = self.import.summary();
        if !self.import.options.dry_run && summary.copied + summary.deleted > 0 && self.target.has_quota().await? {
            let measured = Box::pin(star_s3::buckets::measure(&self.import.client, self.name)).await;
            measured.map_err(|error| Failure::Target(error.into()))?;
        }
        let uploads = self.import.source.bucket_setting(self.name, "uploads").await.and_then(|body| parse_xml(&body));
        if let Some(key) = uploads.as_ref().ok().and_then(|list| list.child("Upload")?.text_of("Key")) {
            self.warn(
                "uploads",
                &format!("the source lists unfinished multipart uploads, such as {key:?}. They are not copied"),
            );
        }
        Ok(())
    }

    async fn had_objects(&self) -> Result<bool> {
        Ok(match self.target.recorded_setting(HAD_OBJECTS).await? {
            Some([_, had_objects]) => had_objects != 0,
            None => !self.target.keys("", "").await?.is_empty(),
        })
    }

    async fn copy(&self, setting: Setting) -> Result<()> {
        let problems = self.import.summary().problems;
        let mut source = None;
        let copy = async {
            if !self.is_skipped(setting) {
                let wanted = source.insert(self.read_source(setting).await?);
                self.merge(setting, wanted.as_ref()).await
            } else if setting.controls_access() {
                self.check_skipped(setting).await
            } else {
                Ok(())
            }
        };
        match Box::pin(copy).await {
            // It is no part of S3, and MinIO shows it only to an admin.
            Err(Failure::Source(error)) if setting == Setting::Quota && !error.is_fatal() && !error.is_transient() => {
                if self.import.source.is_minio() || error.is_denied() {
                    self.warn(
                        "unknown quota",
                        "the source's key may not see whether it has a quota. If so, set it with `star s3 quota`",
                    );
                }
            }
            Err(failure) if self.is_skipped(setting) => {
                let (kind, why) = failure.into_problem()?;
                self.emit_setting(setting, kind, format!("cannot check who has access in Star: {why}"));
            }
            Err(failure) => {
                let (kind, mut message) = failure.into_problem()?;
                if self.target.recorded_setting(setting.name()).await?.is_some_and(|[_, in_star]| in_star != 0) {
                    message = format!(
                        "what an earlier run has copied stays in force, so replace or remove it. Now {message}"
                    );
                }
                if kind == ProblemKind::Unsupported {
                    message = format!("{}. Set an equivalent", message.trim_end_matches('.'));
                }
                self.report_setting(setting, kind, message);
            }
            Ok(()) => {}
        }
        if setting.controls_access() && self.import.summary().problems > problems {
            // A skipped setting is listed only if it may give more access.
            let is_exposed = self.is_skipped(setting)
                || match source {
                    Some(source) => {
                        self.is_wider(setting, self.read_star(setting).await?.as_ref(), source.as_ref()).await?
                    }
                    None => self.may_be_wider(setting).await?,
                };
            self.is_exposed.set(self.is_exposed.get() || is_exposed);
        }
        Ok(())
    }

    async fn merge(&self, setting: Setting, wanted: Option<&Document>) -> Result<()> {
        let name = setting.name();
        let options = &self.import.options;
        let at_source = fingerprint_of(wanted);
        let recorded = self.target.recorded_setting(name).await?.unwrap_or_default();
        if setting == Setting::Acl && wanted.is_some() {
            self.check_acls_enabled().await?;
            // Star would not store it, and a later run must copy it.
            if !self.target.has_acls().await? {
                return Ok(());
            }
        }
        if at_source == recorded[0] {
            if setting.controls_access() {
                self.check_own(setting, wanted, recorded[1]).await?;
            }
            return Ok(());
        }
        let mut in_star = fingerprint_of(self.read_star(setting).await?.as_ref());
        if in_star != at_source {
            let obstacle = if in_star != recorded[1] {
                Some((
                    ProblemKind::Conflict,
                    "a client has set it differently in Star, and that stays. Make both sides equal",
                ))
            } else if wanted.is_none() && !options.delete {
                Some((ProblemKind::DeletedAtSource, "the source no longer has it. Pass --delete to remove it in Star"))
            } else if wanted.is_some() && setting.affects_all_objects() && self.had_objects().await? {
                let why = "the bucket had objects before its first import, which this could expose or delete. Set it yourself";
                Some((ProblemKind::Conflict, why))
            } else if wanted.is_some() && setting == Setting::Lifecycle && self.has_gaps.get() {
                Some((ProblemKind::Failed, "the rules are copied once all versions are. Import again"))
            } else {
                None
            };
            if let Some((kind, message)) = obstacle {
                self.report_setting(setting, kind, message);
                return Ok(());
            }
            if !options.dry_run {
                self.write_star(setting, wanted).await?;
                in_star = fingerprint_of(self.read_star(setting).await?.as_ref());
            }
            self.import.count(|summary| summary.settings += 1);
        }
        Ok(self.target.record_setting(name, [at_source, in_star]).await?)
    }

    /// Returns `None` if the source lacks the setting.
    async fn read_source(&self, setting: Setting) -> Result<Option<Document>> {
        let source = &self.import.source;
        if setting == Setting::Quota && source.is_minio() {
            return Ok(source.minio_quota(self.name).await?.map(Document::quota));
        }
        let body = match source.bucket_setting(self.name, setting.subresource()).await {
            Err(error) if error.is_absent() => return Ok(None),
            // Garage sends no error code for these two.
            Err(error) if error.is_empty_404() && matches!(setting, Setting::Cors | Setting::Lifecycle) => {
                return Ok(None);
            }
            body => body?,
        };
        let document = Document::parse(setting, &body, source.key_id())?;
        match (setting, &document) {
            (Setting::Versioning, Some(_)) if Element::parse(&body).is_ok_and(|it| has_versioning_extras(&it)) => {
                let message = "Star has neither MFA delete nor excluded prefixes, so it keeps versions of all keys";
                self.report_setting(Setting::VersioningOptions, ProblemKind::Unsupported, message);
            }
            (Setting::Ownership, Some(controls)) if controls.disables_acls() => self.may_have_acls.set(false),
            (Setting::Policy, Some(Document::Policy(text))) if source.is_minio() => return self.translate_policy(text),
            (Setting::Acl, None)
                if Element::parse(&body).is_ok_and(|policy| acl::canned(&policy, source.key_id()).is_none()) =>
            {
                self.report_setting(setting, ProblemKind::Unsupported, acl::NOT_CANNED);
            }
            _ => {}
        }
        Ok(document)
    }

    /// Returns the policy that gives the access that one of `MinIO` gives.
    fn translate_policy(&self, text: &str) -> Result<Option<Document>> {
        let unknown = || Failure::Refused("the policy has a form whose effect in MinIO is unknown".to_owned());
        let translation = policy::translate(text).ok_or_else(unknown)?;
        if !translation.allowed_users.is_empty() && !self.is_skipped(Setting::Policy) {
            let message = format!(
                "MinIO ignores its Allow for {}. In Star that would give more access, so it is left out. \
                Remove it at the source, and give rights with `star keys add`",
                translation.allowed_users.join(", ")
            );
            self.emit_setting(Setting::Policy, ProblemKind::Unsupported, self.with_advice(Setting::Policy, &message));
        }
        if !translation.ignored_actions.is_empty() && !self.is_skipped(Setting::Policy) {
            let message = format!(
                "MinIO ignores its Allow of {} without the same action on objects. In Star that would give more access, \
                so it is left out. Remove it at the source, or allow both actions in one statement",
                translation.ignored_actions.join(", ")
            );
            self.emit_setting(Setting::Policy, ProblemKind::Unsupported, self.with_advice(Setting::Policy, &message));
        }
        if !translation.denied_users.is_empty() {
            let users = translation.denied_users.join(", ");
            self.warn("deny", &format!("MinIO ignores the policy's Deny for {users}, so it is left out"));
        }
        if translation.text.as_ref().is_some_and(|text| text.to_lowercase().contains("aws:sourceip")) {
            self.warn(
                "addresses",
                "its policy compares addresses. Behind a proxy, start the gateways with --trusted-proxy, \
                or every client has the proxy's address",
            );
        }
        Ok(translation.text.map(Document::Policy))
    }

    /// Reports a setting that Star lacks, if the source has it.
    async fn report_if_set(&self, setting: Setting) -> Result<()> {
        if self.is_skipped(setting) {
            return Ok(());
        }
        let name = setting.name();
        match self.read_source(setting).await {
            Ok(None) => {}
            Ok(Some(_)) if setting == Setting::Encryption => {
                self.report_setting(setting, ProblemKind::Unsupported, NOT_ENCRYPTED);
            }
            Ok(Some(_)) => self.report_setting(setting, ProblemKind::Unsupported, "Star has no such setting"),
            Err(Failure::Source(error)) if !error.is_fatal() && (error.is_denied() || error.is_transient()) => {
                let message = format!("cannot check this setting, which Star lacks: {error}");
                self.report_setting(setting, ProblemKind::Failed, self.with_advice(setting, &message));
            }
            // The source does not know the request.
            Err(failure) => {
                let (_, why) = failure.into_problem()?;
                self.warn(setting.root(), &format!("cannot check the setting {name}, which Star lacks: {why}"));
            }
        }
        Ok(())
    }
}

fn has_versioning_extras(configuration: &Element) -> bool {
    let is_extra = |child: &Element| child.name != "Status" && !["Disabled", "false"].contains(&child.text.as_str());
    configuration.children.iter().any(is_extra)
}
