//! Compares a file with a cluster, orders the requests that remove the difference, and sends them through the gateway's own operations.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use bytes::Bytes;
use hyper::{Method, Request, StatusCode};
use serde::Serialize;
use serde_json::Value;
use star_core::{
    planted::is_planted,
    security::{DenyRule, KeyRecord},
};
use star_s3::{
    embedded::Service,
    notify::{self, Target},
};

use super::{
    FileError, Site, State,
    documents::{self, Field, Settings},
    plan_bucket::{self, denies_key},
    plan_keys, policy, state, webhooks,
};
use crate::settings::{self, Document, Refusal};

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
    /// The webhooks to write first, each with the positions of its changes.
    pub(super) webhooks: Vec<(Target, Range<usize>)>,
    /// The names of the webhooks to remove last, each with the position of its change.
    pub(super) removed_webhooks: Vec<(String, usize)>,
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
        webhooks::check_names(site, state, prunes)?;
        webhooks::plan_changes(&mut plan, site, state);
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
            buckets.remove(name);
            let completes = vec![plan.add(Change::new(Action::Remove, "bucket", name))];
            plan.after_keys.push(Step {
                bucket: name.clone(),
                operation: Operation::Delete,
                completes,
                may_be_denied: false,
            });
        }
        if prunes {
            webhooks::plan_removals(&mut plan, site, state, &buckets);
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

/// What happens to a bucket, a key or a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// It does not exist yet.
    Add,
    /// It gets another value.
    Change,
    /// It is deleted, revoked or removed.
    Remove,
}

/// A change of a bucket or a key, or of one of its settings. It never contains a secret.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Change {
    /// What happens.
    pub action: Action,
    /// `bucket`, `key`, `webhook` or `cluster`.
    pub kind: &'static str,
    /// The name of the bucket, the key or the webhook.
    pub name: String,
    /// The setting; `None` for the bucket or the key itself.
    pub setting: Option<String>,
    /// The setting's present value, as in the file.
    pub before: Value,
    /// The setting's new value.
    pub after: Value,
    /// The consequences that an operator must know.
    pub warnings: Vec<String>,
}

impl Change {
    pub(super) fn new(action: Action, kind: &'static str, name: &str) -> Self {
        let name = name.to_owned();
        Self { action, kind, name, setting: None, before: Value::Null, after: Value::Null, warnings: Vec::new() }
    }

    /// Returns the change of a setting. A null value is an absent one, and a secret has two of them.
    pub(super) fn of_setting(kind: &'static str, name: &str, setting: &str, before: &Value, after: &Value) -> Self {
        let action = match (before.is_null(), after.is_null()) {
            (true, false) => Action::Add,
            (false, true) => Action::Remove,
            _ => Action::Change,
        };
        let setting = Some(setting.to_owned());
        Self { setting, before: before.clone(), after: after.clone(), ..Self::new(action, kind, name) }
    }

    /// Returns what it changes, such as `bucket photos: quota`.
    pub fn subject(&self) -> String {
        let owner = [self.kind, &self.name].join(" ");
        self.setting.as_ref().map_or_else(|| owner.clone(), |setting| format!("{}: {setting}", owner.trim_end()))
    }

    /// Returns its lines in the difference.
    pub fn lines(&self) -> Vec<String> {
        let sign = match self.action {
            Action::Add => '+',
            Action::Change => '~',
            Action::Remove => '-',
        };
        let head = format!("{sign} {}", self.subject());
        let mut lines = match (self.parts(&self.before), self.parts(&self.after), &self.before, &self.after) {
            (Some(before), Some(after), ..) => {
                let removed =
                    before.iter().filter(|part| !after.contains(part)).map(|part| format!("    - {}", part.1));
                let added = after.iter().filter(|part| !before.contains(part)).map(|part| format!("    + {}", part.1));
                [head].into_iter().chain(removed).chain(added).collect()
            }
            (.., Value::Null, Value::Null) => vec![head],
            (.., Value::Null, after) => vec![format!("{head} = {}", state::inline(after))],
            (.., before, Value::Null) => vec![format!("{head} (was {})", state::inline(before))],
            (.., before, after) => vec![format!("{head} = {} (was {})", state::inline(after), state::inline(before))],
        };
        lines.extend(self.warnings.iter().map(|warning| format!("    ! {warning}")));
        lines
    }

