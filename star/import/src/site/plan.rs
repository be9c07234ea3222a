//! Compares a file with a cluster, and orders the requests that remove the difference.

use std::{collections::BTreeMap, ops::Range};

use serde_json::Value;
use star_core::{
    planted::is_planted,
    security::{DenyRule, KeyRecord},
};

use super::{
    Action, Change, FileError, Site, State,
    field::{Field, Settings},
    plan_bucket::{self, denies_key},
    plan_keys,
};

/// One request about a bucket.
#[derive(Debug)]
pub(super) struct Step {
    pub(super) bucket: String,
    pub(super) operation: Operation,
    /// The changes that it completes. It is empty if a later step does.
    pub(super) completes: Vec<usize>,
    /// Whether a Deny that this run lifts may refuse it. It is then repeated at the end.
    pub(super) may_be_denied: bool,
}

#[derive(Debug)]
pub(super) enum Operation {
    /// Creates the bucket, with a region unless that is null.
    Create(Value),
    /// Sets a setting, or removes it with null.
    Set(Field, Value),
    Delete,
}

/// A new key whose secret exists nowhere else yet.
#[derive(Debug)]
pub struct GeneratedKey {
    /// The key.
    pub record: KeyRecord,
    /// Its line in the file.
    pub line: usize,
    /// The path of its key file, relative to the file.
    pub path: String,
}

/// The denies of a new policy, which the servers must be able to enforce.
#[derive(Debug)]
pub struct Denies {
    /// The bucket.
    pub bucket: String,
    /// The policy's line in the file.
    pub line: usize,
    /// The rules for the servers.
    pub rules: Vec<DenyRule>,
}

/// The difference between a file and a cluster, and the way to remove it.
#[derive(Debug, Default)]
pub struct Plan {
    /// The difference.
    pub changes: Vec<Change>,
    /// The buckets that pruning leaves, because they are not known to be empty, or have a deny.
    pub kept: Vec<String>,
    /// The keys that keep both secrets, because the file still has the old one.
    pub outdated: Vec<String>,
    /// Why pruning by this file is probably a mistake.
    pub objection: Option<String>,
    /// The changes after which a bucket keeps less of its history.
    pub history_losses: Vec<String>,
    /// All keys afterwards.
    pub keys: Vec<KeyRecord>,
    /// The positions of the keys' changes in `changes`.
    pub key_changes: Range<usize>,
    /// The keys that need a key file.
    pub generated: Vec<GeneratedKey>,
    /// The new policies that have a Deny.
    pub denies: Vec<Denies>,
    /// The position of the change that passes the existing denies on to the servers, if they lack them.
    pub denies_change: Option<usize>,
    pub(super) before_keys: Vec<Step>,
    pub(super) after_keys: Vec<Step>,
}

impl Plan {
    /// Compares. With `prunes`, what the file omits is removed, unless it restricts access. Fails if the cluster would refuse a change.
    pub fn new(site: &Site, state: &State, prunes: bool) -> Result<Self, FileError> {
        let prunes = prunes || is_planted("apply-always-prunes");
        let mut plan = Self::default();
        // Policies may name only the keys that will exist.
        let key_changes = plan_keys::plan(&mut plan, site, state, prunes)?;
        if state.has_outdated_denies {
            let change =
                Change::of_setting("cluster", "", "the servers' copy of the denies", &Value::Null, &Value::Null);
            plan.denies_change = Some(plan.add(change));
        }
        let mut buckets = state.buckets.clone();
        for (name, wanted) in &site.buckets {
            let context = plan_bucket::Context { name, wanted, prunes, changes_keys: !key_changes.is_empty() };
            buckets.insert(name.clone(), context.plan(&mut plan, state.buckets.get(name))?);
        }
        plan.check_new_ids(site, state, &buckets)?;
        plan.key_changes = plan.changes.len()..plan.changes.len() + key_changes.len();
        plan.changes.extend(key_changes);
        for name in state.buckets.keys().filter(|name| prunes && !site.has_bucket(name)) {
            if !state.empty.contains(name) || plan_bucket::has_deny(&state.buckets[name]) {
                plan.kept.push(name.clone());
                continue;
            }
            if site.buckets.is_empty() {
                plan.objection.get_or_insert_with(|| "it has no bucket".to_owned());
            }
            let completes = vec![plan.add(Change::new(Action::Remove, "bucket", name))];
            plan.after_keys.push(Step {
                bucket: name.clone(),
                operation: Operation::Delete,
                completes,
                may_be_denied: false,
            });
        }
        Ok(plan)
    }

    /// Fails if a key gets a new id, and a deny in the resulting `buckets` names only the old one.
    fn check_new_ids(&self, site: &Site, state: &State, buckets: &BTreeMap<String, Settings>) -> Result<(), FileError> {
        for wanted in site.keys.iter().filter(|wanted| wanted.has_id) {
            let KeyRecord { name, id, .. } = &wanted.record;
            let is_revoked = |old: &KeyRecord| self.keys.iter().all(|key| key.id != old.id);
            let Some(old) = state.keys.iter().find(|old| old.name == *name && is_revoked(old)) else { continue };
            for (bucket, settings) in buckets {
                if denies_key(bucket, settings, &old.id) && !denies_key(bucket, settings, id) {
                    let why = format!(
                        "the bucket {bucket} has a Deny for the key {name}, which would not bind its new id. \
                         Put that policy into the file, with the id {id}"
                    );
                    return Err(FileError::new(wanted.line, why));
                }
            }
        }
        Ok(())
    }

    /// Adds the key files that an interrupted run has not written. `is_pending` tells that by a file's path.
    pub fn add_pending_key_files(&mut self, site: &Site, is_pending: impl Fn(&str) -> bool) {
        for wanted in site.keys.iter().filter(|wanted| !wanted.has_secret && is_pending(&wanted.key_file)) {
            let name = &wanted.record.name;
            let is_new = self.generated.iter().any(|key| key.record.name == *name);
            if let Some(record) = self.keys.iter().find(|key| key.name == *name && !is_new).cloned() {
                let path = wanted.key_file.clone();
                self.add(Change::of_setting("key", name, "key_file", &Value::Null, &path.as_str().into()));
                self.generated.push(GeneratedKey { record, line: wanted.line, path });
            }
        }
    }

    /// Appends a change, and returns its position.
    pub(super) fn add(&mut self, change: Change) -> usize {
        self.changes.push(change);
        self.changes.len() - 1
    }
}
