//! Writes the settings of a cluster's buckets and keys as TOML.

use std::fmt::Write;

use serde_json::{Map, Value};

use super::documents;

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
        ("cors" | "lifecycle", _) => list(inline),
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
