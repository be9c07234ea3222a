//! Carries out the plan of `star apply`: first the buckets and new denies, then all keys in one write, and then the removals.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use star_core::security::Keyring;
use star_import::site::{GeneratedKey, Plan, Run};
use star_s3::buckets::DenyStore;

use super::{SiteFile, cluster::Cluster, key_files};
use crate::{
    atomic_file::AtomicFile,
    commands::{
        keys::{admin::Admin, denies::warn_of_denies},
        s3::deny_rules::DenyRules,
    },
    error::CliError,
    output,
};

/// A plan, and what has been done of it.
pub(super) struct Execution<'a> {
    cluster: &'a Cluster<'a>,
    file: &'a SiteFile,
    plan: &'a Plan,
    /// The keys with which the file was compared.
    before: &'a Keyring,
    run: Run<'a>,
    /// The key files that it has written.
    pub(super) key_files: Vec<String>,
}

impl<'a> Execution<'a> {
    pub(super) fn new(cluster: &'a Cluster<'a>, file: &'a SiteFile, plan: &'a Plan, before: &'a Keyring) -> Self {
        Self { cluster, file, plan, before, run: Run::new(plan), key_files: Vec::new() }
    }

    /// Returns the access to the keys, if the plan changes any.
    fn admin(&self) -> Option<&'a Admin<'a>> {
        self.cluster.admin.as_ref().filter(|_| !(self.plan.key_changes.is_empty() && self.plan.generated.is_empty()))
    }

    fn deny_rules(&self) -> DenyRules {
        DenyRules::new(self.cluster.global, &self.cluster.config)
    }

    /// Makes the checks that need the servers or the disk, before anything is changed. A dry run creates no temporary file.
    pub(super) async fn check(&self, is_dry: bool) -> Result<(), CliError> {
        let mut paths = BTreeSet::new();
        for GeneratedKey { line, path, record, .. } in &self.plan.generated {
            let path = self.file.resolve(path);
            let refused = |why: &str| {
                let why =
                    format!("cannot write the new key to {}: {why}. Set key_file, or give it a secret", path.display());
                self.file.error_at(*line, &why)
            };
            if !paths.insert(path.clone()) {
                return Err(refused("another key has that file too"));
            }
            if key_files::is_taken(&path, record) {
                return Err(refused("that file exists, and is never replaced. Remove it if its key is revoked"));
            }
            if !is_dry {
                AtomicFile::create(&path).map_err(|error| refused(&error.to_string()))?;
            }
        }
        let store = self.deny_rules();
        for denies in &self.plan.denies {
            store.check(&denies.bucket, &denies.rules).await.map_err(|why| {
                self.file
                    .error_at(denies.line, &format!("the policy has a Deny, which native clients could avoid: {why}"))
            })?;
        }
        if let Some(admin) = self.admin() {
            let mut after = self.before.clone();
            after.keys.clone_from(&self.plan.keys);
            Box::pin(admin.check_change(self.before, &after)).await?;
        }
        Ok(())
    }

    pub(super) async fn run(&mut self) -> Result<(), CliError> {
        if let Some(change) = self.plan.denies_change {
            let store = self.deny_rules();
            let published = store.publish(&self.cluster.client).await;
            published.map_err(|why| CliError::new(format!("cannot pass the denies on to the servers: {why}")))?;
            self.run.done.insert(change);
        }
        let service = self.cluster.service(&self.plan.keys).await?;
        Box::pin(self.run.before_keys(&service)).await.map_err(CliError::new)?;
        if let Some(admin) = self.admin() {
            Box::pin(self.change_keys(admin)).await?;
        }
        Box::pin(self.run.after_keys(&service)).await.map_err(CliError::new)?;
        if let Some(admin) = self.admin() {
            Box::pin(self.warn(admin)).await;
        }
        Ok(())
    }

    async fn change_keys(&mut self, admin: &Admin<'_>) -> Result<(), CliError> {
        let plan = self.plan;
        let before = self.before;
        let replace = |keyring: &mut Keyring| {
            // Only the difference that was printed may be applied.
            if keyring.keys != before.keys && keyring.keys != plan.keys {
                return Err(CliError::new("another command has changed the keys meanwhile"));
            }
            keyring.keys.clone_from(&plan.keys);
            Ok(())
        };
        let paths: Vec<_> = plan.generated.iter().map(|key| self.file.resolve(&key.path)).collect();
        paths.iter().try_for_each(|path| key_files::mark_pending(path))?;
        if let Err(error) = Box::pin(admin.change_keys(replace)).await {
            // The write may have taken effect without a response.
            match admin.read().await {
                Ok((_, keyring)) if keyring.keys == plan.keys => {}
                Ok(_) => return Err(error),
                Err(_) => return Err(error.context("the keys may have been changed")),
            }
        }
        self.run.done.extend(plan.key_changes.clone());
        let Some(first) = plan.generated.first() else { return Ok(()) };
        let mut content = Box::pin(admin.key_file(&first.record)).await?;
        for (key, path) in plan.generated.iter().zip(paths) {
            content.id.clone_from(&key.record.id);
            content.secret = key.record.secret.clone();
            let path = if key_files::has_key(&path, &key.record) {
                key_files::clear_pending(&path).map(|()| path)
            } else {
                key_files::write(&path, &content)
            }?;
            output::note(format!("wrote {}", path.display()));
            self.key_files.push(path.to_string_lossy().into_owned());
        }
        Ok(())
    }

    /// Warns of what the change of the keys does not achieve.
    async fn warn(&self, admin: &Admin<'_>) {
        if self.before.is_required != Some(true) {
            output::note("warning: keys are not required until `star keys require`");
        }
        for revoked in self.before.keys.iter().filter(|old| self.plan.keys.iter().all(|key| key.id != old.id)) {
            Box::pin(warn_of_denies(admin, self.before, &revoked.id)).await;
        }
    }

    /// Lists what a failed run has done, and what it has not.
    pub(super) fn report_partial(&self, mut summary: Value) -> std::io::Result<()> {
        let subjects = |is_done: bool| -> Vec<_> {
            let changes = self.plan.changes.iter().enumerate();
            changes.filter(|(index, _)| self.run.done.contains(index) == is_done).map(|(_, it)| it.subject()).collect()
        };
        if self.cluster.global.json {
            summary["status"] = "INCOMPLETE".into();
            summary["done"] = json!(subjects(true));
            summary["not_done"] = json!(subjects(false));
            return output::json_line(&summary);
        }
        for (is_done, label) in [(true, "done"), (false, "not done")] {
            subjects(is_done).iter().try_for_each(|subject| output::line(format!("{label}: {subject}")))?;
        }
        Ok(())
    }
}
