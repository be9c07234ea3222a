//! The keys that `SeaweedFS` may leave out between two pages of versions.
//!
//! It collects a page in the order of its directories, where `a/b` and `a-b` precede the versions of `a`, and `a/b` precedes `a-b`. Then
//! it sorts the page by key, and continues behind the last one. So it never lists what sorts before that key, but was not collected yet.

/// Keys and prefixes that must be listed separately.
#[derive(Debug, Default)]
pub(crate) struct Gaps {
    pub(crate) keys: Vec<String>,
    pub(crate) prefixes: Vec<String>,
}

impl Gaps {
    /// Returns those of a page that follows the key `after`, and ends with the key `last`. Both have the listing's `prefix`.
    pub(crate) fn new(prefix: &str, after: &str, last: &str) -> Self {
        let mut gaps = Self { keys: vec![last.to_owned()], prefixes: Vec::new() };
        for (index, next) in last.char_indices().filter(|(index, next)| *index >= prefix.len().max(1) && *next <= '/') {
            let start = &last[..index];
            gaps.keys.push(start.to_owned());
            if next == '/' {
                // Its XML cannot have the other control characters.
                gaps.prefixes.extend("\t\n\r".chars().chain(' '..'/').map(|next| format!("{start}{next}")));
            }
        }
        gaps.keys.retain(|key| key.as_str() > after);
        gaps.prefixes.retain(|prefix| prefix.as_str() > after || after.starts_with(prefix.as_str()));
        gaps
    }

    pub(crate) fn contains(&self, key: &str) -> bool {
        self.keys.iter().any(|it| it == key) || self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_are_the_earlier_keys_in_later_directory_entries() {
        let gaps = Gaps::new("", "a", "x/y.z");
        assert!(["x", "x-1", "x 1/deep", "x.txt", "x/y", "x/y.z"].iter().all(|key| gaps.contains(key)));
        assert!(!["w", "x0", "x/a", "x/y-1"].iter().any(|key| gaps.contains(key)));
        for gaps in [Gaps::new("", "x/a", "x/y.z"), Gaps::new("x/", "", "x/y.z")] {
            assert!(gaps.prefixes.is_empty() && gaps.keys == ["x/y.z", "x/y"], "{gaps:?}");
        }
    }
}
