//! The patterns of `--exclude`, which follow the rules of rsync and `.gitignore`.

use glob::{MatchOptions, Pattern};

use crate::error::CliError;

const OPTIONS: MatchOptions =
    MatchOptions { case_sensitive: true, require_literal_separator: true, require_literal_leading_dot: false };

#[derive(Clone, Debug)]
pub(super) struct Exclude(Vec<Rule>);

#[derive(Clone, Debug)]
struct Rule {
    pattern: Pattern,
    /// Whether the pattern is compared with the path from the root, and not with a single name.
    is_anchored: bool,
    only_folders: bool,
}

impl Exclude {
    pub(super) fn new(patterns: &[String]) -> Result<Self, CliError> {
        let rule = |text: &String| -> Result<Rule, CliError> {
            let trimmed = text.trim_end_matches('/');
            let relative = trimmed.strip_prefix("./").unwrap_or(trimmed).trim_start_matches('/');
            let pattern = Pattern::new(relative).map_err(|error| {
                CliError::usage(format!("{text:?} is not a valid pattern: {}", error.msg))
                    .hint("use *, ?, [abc], and ** for any number of folders")
            })?;
            Ok(Rule { pattern, is_anchored: trimmed.contains('/'), only_folders: text.ends_with('/') })
        };
        Ok(Self(patterns.iter().map(rule).collect::<Result<_, _>>()?))
    }

    /// Returns whether a relative path, or a folder above it, is excluded.
    pub(super) fn matches(&self, path: &str, is_folder: bool) -> bool {
        let folders = path.match_indices('/').map(|(end, _)| (&path[..end], true));
        folders.chain([(path, is_folder)]).any(|(path, is_folder)| {
            let name = path.rsplit('/').next().unwrap_or(path);
            self.0.iter().any(|rule| {
                (is_folder || !rule.only_folders)
                    && rule.pattern.matches_with(if rule.is_anchored { path } else { name }, OPTIONS)
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_matches_at_any_depth_and_a_path_from_the_root() {
        for (pattern, excluded, included) in [
            ("*.o", &["a.o", "x/.o", "a.o/b"][..], &["a.out"][..]),
            (".git", &[".git", "x/.git/config"], &[".gitignore"]),
            ("build/", &["build/a", "x/build/a"], &["build"]),
            ("/a", &["a", "a/b"], &["x/a"]),
            ("./a/*.c", &["a/b.c"], &["a/x/b.c", "x/a/b.c"]),
            ("a/**/*.c", &["a/b.c", "a/x/y/b.c"], &["b.c"]),
        ] {
            let exclude = Exclude::new(&[pattern.to_owned()]).expect(pattern);
            assert!(excluded.iter().all(|path| exclude.matches(path, false)), "{pattern}");
            assert!(!included.iter().any(|path| exclude.matches(path, false)), "{pattern}");
        }
        assert!(Exclude::new(&["[".to_owned()]).is_err());
    }
}
