//! What the store holds of a model, and under which keys.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::ModelError;

/// The records are under this prefix and the model's name.
pub(crate) const RECORDS: &str = "models/";
/// The parts of files are under `model-parts/NAME/PUSH/FILE/PART`, the last two as numbers from 0.
const PARTS: &str = "model-parts/";
const NAME_BYTES_MAX: usize = 128;
/// The limit of JSON values in a record. A file of a model takes about four.
const VALUES_MAX: usize = 1_000_000;

/// What is known of a name. Every change is a compare-and-set on the record before it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Record {
    /// How many pushes have finished. That is the version of the model.
    #[serde(default)]
    pub pushes: u64,
    /// The model that readers get.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<Model>,
    /// The push that may replace the model: the one that began last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pushing: Option<String>,
    /// The model was removed on purpose. Whoever has loaded it unloads it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
}

impl Record {
    /// Parses a stored record. Every record has `pushes`, so JSON without it belongs to another program, and must not be replaced.
    pub(crate) fn decode(bytes: &[u8]) -> serde_json::Result<Self> {
        let fields: Map<String, Value> = star_core::bounded::json::parse(bytes, VALUES_MAX)?;
        if !fields.contains_key("pushes") {
            return Err(serde::de::Error::missing_field("pushes"));
        }
        serde_json::from_value(Value::Object(fields))
    }
}

/// A model as it was pushed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Model {
    /// Names the push. No two pushes have the same.
    pub push: String,
    /// Triton's configuration of the model.
    pub config: Map<String, Value>,
    /// Its files, but for `config.pbtxt`.
    pub files: Vec<File>,
}

/// A file of a model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct File {
    /// Its path in the model's directory, such as `1/model.py`.
    pub path: String,
    /// Its length.
    pub bytes: u64,
    /// The length of each of its parts but the last. A file of at most this length is one object.
    pub part_bytes: usize,
    /// XXH3 of its bytes, 128 bits, in hexadecimal digits.
    pub xxh3: String,
}

impl Model {
    /// The length of all files together.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).fold(0, u64::saturating_add)
    }
}

/// The key of a model's record.
pub(crate) fn record_key(name: &str) -> String {
    format!("{RECORDS}{name}")
}

/// What the keys of all parts of a model begin with, whoever pushed them.
pub(crate) fn parts_of(name: &str) -> String {
    format!("{PARTS}{name}/")
}

/// The key of a part of a file.
pub(crate) fn part_key(name: &str, push: &str, file: usize, part: u64) -> String {
    format!("{PARTS}{name}/{push}/{file}/{part}")
}

/// The push that a part belongs to.
pub(crate) fn push_of<'a>(name: &str, key: &'a str) -> Option<&'a str> {
    key.strip_prefix(&parts_of(name))?.split('/').next()
}

/// Refuses names that are no file names, which Triton would not take, or that would need quotes in a shell.
pub(crate) fn check_name(name: &str) -> Result<(), ModelError> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
    if !name.is_empty() && name.len() <= NAME_BYTES_MAX && !name.starts_with(['.', '-']) && name.bytes().all(is_plain) {
        return Ok(());
    }
    let cure = format!("use 1 to {NAME_BYTES_MAX} letters, digits, _, - or ., and do not start with . or -");
    Err(ModelError::wrong(format!("{name:?} cannot be the name of a model"), cure))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_file_names() {
        for good in ["mlp", "BERT-base_v1.5", "7"] {
            assert!(check_name(good).is_ok(), "{good}");
        }
        for bad in ["", ".", "..", "a/b", "a b", "-x", "modèle", &"x".repeat(129)] {
            assert!(check_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_part_names_its_push() {
        assert_eq!(push_of("mlp", &part_key("mlp", "ab12", 3, 4)), Some("ab12"));
        assert_eq!(push_of("ml", &part_key("mlp", "ab12", 3, 4)), None);
    }
}
