//! Finds the changes of a bucket's settings after which it keeps fewer versions, or keeps objects for less time.

use serde_json::Value;

use crate::site::{
    documents,
    field::{Field, Settings},
};

/// Describes each such change.
pub(super) fn losses(before: &Settings, after: &Settings) -> Vec<String> {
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
