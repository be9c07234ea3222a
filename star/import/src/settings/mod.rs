//! Copies a bucket's settings by a three-way merge of the source, Star, and the state after the last import.

mod document;
mod exposure;
mod policy;

use star_s3::import::{Element, fingerprint};

pub(crate) use self::document::{Document, Refusal, canonical_json, send};
use self::{
    document::{read_star, write_star},
    exposure::{check_own, check_skipped, is_wider, may_be_wider},
};
use crate::{Failure, ProblemKind, Result, acl, bucket::BucketImport, download::NOT_ENCRYPTED, source::parse_xml};

/// The name of the record that says whether the bucket had objects before its first import.
const HAD_OBJECTS: &str = "had-objects";

fn fingerprint_of(document: Option<&Document>) -> u32 {
    document.map_or(0, |document| fingerprint(&document.canonical()))
}

/// Creates the bucket with its versioning and object lock. Returns `false` if that fails: versions would be lost or not locked.
pub(crate) async fn create_bucket(bucket: &BucketImport<'_>) -> Result<bool> {
    let mut step = Setting::Versioning;
    let create = async {
        let versioning = read_source(bucket, step).await?;
        bucket.is_versioned.set(versioning.is_some());
        step = Setting::ObjectLock;
        let lock = if versioning.is_some() { read_source(bucket, step).await? } else { None };
        bucket.must_probe_locks.set(lock.is_some());
        step = Setting::Versioning;
        bucket.target.create().await?;
        if bucket.target.recorded_setting(HAD_OBJECTS).await?.is_none() {
            let had_objects = u32::from(had_objects(bucket).await?);
            bucket.target.record_setting(HAD_OBJECTS, [0, had_objects]).await?;
        }
        merge(bucket, step, versioning.as_ref()).await?;
        step = Setting::ObjectLock;
        merge(bucket, step, lock.as_ref()).await
    };
    let Err(failure) = create.await else { return Ok(true) };
    if matches!(&failure, Failure::Source(error) if error.is_missing_bucket()) {
        bucket.report(None, None, ProblemKind::Failed, "the source has no such bucket. Check its name".to_owned());
        return Ok(false);
    }
    let (kind, why) = failure.into_problem()?;
    bucket.report_setting(step, kind, format!("the bucket is not imported: {why}"));
    Ok(false)
}

/// Copies the settings that protect the objects.
pub(crate) async fn copy_first(bucket: &BucketImport<'_>) -> Result<()> {
    // The block comes after the settings that it would refuse.
    for setting in
        [Setting::Tags, Setting::Cors, Setting::Ownership, Setting::Acl, Setting::Policy, Setting::PublicAccessBlock]
    {
        copy(bucket, setting).await?;
    }
    for setting in
        [Setting::Encryption, Setting::Notification, Setting::Replication, Setting::Website, Setting::Logging]
    {
        report_if_set(bucket, setting).await?;
    }
    Ok(())
}

/// Copies the settings that must wait for the objects.
pub(crate) async fn copy_last(bucket: &BucketImport<'_>) -> Result<()> {
    copy(bucket, Setting::Lifecycle).await?;
    copy(bucket, Setting::Quota).await?;
    let summary = bucket.import.summary();
    if !bucket.import.options.dry_run && summary.copied + summary.deleted > 0 && bucket.target.has_quota().await? {
        let measured = Box::pin(star_s3::buckets::measure(&bucket.import.client, bucket.name)).await;
        measured.map_err(|error| Failure::Target(error.into()))?;
    }
    let uploads = bucket.import.source.bucket_setting(bucket.name, "uploads").await.and_then(|body| parse_xml(&body));
    if let Some(key) = uploads.as_ref().ok().and_then(|list| list.child("Upload")?.text_of("Key")) {
        bucket.warn(
            "uploads",
            &format!("the source lists unfinished multipart uploads, such as {key:?}. They are not copied"),
        );
    }
    Ok(())
}

async fn had_objects(bucket: &BucketImport<'_>) -> Result<bool> {
    Ok(match bucket.target.recorded_setting(HAD_OBJECTS).await? {
        Some([_, had_objects]) => had_objects != 0,
        None => !bucket.target.keys("", "").await?.is_empty(),
    })
}

