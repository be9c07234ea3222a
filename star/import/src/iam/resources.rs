//! Translates the resources of a statement.
//!
//! For an action on a bucket, `MinIO` matches a pattern against `bucket/`, and Star against `bucket`. So `bucket/*` includes the bucket
//! only in `MinIO`, and `*-logs` only in Star.

use std::collections::BTreeSet;

use super::statement::{self, ONE_BYTE, Piece, Statement, Variables, WILDCARD_IN_NAME};

pub(super) const PREFIX: &str = "arn:aws:s3:::";

pub(super) type Patterns = BTreeSet<String>;

/// A statement's resources as patterns of Star, for each kind of action.
#[derive(Debug, Default)]
pub(super) struct Resources {
    pub(super) buckets: Patterns,
    pub(super) objects: Patterns,
    /// All objects in `buckets`.
    pub(super) contents: Patterns,
    /// Why they are not exact.
    pub(super) reasons: BTreeSet<String>,
}

/// Returns the pattern of a resource of S3. `MinIO` exports `*` as `**`.
pub(super) fn without_prefix(resource: &str) -> Option<&str> {
    let pattern = resource.strip_prefix(PREFIX).or_else(|| resource.strip_prefix('*'))?;
    Some(if pattern.is_empty() { "*" } else { pattern })
}

impl Resources {
    pub(super) fn of(statement: &Statement, variables: &Variables) -> Self {
        // Whether more matches mean fewer rights.
        let may_grow = statement.is_deny != statement.resources.is_inverted;
        let mut resources = Self::default();
        let texts: Vec<_> = statement.resources.items.iter().filter_map(|resource| without_prefix(resource)).collect();
        if texts.is_empty() || texts.len() < statement.resources.items.len() {
            resources.reasons.insert("a resource is missing, or belongs to another service".to_owned());
            if may_grow {
                resources.add("*".to_owned(), may_grow);
            }
        }
        for text in texts {
            if let Some(pattern) = resources.substitute(text, variables, may_grow) {
                resources.add(pattern, may_grow);
            }
        }
        resources
    }

    /// Returns a pattern without variables. If none is exact, it matches more for `may_grow`, and otherwise less.
    fn substitute(&mut self, text: &str, variables: &Variables, may_grow: bool) -> Option<String> {
        let mut pattern = String::new();
        let mut has_grown = false;
        for piece in variables.split(text) {
            let (part, is_value) = match piece {
                Piece::Text(part) => (part, false),
                Piece::Value(part) => (part, true),
                Piece::Unknown(name) => {
                    self.reasons.insert(statement::unknown_variable(name));
                    has_grown = true;
                    ("*", false)
                }
            };
            for character in part.chars() {
                if is_value && matches!(character, '*' | '?') {
                    self.reasons.insert(WILDCARD_IN_NAME.to_owned());
                } else if character == '?' {
                    self.reasons.insert(ONE_BYTE.to_owned());
                    has_grown = true;
                }
                match character {
                    '*' | '?' if may_grow || !is_value => pattern.push('*'),
                    '*' | '?' | '$' => pattern.extend(['$', '{', character, '}']),
                    _ => pattern.push(character),
                }
            }
        }
        (may_grow || !has_grown).then_some(pattern)
    }

    fn add(&mut self, pattern: String, may_grow: bool) {
        let has_wildcard = pattern.contains('*');
        let bucket = match pattern.trim_end_matches('*').strip_suffix('/') {
            Some(bucket) => bucket,
            None if !has_wildcard || pattern.ends_with('*') => &pattern,
            None => "",
        };
        if !bucket.is_empty() && !bucket.contains('/') {
            // An earlier wildcard could also match the start of an object's key.
            if may_grow || !bucket.trim_end_matches('*').contains('*') {
                self.contents.insert(if bucket.ends_with('*') { bucket.to_owned() } else { format!("{bucket}/*") });
            }
            self.buckets.insert(bucket.to_owned());
        }
        if has_wildcard || pattern.trim_end_matches('/').contains('/') {
            // MinIO also compares the key without its last slash.
            self.objects.extend((!has_wildcard && !pattern.ends_with('/')).then(|| format!("{pattern}/")));
            self.objects.insert(pattern);
        }
    }

    /// Returns whether one list can have both kinds, because neither matches anything else of the other kind.
    pub(super) fn can_be_joined(&self) -> bool {
        self.buckets.iter().all(|pattern| !pattern.contains('*') || self.objects.contains(pattern))
            && self.objects.iter().all(|pattern| pattern.contains('/') || self.buckets.contains(pattern))
    }
}
