//! Finds the settings that a run does not copy, and that may leave a bucket more open than its source.

use super::{Document, Setting, fingerprint_of, policy::Statements};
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

impl BucketImport<'_> {
    pub(super) async fn is_wider(
        &self,
        setting: Setting,
        star: Option<&Document>,
        source: Option<&Document>,
    ) -> Result<bool> {
        Ok(match setting {
            Setting::Policy => {
                let (star, source) = (statements(star), statements(source));
                // The denies of MinIO only limit allows.
                let needs_denies = !self.import.source.is_minio() || !star.allows.is_empty();
                star.allows.iter().any(|allow| !source.allows.contains(allow))
                    || needs_denies && source.denies.iter().any(|deny| !star.denies.contains(deny))
            }
            Setting::Acl => acl::is_wider(canned(star), canned(source)),
            Setting::Ownership => source.is_some_and(Document::disables_acls) && self.target.has_acls().await?,
            Setting::PublicAccessBlock if blocks(source).iter().any(|block| !blocks(star).contains(block)) => {
                self.has_grants().await?
            }
            _ => false,
        })
    }

    /// Returns whether a setting that the source has not shown may restrict what Star allows.
    pub(super) async fn may_be_wider(&self, setting: Setting) -> Result<bool> {
        Ok(setting == Setting::Policy && !self.import.source.is_minio() || self.has_grants().await?)
    }

    /// Returns whether a policy or ACLs in Star can give access beyond the rights of keys.
    async fn has_grants(&self) -> Result<bool> {
        let policy = self.read_star(Setting::Policy).await?;
        Ok(!statements(policy.as_ref()).allows.is_empty() || self.target.has_acls().await?)
    }

    /// Checks what a client has set in Star, while the source's setting is as it was. `imported` is its fingerprint from the last run.
    pub(super) async fn check_own(&self, setting: Setting, source: Option<&Document>, imported: u32) -> Result<()> {
        let star = self.read_star(setting).await?;
        if fingerprint_of(star.as_ref()) == imported {
            return Ok(());
        }
        if self.is_wider(setting, star.as_ref(), source).await? {
            let message = format!("a client has changed it, and {WIDER}. Make both sides equal");
            self.report_setting(setting, ProblemKind::Conflict, message);
        } else if setting == Setting::Policy {
            self.warn(
                setting.root(),
                "a client has changed the policy in Star, so it may refuse what the source allows",
            );
        }
        Ok(())
    }

    /// Checks a skipped setting. Skipping accepts only a difference that the operator can have seen in this bucket.
    pub(super) async fn check_skipped(&self, setting: Setting) -> Result<()> {
        let name = setting.name();
        let star = self.read_star(setting).await?;
        let source = match self.read_source(setting).await {
            Ok(source) => source,
            Err(failure) => {
                let (_, why) = failure.into_problem()?;
                if self.is_wider(setting, star.as_ref(), None).await? {
                    self.warn(setting.root(), &format!("its {name} gives access, and cannot be compared: {why}"));
                }
                return Ok(());
            }
        };
        let now @ [at_source, in_star] = [&source, &star].map(|document| fingerprint_of(document.as_ref()));
        let imported = self.target.recorded_setting(name).await?;
        if imported == Some(now) || !self.is_wider(setting, star.as_ref(), source.as_ref()).await? {
            return Ok(());
        }
        let record = format!("accepted-{name}");
        let accepted = self.target.recorded_setting(&record).await?;
        let is_outdated = |[source, star]: [u32; 2]| star == in_star && star != 0 && source != at_source;
        let is_for_bucket = self.is_skipped_here(setting) || self.import.options.buckets.len() == 1;
        if [imported, accepted].into_iter().flatten().any(is_outdated) {
            let message =
                format!("it is skipped, but the source has changed it, and {WIDER}. Replace or remove it in Star");
            self.emit_setting(setting, ProblemKind::Conflict, message);
        } else if is_for_bucket || star.is_some() && source.is_some() {
            self.warn(setting.root(), &format!("its {name} is skipped, and {WIDER}"));
            if accepted != Some(now) {
                self.target.record_setting(&record, now).await?;
            }
        } else {
            let message = format!("it is skipped for all buckets, and {WIDER}. Make both sides equal");
            self.emit_setting(setting, ProblemKind::Conflict, self.with_advice(setting, &message));
        }
        Ok(())
    }
}
