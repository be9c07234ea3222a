//! Parses a table `[webhooks.NAME]`, and plans the changes of the webhooks.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use star_s3::notify::Target;

use super::{
    Action, Change, FileError, Inputs, Plan, Result, Site, State,
    documents::{self, Field, Settings},
    reader::Node,
};

const KIND: &str = "webhook";
const TOKEN: [&str; 3] = ["token", "token_file", "token_env"];

/// A webhook in the file.
#[derive(Debug)]
pub(super) struct WantedWebhook {
    target: Target,
    /// Whether the file says nothing about the token.
    keeps_token: bool,
}

impl WantedWebhook {
    pub(super) fn parse(node: Node<'_>, inputs: &dyn Inputs) -> Result<Self> {
        let table = node.table(&[&["url"][..], &TOKEN].concat())?;
        let url = table.get("url").ok_or_else(|| node.invalid("a webhook needs a url"))?;
        let source = table.one_of(&TOKEN)?;
        let token = match source.filter(|source| !source.is_false()) {
            Some(inline) if inline.name == "token" => {
                return Err(inline.error("a token must not be in this file. Use token_file or token_env"));
            }
            source => source.map(|source| source.secret_text(inputs)).transpose()?,
        };
        let target = Target::new(node.name, url.text()?, token.as_deref().map(str::trim));
        Ok(Self { target: target.map_err(|error| node.error(error.message()))?, keeps_token: source.is_none() })
    }
}

/// Adds the webhooks that are new or differ.
pub(super) fn plan_changes(plan: &mut Plan, site: &Site, state: &State) {
    let url = |target: &Target| Value::from(target.url().to_string());
    for (name, wanted) in &site.webhooks {
        let old = state.webhooks.get(name);
        let new = match old {
            Some(old) if wanted.keeps_token => wanted.target.with_token_of(old),
            _ => wanted.target.clone(),
        };
        let first = plan.changes.len();
        if old.is_none() {
            plan.add(Change::new(Action::Add, KIND, name));
        }
        let old_url = old.map_or_default(url);
        if old_url != url(&new) {
            plan.add(Change::of_setting(KIND, name, "url", &old_url, &url(&new)));
        }
        let action = match (old.filter(|old| old.has_token()), new.has_token()) {
            (None, true) => Some(Action::Add),
            (Some(_), false) => Some(Action::Remove),
            (Some(old), true) if new.with_token_of(old) != new => Some(Action::Change),
            _ => None,
        };
        if let Some(action) = action {
            plan.add(Change { setting: Some("token".to_owned()), ..Change::new(action, KIND, name) });
        }
        if plan.changes.len() > first {
            plan.webhooks.push((new, first..plan.changes.len()));
        }
    }
}

fn named_by(rules: &Value) -> impl Iterator<Item = &str> {
    documents::items(rules).iter().filter_map(|rule| rule["webhook"].as_str())
}

/// Fails if a bucket of the file names a webhook that will not exist.
pub(super) fn check_names(site: &Site, state: &State, prunes: bool) -> Result<()> {
    let exists = |name: &str| site.webhooks.contains_key(name) || !prunes && state.webhooks.contains_key(name);
    for (line, rules) in site.buckets.values().filter_map(|bucket| bucket.settings.get(&Field::Notifications)) {
        if let Some(name) = named_by(rules).find(|name| !exists(name)) {
            return Err(FileError::new(
                *line,
                format!("the webhook {name} needs a table [webhooks.{name}] with its url"),
            ));
        }
    }
    Ok(())
}

/// Removes the webhooks that the file omits, unless one of the remaining `buckets` sends events to them.
pub(super) fn plan_removals(plan: &mut Plan, site: &Site, state: &State, buckets: &BTreeMap<String, Settings>) {
    let rules = buckets.values().filter_map(|settings| settings.get(&Field::Notifications));
    let used: BTreeSet<_> = rules.flat_map(named_by).collect();
    for name in state.webhooks.keys().filter(|name| !site.webhooks.contains_key(*name) && !used.contains(name.as_str()))
    {
        let change = plan.add(Change::new(Action::Remove, KIND, name));
        plan.removed_webhooks.push((name.clone(), change));
    }
}
