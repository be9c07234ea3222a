//! Plans the changes of one bucket.
//!
//! New denies are written before the keys change, and old ones are lifted afterwards. So no key is ever less restricted than in both states.

use std::collections::BTreeMap;

use serde_json::Value;
use star_core::security::KeyRecord;
use star_s3::bucket_settings::{CheckedPolicy, check_policy};

use super::{
    Action, Change, Denies, FileError, Plan, Result,
    documents::{self, Field, SUSPENDED, Settings},
    parse_bucket::WantedBucket,
    plan::{Operation, Step},
    policy,
};

const BLOCKS_ACLS: &str = "block_public_acls";
const BLOCKS_POLICY: &str = "block_public_policy";
const IGNORES_ACLS: &str = "ignore_public_acls";
const RESTRICTS: &str = "restrict_public_buckets";

fn get(settings: &Settings, field: Field) -> &Value {
    settings.get(&field).unwrap_or(&Value::Null)
}

fn has_flag(settings: &Settings, flag: &str) -> bool {
    get(settings, Field::Block)[flag].as_bool() == Some(true)
}

fn has_acls(settings: &Settings) -> bool {
    get(settings, Field::Ownership).as_str().is_some_and(|name| name != "BucketOwnerEnforced")
        && !has_flag(settings, IGNORES_ACLS)
}

/// Returns whether a bucket's policy has a deny.
pub(super) fn has_deny(settings: &Settings) -> bool {
    !policy::only_denies(get(settings, Field::Policy)).is_null()
}

/// Returns whether a deny in a bucket's policy names this key.
pub(super) fn denies_key(bucket: &str, settings: &Settings, id: &str) -> bool {
    let policy = policy_of(bucket, settings);
    policy.is_some_and(|policy| policy.key_ids.iter().any(|(named, is_denied)| *is_denied && named == id))
}

fn policy_of(bucket: &str, settings: &Settings) -> Option<CheckedPolicy> {
    let text = settings.get(&Field::Policy)?.to_string();
    check_policy(bucket, &text, settings.contains_key(&Field::Versioning)).ok()
}

/// A bucket of the file, and what its plan depends on.
pub(super) struct Context<'a> {
    pub(super) name: &'a str,
    pub(super) wanted: &'a WantedBucket,
    pub(super) prunes: bool,
    pub(super) changes_keys: bool,
}

