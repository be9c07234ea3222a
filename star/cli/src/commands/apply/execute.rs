//! Carries out the plan of `star apply`: first the buckets and new denies, then all keys in one write, and then the removals.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use serde_json::{Value, json};
use star_core::{
    durable_file::sync_parent,
    security::{KeyFile, KeyRecord, Keyring},
};
use star_import::site::{GeneratedKey, Plan, Run};
use star_s3::buckets::DenyStore;

use super::{Cluster, SiteFile};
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
            if is_taken(&path, record) {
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
        paths.iter().try_for_each(|path| mark_pending(path))?;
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
            let path = if has_key(&path, &key.record) {
                clear_pending(&path).map(|()| path)
            } else {
                write_key_file(&path, &content)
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

// Writes the files of the keys that `star apply` generates.
//
// An empty `FILE.pending` exists from before the key's creation until its file is written. So the next run completes an interrupted one,
// but does not write a file again that the user has moved away.

fn marker(path: &Path) -> PathBuf {
    path.with_added_extension("pending")
}

fn cannot_write(path: &Path, error: &io::Error) -> CliError {
    CliError::new(format!("cannot write {}: {error}", path.display()))
}

fn is_empty_file(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|file| file.is_file() && file.len() == 0)
}

pub(super) fn is_pending(path: &Path) -> bool {
    is_empty_file(&marker(path))
}

fn mark_pending(path: &Path) -> Result<(), CliError> {
    let marker = marker(path);
    if is_pending(path) {
        return Ok(());
    }
    File::create_new(&marker).and_then(|_| sync_parent(&marker)).map_err(|error| cannot_write(&marker, &error))
}

/// It needs no sync: a marker that returns only makes the next run check the file.
fn clear_pending(path: &Path) -> Result<(), CliError> {
    let marker = marker(path);
    fs::remove_file(&marker).map_err(|error| CliError::new(format!("cannot remove {}: {error}", marker.display())))
}

pub(super) fn has_key(path: &Path, key: &KeyRecord) -> bool {
    path.is_file() && KeyFile::read(path).is_ok_and(|file| file.id == key.id && file.secret == key.secret)
}

/// Returns whether another file than this key's has the path.
pub(super) fn is_taken(path: &Path, key: &KeyRecord) -> bool {
    fs::symlink_metadata(path).is_ok() && !has_key(path, key) && !is_reserved(path)
}

/// Returns whether an interrupted run has left the empty file that reserves the name.
fn is_reserved(path: &Path) -> bool {
    is_pending(path) && is_empty_file(path)
}

/// Removes the temporary files of interrupted runs. The cluster has the secret in them.
fn remove_leftovers(path: &Path) -> io::Result<()> {
    if is_reserved(path) {
        fs::remove_file(path)?;
    }
    let prefix = format!("{}.", path.file_name().unwrap_or_default().to_string_lossy());
    for entry in fs::read_dir(Path::new(".").join(path.parent().unwrap_or(path)))? {
        let entry = entry?;
        let name = entry.file_name();
        let pid = name.to_str().and_then(|name| name.strip_prefix(&prefix)?.strip_suffix(".part"));
        if pid.is_some_and(|pid| pid.parse::<u32>().is_ok()) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Returns the file's path. That is another one if the planned name was taken meanwhile.
pub(super) fn write_key_file(path: &Path, content: &KeyFile) -> Result<PathBuf, CliError> {
    let text = serde_json::to_string_pretty(content)? + "\n";
    let write = || {
        remove_leftovers(path)?;
        let mut file = AtomicFile::create(path)?;
        file.write_all(text.as_bytes())?;
        file.finish_without_replacing("new")
    };
    let other = write().map_err(|error| cannot_write(path, &error))?;
    clear_pending(path)?;
    Ok(other.unwrap_or_else(|| path.to_owned()))
}