async fn copy(bucket: &BucketImport<'_>, setting: Setting) -> Result<()> {
    let problems = bucket.import.summary().problems;
    let mut source = None;
    let copy = async {
        if !bucket.is_skipped(setting) {
            let wanted = source.insert(read_source(bucket, setting).await?);
            merge(bucket, setting, wanted.as_ref()).await
        } else if setting.controls_access() {
            check_skipped(bucket, setting).await
        } else {
            Ok(())
        }
    };
    match Box::pin(copy).await {
        // It is no part of S3, and MinIO shows it only to an admin.
        Err(Failure::Source(error)) if setting == Setting::Quota && !error.is_fatal() && !error.is_transient() => {
            if bucket.import.source.is_minio() || error.is_denied() {
                bucket.warn(
                    "unknown quota",
                    "the source's key may not see whether it has a quota. If so, set it with `star s3 quota`",
                );
            }
        }
        Err(failure) if bucket.is_skipped(setting) => {
            let (kind, why) = failure.into_problem()?;
            bucket.emit_setting(setting, kind, format!("cannot check who has access in Star: {why}"));
        }
        Err(failure) => {
            let (kind, mut message) = failure.into_problem()?;
            if bucket.target.recorded_setting(setting.name()).await?.is_some_and(|[_, in_star]| in_star != 0) {
                message =
                    format!("what an earlier run has copied stays in force, so replace or remove it. Now {message}");
            }
            if kind == ProblemKind::Unsupported {
                message = format!("{}. Set an equivalent", message.trim_end_matches('.'));
            }
            bucket.report_setting(setting, kind, message);
        }
        Ok(()) => {}
    }
    if setting.controls_access() && bucket.import.summary().problems > problems {
        // A skipped setting is listed only if it may give more access.
        let is_exposed = bucket.is_skipped(setting)
            || match source {
                Some(source) => {
                    is_wider(bucket, setting, read_star(bucket, setting).await?.as_ref(), source.as_ref()).await?
                }
                None => may_be_wider(bucket, setting).await?,
            };
        bucket.is_exposed.set(bucket.is_exposed.get() || is_exposed);
    }
    Ok(())
}

async fn merge(bucket: &BucketImport<'_>, setting: Setting, wanted: Option<&Document>) -> Result<()> {
    let name = setting.name();
    let options = &bucket.import.options;
    let at_source = fingerprint_of(wanted);
    let recorded = bucket.target.recorded_setting(name).await?.unwrap_or_default();
    if setting == Setting::Acl && wanted.is_some() {
        bucket.check_acls_enabled().await?;
        // Star would not store it, and a later run must copy it.
        if !bucket.target.has_acls().await? {
            return Ok(());
        }
    }
    if at_source == recorded[0] {
        if setting.controls_access() {
            check_own(bucket, setting, wanted, recorded[1]).await?;
        }
        return Ok(());
    }
    let mut in_star = fingerprint_of(read_star(bucket, setting).await?.as_ref());
    if in_star != at_source {
        let obstacle = if in_star != recorded[1] {
            Some((
                ProblemKind::Conflict,
                "a client has set it differently in Star, and that stays. Make both sides equal",
            ))
        } else if wanted.is_none() && !options.delete {
            Some((ProblemKind::DeletedAtSource, "the source no longer has it. Pass --delete to remove it in Star"))
        } else if wanted.is_some() && setting.affects_all_objects() && had_objects(bucket).await? {
            let why =
                "the bucket had objects before its first import, which this could expose or delete. Set it yourself";
            Some((ProblemKind::Conflict, why))
        } else if wanted.is_some() && setting == Setting::Lifecycle && bucket.has_gaps.get() {
            Some((ProblemKind::Failed, "the rules are copied once all versions are. Import again"))
        } else {
            None
        };
        if let Some((kind, message)) = obstacle {
            bucket.report_setting(setting, kind, message);
            return Ok(());
        }
        if !options.dry_run {
            write_star(bucket, setting, wanted).await?;
            in_star = fingerprint_of(read_star(bucket, setting).await?.as_ref());
        }
        bucket.import.count(|summary| summary.settings += 1);
    }
    Ok(bucket.target.record_setting(name, [at_source, in_star]).await?)
}

