//! Plans the changes of the client keys.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};
use star_core::{
    Clock,
    security::{KeyRecord, OldSecret, Rights},
};

use super::{
    Action, Change, FileError, GeneratedKey, Plan, Result, SINGLE_KEY, Site, State, documents,
    parse_key::{Wanted, WantedKey},
    policy,
};

/// Returns a key's fields in the file, in their normal form and without secrets.
pub(super) fn describe(key: &KeyRecord) -> Value {
    let mut fields = Map::new();
    let mut add = |name: &str, value: Option<Value>| fields.extend(value.map(|value| (name.to_owned(), value)));
    add("id", Some(key.id.as_str().into()));
    let rights = key.rights.spelled();
    // The file needs some right or a policy, even if that is none.
    let has_nothing = key.rights == Rights::default() && key.policies.is_empty();
    add("admin", (rights.admin || has_nothing).then_some(Value::Bool(rights.admin)));
    for (name, prefixes) in rights.by_name() {
        let sorted: BTreeSet<_> = prefixes.iter().map(String::as_str).collect();
        add(name, (!sorted.is_empty()).then(|| sorted.into_iter().collect()));
    }
    let mut policies: Vec<_> = key.policies.iter().map(|text| policy::to_value(text)).collect();
    add("policy", if policies.len() > 1 { Some(policies.into()) } else { policies.pop() });
    let time = |ms: Option<u64>| ms.map(|ms| Value::from(documents::time_text(ms)));
    add("expires", time(key.expires_ms));
    add("old_secret", key.old_secret.is_some().then_some(Value::Bool(true)));
    add("old_secret_expires", time(key.old_secret.as_ref().and_then(|old| old.expires_ms)));
    fields.into()
}

/// Fills in the plan's keys, and returns their changes.
pub(super) fn plan(plan: &mut Plan, site: &Site, state: &State, prunes: bool) -> Result<Vec<Change>> {
    let now_ms = Clock.unix_ms();
    let mut changes = Vec::new();
    let mut matched = BTreeMap::new();
    let mut added = Vec::new();
    let buckets: Vec<_> = site.buckets.keys().chain(state.buckets.keys()).map(|name| format!("{name}/")).collect();
    for wanted in &site.keys {
        let is_it =
            |key: &KeyRecord| if wanted.has_id { key.id == wanted.record.id } else { key.name == wanted.record.name };
        let present = state.keys.iter().find(|key| is_it(key));
        let mut merged = merge(wanted, present, prunes);
        // A text that the key has as a prefix keeps its reach, so that a file does not differ from what it has stored.
        let rights = merged.rights.parse(present.map_or(&Rights::default(), |key| &key.rights));
        merged.rights = rights.map_err(|why| FileError::new(wanted.line, why.to_string()))?;
        merged.check().map_err(|why| FileError::new(wanted.line, why.to_string()))?;
        let name = &merged.name;
        let is_outdated = wanted.has_secret && merged.secret != wanted.record.secret;
        let has_ended = |old: &OldSecret| old.expires_ms.is_some_and(|expires_ms| expires_ms <= now_ms);
        if state.revoked.regained_by(&merged, present).is_some()
            || is_outdated && merged.old_secret.as_ref().is_some_and(has_ended)
        {
            let why = format!(
                "the key {name} has a secret here that was revoked or replaced. Give it a new secret, or remove the key from the file"
            );
            return Err(FileError::new(wanted.line, why));
        }
        plan.outdated.extend(is_outdated.then(|| name.clone()));
        let own = differences(wanted, present, &merged, &buckets, now_ms);
        if let Some(present) = present {
            let kept = if own.is_empty() { present.clone() } else { merged };
            if let Some(other) = matched.insert(present.id.as_str(), kept) {
                let why = format!("this key and {} both stand for the key with the id {}", other.name, present.id);
                return Err(FileError::new(wanted.line, why + ". Give each its own id"));
            }
        } else {
            let generated =
                || GeneratedKey { record: merged.clone(), line: wanted.line, path: wanted.key_file.clone() };
            plan.generated.extend((!wanted.has_secret).then(generated));
            added.push(merged);
        }
        changes.extend(own);
    }
    let mut missing = 0;
    for key in &state.keys {
        let successor = site.keys.iter().find(|wanted| wanted.record.name == key.name);
        match (matched.remove(key.id.as_str()), successor) {
            (Some(merged), _) => plan.keys.push(merged),
            (None, Some(wanted)) if !prunes => {
                let why = format!("the key {} exists with the id {}. Only --prune revokes that one", key.name, key.id);
                return Err(FileError::new(wanted.line, why));
            }
            (None, None) if !prunes || key.name == SINGLE_KEY => plan.keys.push(key.clone()),
            (None, _) => {
                missing += usize::from(successor.is_none());
                let mut change = Change::new(Action::Remove, "key", &key.name);
                change.warnings.push(format!("irreversible: clients with the id {} are cut off", key.id));
                changes.push(change);
            }
        }
    }
    plan.keys.extend(added);
    let count = state.keys.iter().filter(|key| key.name != SINGLE_KEY).count();
    plan.objection = (2 * missing > count).then(|| format!("it lacks {missing} of the cluster's {count} keys"));
    Ok(changes)
}