impl Context<'_> {
    /// Adds the bucket's changes and steps to a plan that has its keys already. Returns the settings that the bucket will have.
    pub(super) fn plan(&self, plan: &mut Plan, present: Option<&Settings>) -> Result<Settings> {
        let none = Settings::new();
        let before = present.unwrap_or(&none);
        let after = self.target(before, present.is_some())?;
        self.check_access(plan, before, &after)?;
        let losses = history_losses(before, &after);
        plan.history_losses.extend(losses.into_iter().map(|loss| format!("bucket {}: {loss}", self.name)));
        let created = present.is_none().then(|| plan.add(Change::new(Action::Add, "bucket", self.name)));
        let mut changes = BTreeMap::new();
        for field in Field::ALL.into_iter().filter(|field| before.get(field) != after.get(field)) {
            let mut change =
                Change::of_setting("bucket", self.name, field.name(), get(before, field), get(&after, field));
            change.warnings = self.warnings(field, before, &after);
            changes.insert(field, plan.add(change));
        }
        if let Some(created) = created {
            let completes = [created].into_iter().chain(changes.remove(&Field::Region)).collect();
            plan.before_keys.push(self.step(Operation::Create(get(&after, Field::Region).clone()), completes));
        }
        self.add_steps(plan, before, &after, &changes);
        Ok(after)
    }

    fn error(&self, field: Field, why: &str) -> FileError {
        FileError::new(self.wanted.line_of(field), format!("bucket {}: {why}", self.name))
    }

    /// Returns the settings that the bucket will have.
    fn target(&self, before: &Settings, exists: bool) -> Result<Settings> {
        let mut after = before.clone();
        after.retain(|field, _| !self.prunes || field.outlasts_pruning());
        if self.prunes {
            after.insert(Field::Policy, policy::only_denies(get(before, Field::Policy)));
        }
        for (&field, (_, wanted)) in &self.wanted.settings {
            let present = get(before, field);
            let value = match field {
                Field::Region if exists && wanted != present => {
                    return Err(self.error(field, "the region of an existing bucket cannot change. Remove this line"));
                }
                Field::ObjectLock if wanted.is_null() && !present.is_null() => {
                    return Err(self.error(field, "object lock cannot be turned off"));
                }
                Field::Versioning if wanted.as_bool() != Some(true) && before.contains_key(&Field::ObjectLock) => {
                    return Err(self.error(field, "it has object lock, which needs versioning"));
                }
                Field::Versioning if wanted.is_null() && !present.is_null() => SUSPENDED.into(),
                Field::Policy => {
                    let kept = get(&after, field);
                    let new = if self.wanted.has_policy { wanted.clone() } else { policy::with_public(kept, wanted) };
                    if policy::is_same(&new, present) { present.clone() } else { new }
                }
                _ => wanted.clone(),
            };
            after.insert(field, value);
        }
        after.retain(|_, value| !value.is_null());
        if !has_acls(&after) && after.remove(&Field::Acl).is_some() && self.wanted.settings.contains_key(&Field::Acl) {
            let why = "an ACL has no effect without ownership = \"BucketOwnerPreferred\", or with ignore_public_acls";
            return Err(self.error(Field::Acl, why));
        }
        Ok(after)
    }

    fn policy_of(&self, settings: &Settings) -> Option<CheckedPolicy> {
        policy_of(self.name, settings)
    }

    fn is_public(&self, settings: &Settings) -> bool {
        self.policy_of(settings).is_some_and(|policy| !policy.public.is_empty())
    }

    /// Returns why the gateway would refuse the principals of a policy. A revoked key may stay in it.
    fn refusal(&self, policy: &CheckedPolicy, before: &Settings, keys: &[KeyRecord]) -> Option<String> {
        let named = self.policy_of(before).map_or_default(|policy| policy.key_ids);
        policy.key_ids.iter().find_map(|(id, is_denied)| match keys.iter().find(|key| key.id == *id) {
            Some(key) if *is_denied && key.rights.admin => {
                Some(format!("the policy has a Deny for the admin key {}, which could avoid it", key.name))
            }
            None if named.iter().all(|(other, _)| other != id) => Some(format!(
                "the policy's principal {id:?} is not the id of a key. A key in this file needs an `id` to be named"
            )),
            _ => None,
        })
    }

    /// Fails if the gateway would refuse the new policy or ACL, and records the new denies.
    fn check_access(&self, plan: &mut Plan, before: &Settings, after: &Settings) -> Result<()> {
        let is_new = |field| after.contains_key(&field) && before.get(&field) != after.get(&field);
        for (field, flag, is_public) in
            [(Field::Acl, BLOCKS_ACLS, true), (Field::Policy, BLOCKS_POLICY, self.is_public(after))]
        {
            if is_public && is_new(field) && has_flag(before, flag) && has_flag(after, flag) {
                let why = format!("its public access block has {flag}, which refuses this {}", field.name());
                return Err(self.error(field, &why));
            }
        }
        let Some(policy) = self.policy_of(after).filter(|_| is_new(Field::Policy)) else { return Ok(()) };
        if let Some(why) = self.refusal(&policy, before, &plan.keys) {
            return Err(self.error(Field::Policy, &why));
        }
        let line = self.wanted.line_of(Field::Policy);
        plan.denies.extend(policy.deny_rules.map(|rules| Denies { bucket: self.name.to_owned(), line, rules }));
        Ok(())
    }

    fn step(&self, operation: Operation, completes: Vec<usize>) -> Step {
        Step { bucket: self.name.to_owned(), operation, completes, may_be_denied: false }
    }

    /// `changes` has the position of each changed setting in the plan.
    fn add_steps(&self, plan: &mut Plan, before: &Settings, after: &Settings, changes: &BTreeMap<Field, usize>) {
        let interim = |field, value| self.step(Operation::Set(field, value), Vec::new());
        let last =
            |field| Some(self.step(Operation::Set(field, get(after, field).clone()), vec![*changes.get(&field)?]));
        let old_policy = get(before, Field::Policy);
        let new_policy = get(after, Field::Policy);
        let lifted = policy::denies_missing_in(old_policy, new_policy);
        let independent = changes.keys().filter(|field| **field < Field::Ownership).filter_map(|field| last(*field));
        let mut steps: Vec<_> = independent.map(|step| Step { may_be_denied: !lifted.is_empty(), ..step }).collect();

        // A bucket keeps its ACL while ACLs are disabled. That must not take effect again if the file says otherwise.
        let is_private = !after.contains_key(&Field::Acl);
        let is_managed = self.prunes || self.wanted.settings.contains_key(&Field::Acl);
        if is_private {
            let enables_acls = is_managed && !has_acls(before) && has_acls(after);
            steps.extend(last(Field::Acl).or_else(|| enables_acls.then(|| interim(Field::Acl, Value::Null))));
        }
        let interim_block = self.interim_block(before, after, changes);
        let last_block = match interim_block {
            Some(block) => {
                steps.push(interim(Field::Block, block));
                last(Field::Block)
            }
            None => {
                steps.extend(last(Field::Block));
                None
            }
        };
        steps.extend(last(Field::Ownership));
        steps.extend(last(Field::Acl).filter(|_| !is_private));

        let must_wait = self.changes_keys && !lifted.is_empty();
        let with_all_denies = policy::with_statements(new_policy, lifted);
        let can_wait = || {
            check_policy(self.name, &with_all_denies.to_string(), false)
                .is_ok_and(|policy| self.refusal(&policy, before, &plan.keys).is_none())
        };
        let last_steps = last(Field::Policy).into_iter().chain(last_block);
        if must_wait && can_wait() {
            if !policy::denies_missing_in(new_policy, old_policy).is_empty() {
                steps.push(interim(Field::Policy, with_all_denies));
            }
            plan.after_keys.extend(last_steps);
        } else {
            steps.extend(last_steps);
        }
        plan.before_keys.extend(steps);
    }

    /// Returns the public access block for the time until the ACL and the policy are written, unless the new one can serve.
    ///
    /// It must accept both, and must not expose the old policy.
    fn interim_block(&self, before: &Settings, after: &Settings, changes: &BTreeMap<Field, usize>) -> Option<Value> {
        let changes_policy = changes.contains_key(&Field::Policy);
        let mut block = get(after, Field::Block).as_object().cloned().unwrap_or_default();
        let wanted = block.clone();
        block.retain(|flag, _| match flag.as_str() {
            BLOCKS_ACLS => !(changes.contains_key(&Field::Acl) && after.contains_key(&Field::Acl)),
            BLOCKS_POLICY => !(changes_policy && self.is_public(after)),
            _ => true,
        });
        if changes_policy && has_flag(before, RESTRICTS) {
            block.insert(RESTRICTS.to_owned(), true.into());
        }
        (block != wanted).then_some(Value::Object(block))
    }

    fn warnings(&self, field: Field, before: &Settings, after: &Settings) -> Vec<String> {
        let old = get(before, field);
        let new = get(after, field);
        let mut warnings = Vec::new();
        let mut warn_if = |applies: bool, text: &str| warnings.extend(applies.then(|| text.to_owned()));
        match field {
            Field::Versioning => {
                warn_if(old.is_null(), "irreversible: versioning can later only be suspended");
                warn_if(!old.is_null() && new.is_string(), "writes will replace objects without keeping a version");
            }
            Field::ObjectLock => warn_if(true, "irreversible: object lock and versioning can never be turned off"),
            Field::Retention => {
                let is_strict = new["mode"] == "compliance";
                warn_if(is_strict, "irreversible: not even an admin can delete a new version within that period");
                warn_if(new.is_null(), "new versions will not be locked");
            }
            Field::Quota => {
                let is_tiny = new["bytes"].as_u64().is_some_and(|bytes| (1..1 << 20).contains(&bytes));
                warn_if(is_tiny, "a size without a unit is in bytes");
                let is_zero = |name: &str| new[name].as_u64() == Some(0);
                warn_if(
                    is_zero("bytes") || is_zero("objects"),
                    "a limit of 0 refuses new data; `false` removes a quota",
                );
            }
            Field::Ownership | Field::Block => {
                warn_if(!has_acls(before) && has_acls(after), "the ACLs of the bucket and its objects take effect");
            }
            Field::Acl => warn_if(!new.is_null(), "it gives access to others than the keys with rights on the bucket"),
            Field::Policy => {
                warn_if(!policy::denies_missing_in(old, new).is_empty(), "a Deny is removed or changed");
                warn_if(
                    self.is_public(after) && has_flag(after, RESTRICTS),
                    "the public access block keeps it private",
                );
            }
            Field::Lifecycle => warnings.extend(new_expiries(old, new)),
            Field::Notifications => {
                let loses_rule = documents::items(old).iter().any(|rule| !documents::items(new).contains(rule));
                warn_if(
                    loses_rule,
                    "the events of a removed rule are dropped unless they are delivered within seconds",
                );
            }
            Field::Region | Field::Tags | Field::Cors => {}
        }
        let keeps_policy = before.get(&Field::Policy) == after.get(&Field::Policy);
        if field == Field::Policy || field == Field::Block && keeps_policy {
            let public = |settings: &Settings| {
                let policy = self.policy_of(settings).filter(|_| !has_flag(settings, RESTRICTS));
                policy.map_or_default(|policy| policy.public)
            };
            let known = public(before);
            let added = public(after).into_iter().filter(|line| !known.contains(line));
            warnings.extend(added.map(|line| format!("anybody may {line}")));
        }
        warnings
    }
}

