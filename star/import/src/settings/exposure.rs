//! Finds the settings that a run does not copy, and that may leave a bucket more open than its source.

use super::{Document, Setting, document::read_star, fingerprint_of, policy::Statements, read_source};
use crate::{ProblemKind, Result, acl, bucket::BucketImport};

const WIDER: &str = "in Star it may give access that the source does not give";

fn statements(document: Option<&Document>) -> Statements {
    if let Some(Document::Policy(text)) = document { Statements::parse(text) } else { Statements::default() }
}

fn canned(document: Option<&Document>) -> &'static str {
    if let Some(Document::CannedAcl(name)) = document { name } else { acl::PRIVATE }
}

fn blocks(document: Option<&Document>) -> Vec<&str> {
    let Some(Document::Xml(root)) = document else { return Vec::new() };
    root.children.iter().filter(|it| it.text.eq_ignore_ascii_case("true")).map(|it| &*it.name).collect()
}

pub(super) async fn is_wider(
    bucket: &BucketImport<'_>,
    setting: Setting,
    star: Option<&Document>,
    source: Option<&Document>,
) -> Result<bool> {
    Ok(match setting {
        Setting::Policy => {
            let (star, source) = (statements(star), statements(source));
            // The denies of MinIO only limit allows.
            let needs_denies = !bucket.import.source.is_minio() || !star.allows.is_empty();
            star.allows.iter().any(|allow| !source.allows.contains(allow))
                || needs_denies && source.denies.iter().any(|deny| !star.denies.contains(deny))
        }
        Setting::Acl => acl::is_wider(canned(star), canned(source)),
        Setting::Ownership => source.is_some_and(Document::disables_acls) && bucket.target.has_acls().await?,
        Setting::PublicAccessBlock if blocks(source).iter().any(|block| !blocks(star).contains(block)) => {
            has_grants(bucket).await?
        }
        _ => false,
    })
}

/// Returns whether a setting that the source has not shown may restrict what Star allows.
pub(super) async fn may_be_wider(bucket: &BucketImport<'_>, setting: Setting) -> Result<bool> {
    Ok(setting == Setting::Policy && !bucket.import.source.is_minio() || has_grants(bucket).await?)
}

/// Returns whether a policy or ACLs in Star can give access beyond the rights of keys.
async fn has_grants(bucket: &BucketImport<'_>) -> Result<bool> {
    let policy = read_star(bucket, Setting::Policy).await?;
    Ok(!statements(policy.as_ref()).allows.is_empty() || bucket.target.has_acls().await?)
}

/// Checks what a client has set in Star, while the source's setting is as it was. `imported` is its fingerprint from the last run.
pub(super) async fn check_own(
    bucket: &BucketImport<'_>,
    setting: Setting,
    source: Option<&Document>,
    imported: u32,
) -> Result<()> {
    let star = read_star(bucket, setting).await?;
    if fingerprint_of(star.as_ref()) == imported {
        return Ok(());
    }
    if is_wider(bucket, setting, star.as_ref(), source).await? {
        let message = format!("a client has changed it, and {WIDER}. Make both sides equal");
        bucket.report_setting(setting, ProblemKind::Conflict, message);
    } else if setting == Setting::Policy {
        bucket.warn(setting.root(), "a client has changed the policy in Star, so it may refuse what the source allows");
    }
    Ok(())
}

/// Checks a skipped setting. Skipping accepts only a difference that the operator can have seen in this bucket.
pub(super) async fn check_skipped(bucket: &BucketImport<'_>, setting: Setting) -> Result<()> {
    let name = setting.name();
    let star = read_star(bucket, setting).await?;
    let source = match read_source(bucket, setting).await {
        Ok(source) => source,
        Err(failure) => {
            let (_, why) = failure.into_problem()?;
            if is_wider(bucket, setting, star.as_ref(), None).await? {
                bucket.warn(setting.root(), &format!("its {name} gives access, and cannot be compared: {why}"));
            }
            return Ok(());
        }
    };
    let now @ [at_source, in_star] = [&source, &star].map(|document| fingerprint_of(document.as_ref()));
    let imported = bucket.target.recorded_setting(name).await?;
    if imported == Some(now) || !is_wider(bucket, setting, star.as_ref(), source.as_ref()).await? {
        return Ok(());
    }
    let record = format!("accepted-{name}");
    let accepted = bucket.target.recorded_setting(&record).await?;
    let is_outdated = |[source, star]: [u32; 2]| star == in_star && star != 0 && source != at_source;
    let is_for_bucket = bucket.is_skipped_here(setting) || bucket.import.options.buckets.len() == 1;
    if [imported, accepted].into_iter().flatten().any(is_outdated) {
        let message =
            format!("it is skipped, but the source has changed it, and {WIDER}. Replace or remove it in Star");
        bucket.emit_setting(setting, ProblemKind::Conflict, message);
    } else if is_for_bucket || star.is_some() && source.is_some() {
        bucket.warn(setting.root(), &format!("its {name} is skipped, and {WIDER}"));
        if accepted != Some(now) {
            bucket.target.record_setting(&record, now).await?;
        }
    } else {
        let message = format!("it is skipped for all buckets, and {WIDER}. Make both sides equal");
        bucket.emit_setting(setting, ProblemKind::Conflict, bucket.with_advice(setting, &message));
    }
    Ok(())
}
