//! Rules that take rights away from client keys. S3 gateways derive them from the denies in bucket policies.

use serde::{Deserialize, Serialize};

use super::Pattern;

/// A longer key counts as a match, because it would take long to compare. S3 has none.
const COMPARED_BYTES_MAX: usize = 2048;

/// What a request does with an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verb {
    /// Reads its bytes or its attributes.
    Read,
    /// Finds its key in a listing or a watch.
    List,
    /// Writes it under a key that has no object.
    Add,
    /// Replaces it.
    Overwrite,
    /// Deletes it.
    Delete,
}

/// The listed items, or all others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Selection<T> {
    /// What one of these matches.
    Only(Vec<T>),
    /// What none of these matches.
    Except(Vec<T>),
}

impl<T> Selection<T> {
    /// Returns whether it selects the thing that `matches` compares with each item.
    pub fn selects(&self, matches: impl Fn(&T) -> bool) -> bool {
        match self {
            Self::Only(items) => items.iter().any(matches),
            Self::Except(items) => !items.iter().any(matches),
        }
    }
}

impl Selection<Pattern> {
    /// Returns `false` only if it selects no name that begins with `prefix`.
    pub fn may_select_under(&self, prefix: &str) -> bool {
        match self {
            Self::Only(patterns) => patterns.iter().any(|pattern| pattern.may_match_under(prefix)),
            Self::Except(patterns) => !patterns.iter().any(|pattern| pattern.matches_all_under(prefix)),
        }
    }
}

/// A rule that forbids some verbs on some objects. It does not bind admin keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DenyRule {
    /// The bucket whose policy it comes from.
    pub bucket: String,
    /// The ids of the client keys that it binds.
    pub key_ids: Selection<String>,
    /// What it forbids. A rule without verbs only records that the bucket has a deny.
    pub verbs: Vec<Verb>,
    /// It covers only objects whose keys begin with this.
    pub prefix: String,
    /// Of those, the objects that it covers, by their whole keys.
    pub objects: Selection<Pattern>,
}

impl DenyRule {
    /// Returns a rule for all objects under `prefix`.
    pub fn new(bucket: &str, key_ids: Selection<String>, verbs: Vec<Verb>, prefix: String) -> Self {
        Self { bucket: bucket.to_owned(), key_ids, verbs, prefix, objects: Selection::Except(Vec::new()) }
    }

    /// Returns whether it forbids a verb on the object of this key.
    pub fn forbids(&self, verb: Verb, key: &str) -> bool {
        self.verbs.contains(&verb)
            && key.starts_with(&self.prefix)
            && (key.len() > COMPARED_BYTES_MAX || self.objects.selects(|pattern| pattern.matches(key)))
    }

    /// Returns `false` only if it forbids the verb on no object under `prefix`.
    pub fn may_forbid_under(&self, verb: Verb, prefix: &str) -> bool {
        let common = if self.prefix.starts_with(prefix) { &self.prefix } else { prefix };
        self.verbs.contains(&verb)
            && common.starts_with(&self.prefix)
            && (common.len() > COMPARED_BYTES_MAX || self.objects.may_select_under(common))
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 20_000, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_forbidden_object_forbids_each_of_its_prefixes(
            patterns in vec("[ab*?]{0,4}", 0..3), is_inverted: bool, scope in "[ab]{0,2}", key in "[ab]{0,5}",
        ) {
            let patterns = patterns.iter().map(|text| Pattern::new(text)).collect();
            let mut rule = DenyRule::new("b", Selection::Except(Vec::new()), vec![Verb::Delete], scope);
            rule.objects = if is_inverted { Selection::Except(patterns) } else { Selection::Only(patterns) };
            prop_assert!(!rule.forbids(Verb::Read, &key));
            for length in 0..=key.len() {
                prop_assert!(!rule.forbids(Verb::Delete, &key) || rule.may_forbid_under(Verb::Delete, &key[..length]));
            }
        }
    }
}
