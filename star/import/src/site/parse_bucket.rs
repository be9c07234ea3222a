//! Parses a table `[buckets.NAME]`.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use star_s3::bucket_settings::{check_document, check_policy};

use super::{
    Inputs, Result,
    documents::{self, Column, Field, Kind, SUSPENDED},
    policy,
    reader::{Node, Table},
};
use crate::settings::Document;

const REGION_BYTES_MAX: usize = 64;
const RETENTION_DAYS_MAX: u64 = 36_525;
const RETENTION_YEARS_MAX: u64 = 100;

/// A bucket in the file.
#[derive(Debug)]
pub(super) struct WantedBucket {
    pub(super) line: usize,
    /// The line and the normal form of each setting that the file names. Null removes the setting.
    pub(super) settings: BTreeMap<Field, (usize, Value)>,
    /// Without it, the setting of the policy has only `public_read`.
    pub(super) has_policy: bool,
}

impl WantedBucket {
    pub(super) fn parse(node: Node<'_>, inputs: &dyn Inputs) -> Result<Self> {
        star_s3::check_bucket_name(node.name).map_err(|error| node.error(error.message()))?;
        let table = node.table(&[&Field::ALL.map(Field::name)[..], &["policy_file", "public_read"]].concat())?;
        let mut settings = BTreeMap::new();
        for field in Field::ALL.into_iter().filter(|field| *field != Field::Policy) {
            if let Some(node) = table.get(field.name()) {
                settings.insert(field, (node.line, setting(field, node)?));
            }
        }
        settings.extend(bucket_policy(node.name, &table, inputs)?.map(|policy| (Field::Policy, policy)));
        for (field, needed) in [(Field::Retention, Field::ObjectLock), (Field::ObjectLock, Field::Versioning)] {
            let Some(&(line, _)) = settings.get(&field).filter(|(_, value)| !value.is_null()) else { continue };
            let (line, value) = settings.entry(needed).or_insert((line, Value::Bool(true)));
            if value.as_bool() != Some(true) {
                return Err(super::FileError::new(*line, format!("{} needs {} = true", field.name(), needed.name())));
            }
        }
        let has_policy = table.one_of(&["policy", "policy_file"])?.is_some();
        Ok(Self { line: node.line, settings, has_policy })
    }

    /// Returns the line of a setting, or else that of the bucket.
    pub(super) fn line_of(&self, field: Field) -> usize {
        self.settings.get(&field).map_or(self.line, |(line, _)| *line)
    }
}

fn setting(field: Field, node: Node<'_>) -> Result<Value> {
    let value: Value = match field {
        _ if node.is_false() => return Ok(Value::Null),
        Field::Region => {
            let region = Some(node.text()?).filter(|region| (1..=REGION_BYTES_MAX).contains(&region.len()));
            region.ok_or_else(|| node.expected(&format!("a name of 1 to {REGION_BYTES_MAX} bytes")))?.into()
        }
        Field::Versioning => match node.choice(&["enabled", SUSPENDED]) {
            Ok(SUSPENDED) => json!(SUSPENDED),
            Ok(_) => json!(true),
            Err(_) => node.flag().map_err(|_| node.expected("true, false or \"suspended\""))?.into(),
        },
        Field::ObjectLock => node.flag()?.into(),
        Field::Retention => retention(node)?,
        Field::Quota if node.value.is_table() => record(node, documents::QUOTA)?,
        Field::Quota => json!({"bytes": node.size()?}),
        Field::Tags => tags(node)?,
        Field::Cors => rules(field, node, documents::CORS_RULE)?,
        Field::Lifecycle => rules(field, node, documents::LIFECYCLE_RULE)?,
        Field::Notifications => rules(field, node, documents::NOTIFICATION)?,
        Field::Ownership => node.choice(&documents::OWNERSHIPS)?.into(),
        Field::Acl => node.choice(&documents::ACLS)?.into(),
        Field::Block if node.value.is_bool() => documents::BLOCK.iter().map(|column| (column.0, true)).collect(),
        Field::Block => record(node, documents::BLOCK)?,
        Field::Policy => unreachable!("a policy has several fields"),
    };
    check(field, node, &value)?;
    Ok(documents::normalize(field, &value))
}

fn check(field: Field, node: Node<'_>, value: &Value) -> Result<()> {
    match documents::to_document(field, value) {
        Some(Document::Xml(root)) => {
            check_document(&root).map_err(|error| node.invalid(in_words_of_the_file(field, error.message())))
        }
        _ => Ok(()),
    }
}

