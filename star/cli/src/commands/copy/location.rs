//! Tells keys from paths in the arguments of a copy.

use std::path::{Path, PathBuf};

use crate::error::CliError;

/// The start of an argument that names a key.
pub(super) const SCHEME: &str = "star://";

/// The sources and the target of a copy. There is at least one source.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Upload { paths: Vec<PathBuf>, key: String },
    Download { keys: Vec<String>, path: PathBuf },
}

impl Direction {
    pub(super) fn parse(sources: &[PathBuf], target: &Path) -> Result<Self, CliError> {
        let keys: Vec<Option<String>> = sources.iter().map(|source| key_of(source)).collect::<Result<_, _>>()?;
        let keys: Vec<String> = keys.into_iter().flatten().collect();
        match key_of(target)? {
            Some(key) if keys.is_empty() => Ok(Self::Upload { paths: sources.to_vec(), key }),
            None if keys.len() == sources.len() => Ok(Self::Download { keys, path: target.to_owned() }),
            Some(_) => Err(CliError::usage("both the source and the target are keys; one must be a local path").hint(
                "to copy an object within the cluster, run: star cp star://KEY FILE && star cp FILE star://OTHER",
            )),
            None if keys.is_empty() => Err(CliError::usage("neither the source nor the target is a key")
                .hint(format!("write keys as {SCHEME}KEY, for example: star cp cat.jpg {SCHEME}photos/"))),
            None => Err(CliError::usage("some sources are keys, and some are local paths")
                .hint("copy in one direction at a time")),
        }
    }

    /// Returns whether all sources are regular files.
    pub(super) fn has_only_files(&self) -> bool {
        matches!(self, Self::Upload { paths, .. } if paths.iter().all(|path| path.is_file()))
    }
}

/// Returns the key that an argument names, or `None` for a local path.
fn key_of(argument: &Path) -> Result<Option<String>, CliError> {
    let text = argument.to_string_lossy();
    if let Some(key) = text.strip_prefix(SCHEME).or_else(|| text.strip_prefix("star:")) {
        return match argument.to_str() {
            Some(_) => Ok(Some(key.to_owned())),
            None => Err(CliError::usage(format!("the key {key:?} is not valid UTF-8")).hint("choose another key")),
        };
    }
    if text == "-" {
        return Err(
            CliError::usage("cp and sync do not use stdin or stdout").hint("use `star set KEY -` or `star get KEY`")
        );
    }
    match text.split_once("://") {
        Some((scheme, _)) if scheme.chars().all(|one| one.is_ascii_alphanumeric()) => {
            Err(CliError::usage(format!("{text:?} is neither a local path nor a key"))
                .hint(format!("write keys as {SCHEME}KEY")))
        }
        _ => Ok(None),
    }
}

/// Returns the prefix of the keys in a folder: `photos` and `photos/` give `photos/`, and the root gives the empty prefix.
pub(super) fn folder_prefix(key: &str) -> String {
    if key.is_empty() || key.ends_with('/') { key.to_owned() } else { format!("{key}/") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(source: &str, target: &str) -> Option<Direction> {
        Direction::parse(&[source.into()], Path::new(target)).ok()
    }

    #[test]
    fn exactly_one_side_is_a_key() {
        for (argument, key) in [("star://a/b", "a/b"), ("star:a", "a"), ("star://", ""), ("star:///a//", "/a//")] {
            let upload = Direction::Upload { paths: vec!["./star:x".into()], key: key.to_owned() };
            assert_eq!(parse("./star:x", argument), Some(upload));
            assert_eq!(
                parse(argument, "x"),
                Some(Direction::Download { keys: vec![key.to_owned()], path: "x".into() })
            );
        }
        for (source, target) in [("a", "b"), ("star:a", "star:b"), ("star:a", "s3://b"), ("-", "star:a")] {
            assert_eq!(parse(source, target), None, "{source} {target}");
        }
        assert!(Direction::parse(&["a".into(), "star:b".into()], Path::new("c")).is_err());
    }
}
