//! The buckets and keys of a cluster, read from it and written as a TOML file.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
};

use hyper::{Method, StatusCode};
use serde_json::{Map, Value, json};
use star_client::StarClient;
use star_core::security::{KeyRecord, Keyring, RevokedSecrets};
use star_s3::{
    S3Error,
    bucket_settings::{self, Stored},
    buckets,
    embedded::Service,
    import::Element,
    notify::{self, Target},
};

use super::{
    SINGLE_KEY, Site,
    documents::{self, Field, Settings},
    plan::request,
    plan_keys,
};
use crate::settings::Document;

const HEADER: &str = "# The buckets and keys of a Star cluster, for `star apply`. Secrets are omitted.\n\
    # On another cluster, a key gets a new secret unless you add secret_file or secret_env.";

/// The buckets and keys of a cluster.
#[derive(Debug, Default)]
pub struct State {
    pub(super) buckets: BTreeMap<String, Settings>,
    pub(super) keys: Vec<KeyRecord>,
    pub(super) webhooks: BTreeMap<String, Target>,
    pub(super) revoked: RevokedSecrets,
    /// The buckets that [`Self::find_empty`] has found.
    pub(super) empty: BTreeSet<String>,
    /// Whether the servers enforce other denies than the policies have, as after an interrupted run.
    pub(super) has_outdated_denies: bool,
}

impl State {
    /// Reads the buckets and webhooks. The client needs admin rights. `keyring` is `None` without the key folder.
    pub async fn read(client: &StarClient, keyring: Option<&Keyring>) -> Result<Self, S3Error> {
        let stored = Box::pin(bucket_settings::read_all(client)).await?;
        let buckets = stored.iter().map(|bucket| (bucket.name.clone(), settings(bucket))).collect();
        let targets = Box::pin(notify::targets(client)).await?;
        let webhooks = targets.into_iter().map(|target| (target.name().to_owned(), target)).collect();
        let mut state = Self { buckets, webhooks, ..Self::default() };
        if let Some(Keyring { keys, deny_rules, revoked, .. }) = keyring {
            state.keys.clone_from(keys);
            state.revoked.clone_from(revoked);
            state.has_outdated_denies = Box::pin(buckets::deny_rules(client, deny_rules)).await? != *deny_rules;
        }
        Ok(state)
    }

    /// Finds the buckets that `site` lacks, and that have no object, version or unfinished upload. Only those can be pruned.
    pub async fn find_empty(&mut self, service: &Service, site: &Site) -> Result<(), String> {
        for name in self.buckets.keys().filter(|name| !site.has_bucket(name)) {
            if is_empty(service, name).await.map_err(|why| format!("cannot list the bucket {name}: {why}"))? {
                self.empty.insert(name.clone());
            }
        }
        Ok(())
    }

    /// Returns the buckets, keys and any webhooks as JSON, with the fields of the file. Policies are objects, and secrets are omitted.
    pub fn to_json(&self) -> Value {
        let buckets = self.buckets.iter().map(|(name, settings)| {
            (name.clone(), settings.iter().map(|(field, value)| (field.name(), value.clone())).collect::<Value>())
        });
        let mut keys: Vec<_> = self.keys.iter().filter(|key| key.name != SINGLE_KEY).collect();
        keys.sort_by(|one, other| one.name.cmp(&other.name));
        let keys = keys.into_iter().map(|key| (key.name.clone(), plan_keys::describe(key)));
        let webhooks =
            self.webhooks.iter().map(|(name, target)| (name.clone(), json!({"url": target.url().to_string()})));
        let webhooks = (!self.webhooks.is_empty()).then(|| ("webhooks", webhooks.collect()));
        [("buckets", buckets.collect::<Value>()), ("keys", keys.collect())].into_iter().chain(webhooks).collect()
    }