/// Describes the enabled rules that delete objects or versions, and that `old` lacks under any id.
fn new_expiries(old: &Value, new: &Value) -> Vec<String> {
    let without_id = |rule: &Value| {
        let mut rule = rule.clone();
        rule["id"] = Value::Null;
        rule
    };
    let known: Vec<_> = documents::items(old).iter().map(without_id).collect();
    let describe = |rule: &Value| {
        let has = |names: [&str; 2]| names.iter().any(|name| !rule[*name].is_null());
        let what = match (has(["expire_days", "expire_date"]), has(["noncurrent_days", "keep_noncurrent"])) {
            (true, true) => "objects and old versions",
            (true, false) => "objects",
            (false, true) => "old versions",
            (false, false) => return None,
        };
        let place =
            rule["prefix"].as_str().map_or_else(|| "in the whole bucket".to_owned(), |it| format!("under {it:?}"));
        Some(format!("the rule {} will delete {what} {place}, also existing ones", rule["id"]))
    };
    let is_new = |rule: &&Value| rule["enabled"].is_null() && !known.contains(&without_id(rule));
    documents::items(new).iter().filter(is_new).filter_map(describe).collect()
}

/// Describes the changes of a bucket's settings after which it keeps fewer versions, or keeps objects for less time.
fn history_losses(before: &Settings, after: &Settings) -> Vec<String> {
    let is_enabled = |settings: &Settings| settings.get(&Field::Versioning).and_then(Value::as_bool) == Some(true);
    let mut losses = Vec::new();
    if is_enabled(before) && !is_enabled(after) {
        losses.push("writes would no longer keep a version".to_owned());
    }
    let old = enabled_rules(before);
    for rule in enabled_rules(after) {
        let covering = || old.iter().filter(|old| covers(old, rule));
        let keeps_no_more = |old: &&Value| {
            deletes_versions(old) && LIMITS.iter().all(|name| old[*name].as_u64() <= rule[*name].as_u64())
        };
        if before.contains_key(&Field::Versioning) && deletes_versions(rule) && !covering().any(keeps_no_more) {
            losses.push(format!("the rule {} would delete old versions that are kept now", rule["id"]));
        }
        let present_days = covering().filter_map(|old| old["expire_days"].as_u64()).min();
        if rule["expire_days"].as_u64().is_some_and(|days| Some(days) < present_days) {
            losses.push(format!("the rule {} would delete objects earlier than now", rule["id"]));
        }
    }
    losses
}

/// The fields of a rule that say which old versions stay.
const LIMITS: [&str; 2] = ["noncurrent_days", "keep_noncurrent"];

fn deletes_versions(rule: &Value) -> bool {
    LIMITS.iter().any(|name| !rule[*name].is_null())
}

fn enabled_rules(settings: &Settings) -> Vec<&Value> {
    let rules = settings.get(&Field::Lifecycle).into_iter().flat_map(documents::items);
    rules.filter(|rule| rule["enabled"].is_null()).collect()
}

/// Returns whether the rule `old` applies to all objects that `new` applies to.
fn covers(old: &Value, new: &Value) -> bool {
    let [outer, inner] = [old, new].map(|rule| rule["prefix"].as_str().unwrap_or_default());
    inner.starts_with(outer)
        && ["tags", "larger_than", "smaller_than"].iter().all(|name| old[*name].is_null() || old[*name] == new[*name])
}
