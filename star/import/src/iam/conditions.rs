//! Translates one condition.
//!
//! Only keys whose values are the same in both servers are translated. A condition on the account itself is decided here.

use star_core::security::Pattern;

use super::{
    actions::Tags,
    statement::{self, Clause, ONE_BYTE, Piece, Variables, WILDCARD_IN_NAME},
};

pub(super) const PREFIX: &str = "s3:prefix";
pub(super) const COPY_SOURCE: &str = "s3:x-amz-copy-source";
pub(super) const SOURCE_IP: &str = "aws:SourceIp";
pub(super) const TAG_KEYS: &str = "s3:RequestObjectTagKeys";
pub(super) const NEW_TAG: &str = "s3:RequestObjectTag";
const EXISTING_TAG: &str = "s3:ExistingObjectTag";
const NULL: &str = "Null";

/// A condition of `MinIO`, without variables.
#[derive(Debug)]
pub(super) struct Condition<'a> {
    pub(super) key: &'a str,
    /// The operator without its qualifier and `IfExists`.
    name: &'a str,
    is_for_all: bool,
    is_optional: bool,
    values: Vec<String>,
}

#[derive(Debug)]
pub(super) enum Translated {
    Constant(bool),
    Clause(Clause),
}

/// Returns the condition that a request has this key, or lacks it.
pub(super) fn presence(key: &str, is_present: bool) -> Clause {
    Clause { operator: NULL.to_owned(), key: key.to_owned(), values: vec![(!is_present).to_string()] }
}

impl<'a> Condition<'a> {
    /// An error is the reason why Star cannot express it.
    pub(super) fn parse(clause: &'a Clause, variables: &Variables) -> Result<Self, String> {
        let operator = clause.operator.as_str();
        let for_all = operator.strip_prefix("ForAllValues:");
        let name = for_all.or_else(|| operator.strip_prefix("ForAnyValue:")).unwrap_or(operator);
        let optional = name.strip_suffix("IfExists");
        let name = optional.unwrap_or(name);
        let values = clause.values.iter().map(|text| substitute(text, name.ends_with("Like"), variables));
        let values = values.collect::<Result<_, _>>()?;
        Ok(Self { key: &clause.key, name, is_for_all: for_all.is_some(), is_optional: optional.is_some(), values })
    }

    pub(super) fn is_on_tags(&self) -> bool {
        self.key == TAG_KEYS || self.tag().is_some()
    }

    fn tag(&self) -> Option<&'a str> {
        self.key.split_once('/').filter(|(start, _)| [EXISTING_TAG, NEW_TAG].contains(start)).map(|(_, tag)| tag)
    }

    fn is_negated(&self) -> bool {
        self.name.contains("Not")
    }

    /// Returns the result in `MinIO` for one value, or for none. It knows only the operators on texts.
    pub(super) fn holds_for(&self, value: Option<&str>) -> Option<bool> {
        let matches: fn(&str, &str) -> bool = match self.name {
            NULL => return Some(self.values.first()?.parse::<bool>().ok()? == value.is_none()),
            "StringEquals" | "StringNotEquals" => |own, value| own == value,
            "StringEqualsIgnoreCase" | "StringNotEqualsIgnoreCase" => {
                |own, value| own.to_lowercase() == value.to_lowercase()
            }
            "StringLike" | "StringNotLike" => |own, value| Pattern::new(&own.replace('\\', r"\\")).matches(value),
            _ => return None,
        };
        Some(match value {
            Some(value) => self.values.iter().any(|own| matches(own, value)) != self.is_negated(),
            // MinIO negates the result of the qualifier, where Star negates each comparison.
            None => self.is_optional || self.is_for_all != self.is_negated(),
        })
    }

    /// Translates it for actions with these tags. An error is the reason why Star cannot express it.
    pub(super) fn translate(&self, tags: Tags, is_deny: bool, variables: &Variables) -> Result<Translated, String> {
        let unsupported = || format!("Star has no equivalent of the condition {} on {}", self.name, self.key);
        let holds_for = |value: Option<&str>| self.holds_for(value).ok_or_else(unsupported);
        if let Some(value) = variables.get(self.key) {
            return holds_for(Some(value)).map(Translated::Constant);
        }
        let mut key = self.key.to_owned();
        let holds_if_absent = match (self.key, self.tag()) {
            _ if self.is_on_tags() && tags == Tags::Absent => return holds_for(None).map(Translated::Constant),
            (_, Some(tag)) => {
                key = format!("{}/{tag}", if tags == Tags::New { NEW_TAG } else { EXISTING_TAG });
                holds_for(None)?
            }
            (TAG_KEYS, _) if tags == Tags::New => holds_for(None)?,
            ("s3:max-keys", _) if self.name.starts_with("Numeric") => self.is_optional,
            (
                PREFIX
                | "s3:delimiter"
                | "s3:max-keys"
                | "s3:authType"
                | "s3:signatureversion"
                | "s3:x-amz-metadata-directive"
                | "s3:x-amz-storage-class",
                _,
            ) => holds_for(None)?,
            // MinIO gives these the empty value if the request lacks them.
            ("aws:Referer" | "aws:UserAgent" | "s3:versionid", _) if self.name == NULL => {
                return holds_for(Some("")).map(Translated::Constant);
            }
            ("aws:Referer" | "aws:UserAgent" | "s3:versionid", _) => holds_for(Some(""))?,
            (name, _) if name.starts_with("s3:x-amz-server-side-encryption") => {
                // Star refuses these headers. So the key loses a right only if the statement demands one.
                return if holds_for(None)? == is_deny {
                    Err("it demands encryption at rest, which Star lacks".to_owned())
                } else {
                    Ok(Translated::Constant(!is_deny))
                };
            }
            _ if self.compares_a_fact_of_each_request() => self.is_negated(),
            _ => return Err(unsupported()),
        };
        // In Star, the qualifier decides the result for a request without the key.
        let qualifier = if self.name == NULL || holds_if_absent == self.is_negated() {
            ""
        } else if holds_if_absent {
            "ForAllValues:"
        } else {
            "ForAnyValue:"
        };
        Ok(Translated::Clause(Clause {
            operator: format!("{qualifier}{}", self.name),
            key,
            values: self.values.clone(),
        }))
    }

    fn compares_a_fact_of_each_request(&self) -> bool {
        match self.key {
            SOURCE_IP => self.name.ends_with("IpAddress"),
            "aws:CurrentTime" => self.name.starts_with("Date"),
            "aws:EpochTime" => self.name.starts_with("Numeric"),
            "aws:SecureTransport" => self.name == "Bool" || self.name.starts_with("String"),
            _ => false,
        }
    }
}

fn substitute(text: &str, is_pattern: bool, variables: &Variables) -> Result<String, String> {
    let mut result = String::new();
    for piece in variables.split(text) {
        match piece {
            Piece::Unknown(name) => return Err(statement::unknown_variable(name)),
            Piece::Text(part) if is_pattern && part.contains('?') => return Err(ONE_BYTE.to_owned()),
            Piece::Value(part) if is_pattern && part.contains(['*', '?']) => return Err(WILDCARD_IN_NAME.to_owned()),
            Piece::Text(part) | Piece::Value(part) => result.push_str(part),
        }
    }
    if result.contains("${") {
        return Err(format!("Star would read a variable in {result:?}"));
    }
    Ok(result)
}
