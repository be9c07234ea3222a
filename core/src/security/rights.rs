//! What a client key may do.

use serde::{Deserialize, Serialize};

/// The rights of a client key. The empty prefix stands for all objects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Rights {
    /// The prefixes that it may read.
    pub read: Vec<String>,
    /// The prefixes that it may read and write.
    pub write: Vec<String>,
    /// Whether it may read and write everything, restore backups, and inject faults.
    pub admin: bool,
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
            let rights = Rights { read, write, admin: false };
            let parts = rights.readable_under(&prefix);
            let is_visible = key.starts_with(&prefix) && rights.may_read(&key);
            prop_assert!(parts.is_sorted());
            prop_assert_eq!(parts.iter().filter(|part| key.starts_with(**part)).count(), usize::from(is_visible));
        }
    }
}