/// Returns the key as it will be.
fn merge(wanted: &WantedKey, present: Option<&KeyRecord>, prunes: bool) -> KeyRecord {
    let mut key = wanted.record.clone();
    if let Some(present) = present {
        key.id.clone_from(&present.id);
        key.created_ms = present.created_ms;
        key.is_from_minio = present.is_from_minio;
        if !wanted.has_secret {
            key.secret = present.secret.clone();
        }
    }
    key.expires_ms = wanted.expires.resolve(present.and_then(|key| key.expires_ms));
    let present_old = present.and_then(|key| key.old_secret.as_ref());
    // The file predates a rotation, unless it names both secrets to reverse that.
    if let Some(present) = present
        && present_old.is_some_and(|old| old.secret == key.secret)
        && !matches!(&wanted.old_secret, Wanted::Set(Some(secret)) if *secret == present.secret)
    {
        key.secret = present.secret.clone();
        key.old_secret = present_old.cloned();
        return key;
    }
    let kept = present_old.map(|old| &old.secret).filter(|old| **old != key.secret);
    let old = match &wanted.old_secret {
        Wanted::Omitted if !prunes => kept,
        Wanted::Omitted | Wanted::Removed => None,
        Wanted::Set(None) => present.map(|key| &key.secret).filter(|replaced| **replaced != key.secret).or(kept),
        Wanted::Set(Some(secret)) => Some(secret),
    };
    key.old_secret = old.map(|secret| {
        let expires_ms = present_old.filter(|old| old.secret == *secret).and_then(|old| old.expires_ms);
        OldSecret::new(secret.clone(), wanted.old_secret_expires.resolve(expires_ms))
    });
    key
}

/// Returns why a prefix is probably a mistake. `buckets` has the prefix of each bucket.
fn doubt_about(prefix: &str, buckets: &[String]) -> Option<String> {
    if prefix.is_empty() || buckets.is_empty() || buckets.iter().any(|bucket| prefix.starts_with(bucket)) {
        return None;
    }
    Some(if buckets.iter().any(|bucket| bucket.starts_with(prefix.trim_end_matches('*'))) {
        format!("{prefix:?} covers every bucket whose name begins with it")
    } else {
        format!("{prefix:?} is in no bucket")
    })
}

fn differences(
    wanted: &WantedKey,
    present: Option<&KeyRecord>,
    merged: &KeyRecord,
    buckets: &[String],
    now_ms: u64,
) -> Vec<Change> {
    let of_setting =
        |setting: &str, before: &Value, after: &Value| Change::of_setting("key", &merged.name, setting, before, after);
    let mut changes = Vec::new();
    match present {
        Some(present) => {
            if present.name != merged.name {
                changes.push(of_setting("name", &present.name.as_str().into(), &merged.name.as_str().into()));
            }
            if present.secret != merged.secret {
                changes.push(of_setting("secret", &Value::Null, &Value::Null));
            }
            if present
                .old_secret
                .as_ref()
                .zip(merged.old_secret.as_ref())
                .is_some_and(|(one, other)| one.secret != other.secret)
            {
                changes.push(of_setting("old_secret", &Value::Null, &Value::Null));
            }
        }
        None => {
            let mut change = Change::new(Action::Add, "key", &merged.name);
            if !wanted.has_secret {
                change.warnings.push(format!("its secret is generated, and written to {}", wanted.key_file));
            }
            changes.push(change);
        }
    }
    let before = present.map_or_default(describe);
    let after = describe(merged);
    let names = [&after, &before].into_iter().filter_map(Value::as_object).flat_map(Map::keys);
    let mut seen = BTreeSet::new();
    // A generated id differs between a dry run and the real one.
    for name in names.filter(|name| seen.insert(*name) && (wanted.has_id || *name != "id")) {
        if !policy::is_same(&before[name], &after[name]) {
            let mut change = of_setting(name, &before[name], &after[name]);
            let prefixes = super::documents::items(&after[name]).iter().filter_map(Value::as_str);
            change.warnings.extend(prefixes.filter_map(|prefix| doubt_about(prefix, buckets)));
            change.warnings.dedup();
            changes.push(change);
        }
    }
    let is_cause = |change: &Change| change.setting.as_ref().is_some_and(|it| it.contains("secret") || it == "expires");
    if let Some(cause) = changes.iter_mut().find(|change| is_cause(change)) {
        cause.warnings.extend(effect_on_clients(present, merged, now_ms));
    }
    changes
}

/// Describes which secrets stop working at once, and which work again.
fn effect_on_clients(present: Option<&KeyRecord>, merged: &KeyRecord, now_ms: u64) -> Vec<String> {
    let Some(present) = present else {
        return (!merged.accepts(&merged.secret, now_ms))
            .then(|| "it has expired already".to_owned())
            .into_iter()
            .collect();
    };
    let describe = |((secret, _), which): ((_, Option<u64>), &str)| match (
        present.accepts(secret, now_ms),
        merged.accepts(secret, now_ms),
    ) {
        (true, false) if which == "present" && !merged.has_secret(secret) => {
            Some("clients with the present secret are cut off. `old_secret = true` would keep it working".to_owned())
        }
        (true, false) => Some(format!("clients with the {which} secret are cut off")),
        (false, true) => Some(format!("the {which} secret has expired, and will work again")),
        _ => None,
    };
    present.secrets().zip(["present", "old"]).filter_map(describe).collect()
}