/// Replaces the names of XML elements in the gateway's message by those of the file's fields.
fn in_words_of_the_file(field: Field, message: &str) -> String {
    let columns = if field == Field::Cors { documents::CORS_RULE } else { documents::LIFECYCLE_RULE };
    let rename = |piece: &str| {
        let word = piece.trim_end_matches(|last: char| !last.is_ascii_alphanumeric());
        let name = match word {
            "CORSRule" | "Expiration" | "NoncurrentVersionExpiration" => Some("the rule"),
            "QueueConfiguration" => Some("rule"),
            _ => columns.iter().find(|(_, _, path)| path.last() == Some(&word)).map(|column| column.0),
        };
        name.map_or_else(|| piece.to_owned(), |name| piece.replacen(word, name, 1))
    };
    message.trim_start_matches("the XML is not valid: ").split(' ').map(rename).collect::<Vec<_>>().join(" ")
}

fn tags(node: Node<'_>) -> Result<Value> {
    let pair = |tag: Node<'_>| Ok((tag.name.to_owned(), Value::from(tag.text()?)));
    node.entries()?.into_iter().map(pair).collect::<Result<Map<_, _>>>().map(Value::Object)
}

fn record(node: Node<'_>, columns: &[Column]) -> Result<Value> {
    let table = node.table(&columns.iter().map(|column| column.0).collect::<Vec<_>>())?;
    let mut record = Map::new();
    for &(name, kind, _) in columns {
        let Some(node) = table.get(name) else { continue };
        let value: Value = match kind {
            Kind::Text => node.text()?.into(),
            Kind::Texts => node.texts()?.into(),
            Kind::Flag | Kind::Enabled => node.flag()?.into(),
            Kind::Mode => node.choice(&["governance", "compliance"])?.into(),
            Kind::Count => node.count()?.into(),
            Kind::Size => node.size()?.into(),
            Kind::Date => {
                let time = documents::time_text(node.time_ms()?);
                time.strip_suffix("T00:00:00Z").ok_or_else(|| node.expected("a date, without a time"))?.into()
            }
            Kind::Tags => tags(node)?,
        };
        record.insert(name.to_owned(), value);
    }
    Ok(record.into())
}

fn retention(node: Node<'_>) -> Result<Value> {
    let value = record(node, documents::RETENTION)?;
    let is_valid = match (value["days"].as_u64(), value["years"].as_u64()) {
        (Some(days), None) => (1..=RETENTION_DAYS_MAX).contains(&days),
        (None, Some(years)) => (1..=RETENTION_YEARS_MAX).contains(&years),
        _ => false,
    };
    if is_valid && value["mode"].is_string() {
        return Ok(value);
    }
    Err(node.error("retention needs a mode, and either days or years, between 1 day and 100 years"))
}

fn rules(field: Field, node: Node<'_>, columns: &[Column]) -> Result<Value> {
    let mut rules = Vec::new();
    for (index, item) in node.items().into_iter().enumerate() {
        let mut rule = record(item, columns)?;
        if field == Field::Lifecycle && rule["id"].as_str().is_none_or(str::is_empty) {
            rule["id"] = documents::default_id(index).into();
        }
        if field == Field::Notifications {
            if rule["webhook"].is_null() {
                return Err(item.invalid("a rule needs the name of a webhook"));
            }
            if rule["events"].is_null() {
                rule["events"] = json!(["s3:ObjectCreated:*", "s3:ObjectRemoved:*"]);
            }
        }
        check(field, item, &json!([rule]))?;
        rules.push(rule);
    }
    Ok(if rules.is_empty() { Value::Null } else { rules.into() })
}

/// Combines `policy` or `policy_file` with `public_read`. Returns `None` if the file has none of them.
fn bucket_policy(bucket: &str, table: &Table<'_>, inputs: &dyn Inputs) -> Result<Option<(usize, Value)>> {
    let validate = |node: Node<'_>, text: &str| {
        check_policy(bucket, text, false).map(drop).map_err(|error| node.error(error.message()))
    };
    let given = table.one_of(&["policy", "policy_file"])?;
    let public = table.get("public_read");
    let mut value = Value::Null;
    if let Some(node) = given.filter(|node| !node.is_false()) {
        let text = policy::read(node, inputs)?;
        validate(node, &text)?;
        value = policy::to_value(&text);
    }
    if let Some(node) = public.filter(|node| !node.is_false()) {
        let prefixes = node.texts().map_err(|_| node.expected("a list of prefixes; [\"\"] is the whole bucket"))?;
        for prefix in &prefixes {
            let inside = prefix.trim().trim_start_matches('/');
            let plain = inside.strip_prefix(&format!("{bucket}/")).unwrap_or(inside).trim_end_matches('*');
            if plain != prefix {
                let rule = "a prefix inside the bucket, without its name, a leading /, a final * or outer spaces";
                return Err(node.invalid(format!("{prefix:?} is not {rule}. Write {plain:?}, or use a policy")));
            }
        }
        if !prefixes.is_empty() {
            value = policy::with_statements(&value, vec![policy::public_read(bucket, &prefixes)]);
            validate(node, &value.to_string())?;
        }
    }
    Ok(given.or(public).map(|node| (node.line, value)))
}