/// Returns `None` if the source lacks the setting.
async fn read_source(bucket: &BucketImport<'_>, setting: Setting) -> Result<Option<Document>> {
    let source = &bucket.import.source;
    if setting == Setting::Quota && source.is_minio() {
        return Ok(source.minio_quota(bucket.name).await?.map(Document::quota));
    }
    let body = match source.bucket_setting(bucket.name, setting.subresource()).await {
        Err(error) if error.is_absent() => return Ok(None),
        // Garage sends no error code for these two.
        Err(error) if error.is_empty_404() && matches!(setting, Setting::Cors | Setting::Lifecycle) => {
            return Ok(None);
        }
        body => body?,
    };
    let document = Document::parse(setting, &body, &source.key_id())?;
    match (setting, &document) {
        (Setting::Versioning, Some(_)) if Element::parse(&body).is_ok_and(|it| has_versioning_extras(&it)) => {
            let message = "Star has neither MFA delete nor excluded prefixes, so it keeps versions of all keys";
            bucket.report_setting(Setting::VersioningOptions, ProblemKind::Unsupported, message);
        }
        (Setting::Ownership, Some(controls)) if controls.disables_acls() => bucket.may_have_acls.set(false),
        (Setting::Policy, Some(Document::Policy(text))) if source.is_minio() => return translate_policy(bucket, text),
        (Setting::Acl, None)
            if Element::parse(&body).is_ok_and(|policy| acl::canned(&policy, &source.key_id()).is_none()) =>
        {
            bucket.report_setting(setting, ProblemKind::Unsupported, acl::NOT_CANNED);
        }
        _ => {}
    }
    Ok(document)
}

/// Returns the policy that gives the access that one of `MinIO` gives.
fn translate_policy(bucket: &BucketImport<'_>, text: &str) -> Result<Option<Document>> {
    let unknown = || Failure::Refused("the policy has a form whose effect in MinIO is unknown".to_owned());
    let translation = policy::translate(text).ok_or_else(unknown)?;
    if !translation.allowed_users.is_empty() && !bucket.is_skipped(Setting::Policy) {
        let message = format!(
            "MinIO ignores its Allow for {}. In Star that would give more access, so it is left out. \
            Remove it at the source, and give rights with `star keys add`",
            translation.allowed_users.join(", ")
        );
        bucket.emit_setting(Setting::Policy, ProblemKind::Unsupported, bucket.with_advice(Setting::Policy, &message));
    }
    if !translation.ignored_actions.is_empty() && !bucket.is_skipped(Setting::Policy) {
        let message = format!(
            "MinIO ignores its Allow of {} without the same action on objects. In Star that would give more access, \
            so it is left out. Remove it at the source, or allow both actions in one statement",
            translation.ignored_actions.join(", ")
        );
        bucket.emit_setting(Setting::Policy, ProblemKind::Unsupported, bucket.with_advice(Setting::Policy, &message));
    }
    if !translation.denied_users.is_empty() {
        let users = translation.denied_users.join(", ");
        bucket.warn("deny", &format!("MinIO ignores the policy's Deny for {users}, so it is left out"));
    }
    if translation.text.as_ref().is_some_and(|text| text.to_lowercase().contains("aws:sourceip")) {
        bucket.warn(
            "addresses",
            "its policy compares addresses. Behind a proxy, start the gateways with --trusted-proxy, \
            or every client has the proxy's address",
        );
    }
    Ok(translation.text.map(Document::Policy))
}

/// Reports a setting that Star lacks, if the source has it.
async fn report_if_set(bucket: &BucketImport<'_>, setting: Setting) -> Result<()> {
    if bucket.is_skipped(setting) {
        return Ok(());
    }
    let name = setting.name();
    match read_source(bucket, setting).await {
        Ok(None) => {}
        Ok(Some(_)) if setting == Setting::Encryption => {
            bucket.report_setting(setting, ProblemKind::Unsupported, NOT_ENCRYPTED);
        }
        Ok(Some(_)) => bucket.report_setting(setting, ProblemKind::Unsupported, "Star has no such setting"),
        Err(Failure::Source(error)) if !error.is_fatal() && (error.is_denied() || error.is_transient()) => {
            let message = format!("cannot check this setting, which Star lacks: {error}");
            bucket.report_setting(setting, ProblemKind::Failed, bucket.with_advice(setting, &message));
        }
        // The source does not know the request.
        Err(failure) => {
            let (_, why) = failure.into_problem()?;
            bucket.warn(setting.root(), &format!("cannot check the setting {name}, which Star lacks: {why}"));
        }
    }
    Ok(())
}

fn has_versioning_extras(configuration: &Element) -> bool {
    let is_extra = |child: &Element| child.name != "Status" && !["Disabled", "false"].contains(&child.text.as_str());
    configuration.children.iter().any(is_extra)
}

