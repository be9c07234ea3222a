//! Splits a JSON object into its fields, and refuses those that a request would not apply.

use std::{borrow::Cow, fmt};

use serde::{
    Deserialize, Deserializer,
    de::{Error, MapAccess, Visitor},
};
use serde_json::value::RawValue;

use super::{Text, bad, shortened};
use crate::error::Failure;

/// The most fields of one object. No request has half as many.
const FIELDS_MAX: usize = 32;

/// The fields of a request or of a batch entry, as they were written. A field that is `null` counts as absent, except for `value`.
pub(super) struct Fields<'a>(Vec<(Cow<'a, str>, &'a RawValue)>);

impl<'a> Fields<'a> {
    /// Returns a field's text, if the field is present.
    #[inline]
    pub(super) fn get(&self, name: &str) -> Option<&'a RawValue> {
        self.0.iter().find(|(field, _)| field == name).map(|(_, raw)| *raw)
    }

    /// Fails with the name of the first field that is not in `applied`. `what` is the request's type, or describes the object.
    pub(super) fn check(&self, what: &str, applied: &[&str]) -> Result<(), Failure> {
        match self.0.iter().find(|(name, raw)| !applied.contains(&&**name) && raw.get() != "null") {
            Some((name, _)) => Err(not_applied(name, what, applied)),
            None => Ok(()),
        }
    }
}

#[cold]
fn not_applied(name: &str, what: &str, applied: &[&str]) -> Failure {
    let advice = match name {
        "ttl_ms" | "content_type" | "metadata" if applied.contains(&"value") => "send a PUT to store it",
        _ => "correct or remove it",
    };
    let name = shortened(name);
    bad(format!("field {name:?} does not apply to {what}; {advice}. The valid fields are: {}", applied.join(", ")))
}

impl<'de> Deserialize<'de> for Fields<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(FieldsVisitor)
    }
}

struct FieldsVisitor;

impl<'de> Visitor<'de> for FieldsVisitor {
    type Value = Fields<'de>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Fields<'de>, A::Error> {
        let mut fields = Fields(Vec::new());
        while let Some((Text(name), raw)) = map.next_entry::<Text<'de>, &RawValue>()? {
            if raw.get() == "null" && name != "value" {
                continue;
            }
            if fields.get(&name).is_some() {
                return Err(A::Error::custom(format_args!("duplicate field `{}`", shortened(&name))));
            }
            if fields.0.len() == FIELDS_MAX {
                return Err(A::Error::custom(format_args!("it has more than {FIELDS_MAX} fields")));
            }
            fields.0.push((name, raw));
        }
        Ok(fields)
    }
}
