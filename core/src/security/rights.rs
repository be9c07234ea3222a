//! What a client key may do.

use serde::{Deserialize, Serialize};

use super::Verb;

/// The rights of a client key. The empty prefix stands for all objects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rights {
    /// The prefixes that it may read.
    pub read: Vec<String>,
    /// The prefixes that it may read and write.
    pub write: Vec<String>,
    /// Whether it may read and write everything, restore backups, and inject faults.
    pub admin: bool,
    /// The prefixes under which it may create objects, but not replace them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub add: Vec<String>,
    /// The prefixes under which it may create and replace objects.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub put: Vec<String>,
    /// The prefixes under which it may delete objects.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub delete: Vec<String>,
}

impl Rights {
    /// Returns whether this key may be read. For a prefix: whether all keys under it may.
    #[inline]
    pub fn may_read(&self, key: &str) -> bool {
        self.may_write(key) || self.read.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Returns whether this key may be written. For a prefix: whether all keys under it may.
    #[inline]
    pub fn may_write(&self, key: &str) -> bool {
        self.admin || self.write.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Returns whether a verb is allowed on this key. For a prefix: whether it is on all keys under it.
    #[inline]
    pub fn allows(&self, verb: Verb, key: &str) -> bool {
        let covers = |prefixes: &[String]| prefixes.iter().any(|prefix| key.starts_with(prefix));
        self.may_write(key)
            || match verb {
                Verb::Read | Verb::List => covers(&self.read),
                Verb::Add => covers(&self.add) || covers(&self.put),
                Verb::Overwrite => covers(&self.put),
                Verb::Delete => covers(&self.delete),
            }
    }

    /// Returns whether anything is allowed on some key under `prefix`.
    pub fn has_any_under(&self, prefix: &str) -> bool {
        self.admin || self.prefixes().any(|own| own.starts_with(prefix) || prefix.starts_with(own))
    }

    /// Returns the prefixes of all its rights.
    pub fn prefixes(&self) -> impl Iterator<Item = &String> {
        [&self.read, &self.write, &self.add, &self.put, &self.delete].into_iter().flatten()
    }

    /// Returns the readable parts of `prefix`: prefixes in ascending order, of which none contains another.
    pub fn readable_under<'a>(&'a self, prefix: &'a str) -> Vec<&'a str> {
        if self.may_read(prefix) {
            return vec![prefix];
        }
        let all = self.read.iter().chain(&self.write).map(String::as_str);
        let mut parts: Vec<_> = all.filter(|part| part.starts_with(prefix)).collect();
        parts.sort_unstable();
        parts.dedup_by(|part, before| part.starts_with(*before));
        parts
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_key_is_under_one_readable_part_exactly_if_it_may_be_read(
            read in vec("[ab]{1,3}", 0..4), write in vec("[ab]{1,3}", 0..3), prefix in "[ab]{0,2}", key in "[ab]{1,4}",
        ) {
            let rights = Rights { read, write, ..Rights::default() };
            let parts = rights.readable_under(&prefix);
            let is_visible = key.starts_with(&prefix) && rights.may_read(&key);
            prop_assert!(parts.is_sorted());
            prop_assert_eq!(parts.iter().filter(|part| key.starts_with(**part)).count(), usize::from(is_visible));
        }
    }
}