/// A property of a bucket, or of many of its objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    /// Whether versioning is enabled or suspended. It cannot be skipped.
    Versioning,
    /// Object lock, with the default retention. It cannot be skipped.
    ObjectLock,
    /// The bucket's tags.
    Tags,
    /// The CORS rules.
    Cors,
    /// The ownership controls, which enable ACLs.
    Ownership,
    /// The ACLs of the bucket and its objects.
    Acl,
    /// The bucket policy.
    Policy,
    /// The public access block.
    PublicAccessBlock,
    /// The lifecycle rules.
    Lifecycle,
    /// The quota of `MinIO` or Star.
    Quota,
    /// Server-side encryption, which Star lacks.
    Encryption,
    /// Event notifications, whose targets an admin must name in Star.
    Notification,
    /// Replication to another server, which Star lacks.
    Replication,
    /// A static website and its redirects, which Star lacks.
    Website,
    /// Access logs, which Star lacks.
    Logging,
    /// The storage classes of objects, which Star lacks.
    StorageClass,
    /// MFA delete, and `MinIO`'s prefixes without versions, which Star lacks.
    VersioningOptions,
    /// The versions of keys that the source serves, but does not list.
    UnlistedVersions,
    /// The deletion of versions at the source. If it is skipped, Star keeps them.
    DeletedVersions,
    /// The deletion of imported versions and buckets in Star. If it is skipped, they are not listed.
    DeletedInStar,
}

impl Setting {
    /// The settings that [`Options::skipped`](crate::Options::skipped) may name.
    pub const OPTIONAL: &[Self] = &[
        Self::Tags,
        Self::Cors,
        Self::Ownership,
        Self::Acl,
        Self::Policy,
        Self::PublicAccessBlock,
        Self::Lifecycle,
        Self::Quota,
        Self::Encryption,
        Self::Notification,
        Self::Replication,
        Self::Website,
        Self::Logging,
        Self::StorageClass,
        Self::VersioningOptions,
        Self::UnlistedVersions,
        Self::DeletedVersions,
        Self::DeletedInStar,
    ];

    /// Returns its name in flags, reports and the bucket's record.
    pub fn name(self) -> &'static str {
        self.names().0
    }

    /// Returns the query parameter of its operations.
    pub(crate) fn subresource(self) -> &'static str {
        self.names().1
    }

    /// Returns the root element of its document.
    pub(crate) fn root(self) -> &'static str {
        self.names().2
    }

    /// Returns whether it can expose or delete the objects that clients have written.
    fn affects_all_objects(self) -> bool {
        matches!(self, Self::Ownership | Self::Acl | Self::Policy | Self::Lifecycle)
    }

    /// Returns whether it decides who has access.
    fn controls_access(self) -> bool {
        matches!(self, Self::Ownership | Self::Acl | Self::Policy | Self::PublicAccessBlock)
    }

    fn names(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Versioning => ("versioning", "versioning", "VersioningConfiguration"),
            Self::ObjectLock => ("object-lock", "object-lock", "ObjectLockConfiguration"),
            Self::Tags => ("bucket-tags", "tagging", "Tagging"),
            Self::Cors => ("cors", "cors", "CORSConfiguration"),
            Self::Ownership => ("ownership", "ownershipControls", "OwnershipControls"),
            Self::Acl => ("acl", "acl", "AccessControlPolicy"),
            Self::Policy => ("policy", "policy", ""),
            Self::PublicAccessBlock => ("public-access-block", "publicAccessBlock", "PublicAccessBlockConfiguration"),
            Self::Lifecycle => ("lifecycle", "lifecycle", "LifecycleConfiguration"),
            Self::Quota => ("quota", "quota", "Quota"),
            Self::Encryption => ("encryption", "encryption", "ServerSideEncryptionConfiguration"),
            Self::Notification => ("notification", "notification", "NotificationConfiguration"),
            Self::Replication => ("replication", "replication", "ReplicationConfiguration"),
            Self::Website => ("website", "website", "WebsiteConfiguration"),
            Self::Logging => ("logging", "logging", "BucketLoggingStatus"),
            Self::StorageClass => ("storage-class", "", ""),
            Self::VersioningOptions => ("versioning-options", "", ""),
            Self::UnlistedVersions => ("unlisted-versions", "", ""),
            Self::DeletedVersions => ("deleted-versions", "", ""),
            Self::DeletedInStar => ("deleted-in-star", "", ""),
        }
    }
}