    /// Splits a value into its rules or statements, if the setting has such.
    fn parts(&self, value: &Value) -> Option<Vec<Part>> {
        Some(match self.setting.as_deref()? {
            "policy" => policy::statements(value).into_iter().map(|it| Part::new(it, it.to_string())).collect(),
            "cors" | "lifecycle" | "notifications" => {
                documents::items(value).iter().map(|it| Part::new(it, state::inline(it))).collect()
            }
            _ => return None,
        })
    }
}

/// A rule or a statement: the text by which it is compared, and the one that is shown.
struct Part(String, String);

impl Part {
    fn new(value: &Value, shown: String) -> Self {
        Self(crate::settings::canonical_json(value), shown)
    }
}

impl PartialEq for Part {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

/// The id of the caller. No key can have it, so a Deny for a key never refuses these requests.
const CALLER: &str = "star apply";

/// Sends a request with all rights. Returns the body of the response, or `None` for status 404.
pub(super) async fn request(
    service: &Service,
    method: Method,
    uri: &str,
    document: Option<&Document>,
) -> Result<Option<Bytes>, Refusal> {
    let head = Request::builder().method(method).uri(uri);
    settings::send(service, CALLER, head, document).await
}

/// The execution of a plan's changes of buckets. The caller changes the keys between its two parts.
#[derive(Debug)]
pub struct Run<'a> {
    plan: &'a Plan,
    /// The positions of the changes that are complete.
    pub done: BTreeSet<usize>,
    refused: Vec<&'a Step>,
}

impl<'a> Run<'a> {
    /// Prepares the execution.
    pub fn new(plan: &'a Plan) -> Self {
        Self { plan, done: BTreeSet::new(), refused: Vec::new() }
    }

    /// Writes the webhooks and the buckets. `service` must know the plan's keys, so that a Deny can name a key before it exists.
    pub async fn before_keys(&mut self, service: &Service) -> Result<(), String> {
        let plan = self.plan;
        for (target, changes) in &plan.webhooks {
            let written = Box::pin(notify::set_target(service.client(), target)).await;
            written.map_err(|error| format!("cannot set the webhook {}: {}", target.name(), error.message()))?;
            self.done.extend(changes.clone());
        }
        for step in &plan.before_keys {
            match self.execute(service, step).await {
                Err(refusal) if step.may_be_denied && refusal.status.is_client_error() => self.refused.push(step),
                result => result.map_err(|refusal| describe(step, &refusal))?,
            }
        }
        Ok(())
    }

    /// Lifts denies, and deletes buckets and webhooks.
    pub async fn after_keys(&mut self, service: &Service) -> Result<(), String> {
        let plan = self.plan;
        for step in plan.after_keys.iter().chain(std::mem::take(&mut self.refused)) {
            self.execute(service, step).await.map_err(|refusal| describe(step, &refusal))?;
        }
        for (name, change) in &plan.removed_webhooks {
            let removed = Box::pin(notify::remove_target(service.client(), name)).await;
            removed.map_err(|error| format!("cannot remove the webhook {name}: {}", error.message()))?;
            self.done.insert(*change);
        }
        Ok(())
    }

    async fn execute(&mut self, service: &Service, step: &Step) -> Result<(), Refusal> {
        let (method, query, document) = match &step.operation {
            Operation::Create(region) => (Method::PUT, "", documents::to_document(Field::Region, region)),
            Operation::Delete => (Method::DELETE, "", None),
            Operation::Set(field, value) => {
                let document = documents::to_document(*field, value);
                let method = if document.is_some() { Method::PUT } else { Method::DELETE };
                (method, field.setting().map_or("", crate::Setting::subresource), document)
            }
        };
        let uri = format!("/{}?{query}", step.bucket);
        let response = request(service, method, uri.trim_end_matches('?'), document.as_ref()).await?;
        if response.is_none() && !matches!(step.operation, Operation::Delete) {
            return Err(Refusal { status: StatusCode::NOT_FOUND, message: "it was deleted meanwhile".to_owned() });
        }
        self.done.extend(&step.completes);
        Ok(())
    }
}

fn describe(step: &Step, refusal: &Refusal) -> String {
    let what = match &step.operation {
        Operation::Create(_) => "create".to_owned(),
        Operation::Set(field, _) => format!("set {} of", field.name()),
        Operation::Delete => "delete".to_owned(),
    };
    format!("cannot {what} the bucket {}: {}", step.bucket, refusal.message)
}