    /// Returns a file that has no difference to this state, without a final line break.
    pub fn print(&self) -> String {
        let mut lines = vec![HEADER.to_owned()];
        let all = self.to_json();
        for (kind, tables) in fields(&all) {
            for (name, table) in fields(tables) {
                lines.push(format!("\n[{kind}.{}]", key(name)));
                lines.extend(fields(table).map(|(name, value)| format!("{name} = {}", setting(name, value))));
                if kind == "webhooks" && self.webhooks[name].has_token() {
                    lines.push("# It has a token. On another cluster, add token_file or token_env.".to_owned());
                }
            }
        }
        lines.join("\n")
    }
}

async fn is_empty(service: &Service, bucket: &str) -> Result<bool, String> {
    for query in ["max-keys=1", "versions&max-keys=1", "uploads&max-uploads=1"] {
        let body = match request(service, Method::GET, &format!("/{bucket}?{query}"), None).await {
            // A policy may deny listings to everybody.
            Err(refusal) if refusal.status == StatusCode::FORBIDDEN => return Ok(false),
            body => body.map_err(|refusal| refusal.message)?,
        };
        let has_entries = |list: Element| {
            list.text_of("IsTruncated") == Some("true")
                || ["Contents", "Version", "DeleteMarker", "Upload"].into_iter().any(|name| list.child(name).is_some())
        };
        if body.and_then(|body| Element::parse(&body).ok()).is_none_or(has_entries) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn settings(bucket: &Stored) -> Settings {
    let read = |field: Field| match field {
        Field::Region => bucket.region.as_deref().map(Value::from),
        Field::Quota => {
            let quota = bucket.quota.map(|quota| json!({"bytes": quota.bytes, "objects": quota.objects}))?;
            Some(documents::normalize(field, &quota)).filter(|quota| !quota.is_null())
        }
        _ => {
            let setting = field.setting()?;
            let (_, body) = bucket.documents.iter().find(|(name, _)| *name == setting.subresource())?;
            documents::to_value(field, &Document::parse(setting, body, "").ok()??)
        }
    };
    Field::ALL.into_iter().filter_map(|field| Some((field, read(field)?))).collect()
}

pub(super) fn fields(table: &Value) -> impl Iterator<Item = (&String, &Value)> {
    table.as_object().into_iter().flat_map(Map::iter)
}

pub(super) fn setting(name: &str, value: &Value) -> String {
    let list = |format: fn(&Value) -> String| {
        format!("[\n  {},\n]", documents::items(value).iter().map(format).collect::<Vec<_>>().join(",\n  "))
    };
    match (name, value) {
        ("policy", Value::Array(_)) => list(policy),
        ("policy", _) => policy(value),
        ("cors" | "lifecycle" | "notifications", _) => list(inline),
        _ => inline(value),
    }
}

fn policy(value: &Value) -> String {
    let text = format!("{value:#}");
    let needs_escapes = text.contains("'''") || text.contains(|one: char| one.is_control() && one != '\n');
    if needs_escapes { quoted(&value.to_string()) } else { format!("'''\n{text}\n'''") }
}

/// Returns a value as TOML on one line.
pub(super) fn inline(value: &Value) -> String {
    match value {
        Value::String(text) => quoted(text),
        Value::Number(number) if !number.is_i64() => format!("\"{number}\""),
        Value::Array(items) => format!("[{}]", items.iter().map(inline).collect::<Vec<_>>().join(", ")),
        Value::Object(table) if !table.is_empty() => {
            let fields: Vec<_> =
                table.iter().map(|(name, value)| format!("{} = {}", key(name), inline(value))).collect();
            format!("{{ {} }}", fields.join(", "))
        }
        _ => value.to_string(),
    }
}

pub(super) fn key(name: &str) -> String {
    let is_bare = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if is_bare { name.to_owned() } else { quoted(name) }
}

fn quoted(text: &str) -> String {
    let mut quoted = String::from('"');
    for character in text.chars() {
        match character {
            '"' | '\\' => quoted.extend(['\\', character]),
            _ if character.is_control() => {
                write!(quoted, "\\u{:04x}", u32::from(character)).expect("a string can be written");
            }
            _ => quoted.push(character),
        }
    }
    quoted + "\""
}
