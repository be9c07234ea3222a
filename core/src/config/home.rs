//! Expands `~` in paths. Earlier releases took it literally, so data in a directory named `~` remains in use.

use std::{
    collections::BTreeMap,
    path::{self, Path, PathBuf},
};

use super::{Config, check::Fault, layers::Layers};

/// What shows that a service directory is in use.
const SERVICE_ENTRIES: [&str; 5] = ["journal", "control", "redis", "redis.json", "objstore.json"];

/// Replaces a leading `~` by the home directory, in a path from a flag or a variable. A path that exists as written is unchanged.
///
/// ```
/// let path = star_core::config::expand_home("~/objects.bak".into());
/// assert_eq!(Some(path), std::env::home_dir().map(|home| home.join("objects.bak")));
/// ```
pub fn expand_home(path: PathBuf) -> PathBuf {
    let expanded = expanded(&path, std::env::home_dir().as_deref());
    expanded.filter(|_| !path.exists()).unwrap_or(path)
}

fn expanded(path: &Path, home: Option<&Path>) -> Option<PathBuf> {
    Some(home.filter(|home| home.is_absolute())?.join(path.strip_prefix("~").ok()?))
}

/// Expands the path settings of a configuration that was read from `file`, and returns warnings for the log.
pub(super) fn expand_settings(
    config: &mut Config,
    file: Option<&Path>,
    env: &BTreeMap<String, String>,
    layers: &Layers,
) -> Result<Vec<String>, Fault> {
    let home = env.get("HOME").filter(|home| !home.is_empty()).map(PathBuf::from).or_else(std::env::home_dir);
    if let Some(program) = expanded(Path::new(&config.triton.program), home.as_deref()) {
        config.triton.program = program.to_string_lossy().into_owned();
    }
    let cluster = [config.cluster.name.as_str()];
    let mut warnings = Vec::new();
    for (key, path, entries) in [
        ("store.directory", &mut config.store.directory, &cluster[..]),
        ("journal.directory", &mut config.journal.directory, &cluster[..]),
        ("control.directory", &mut config.control.directory, &cluster[..]),
        ("service.directory", &mut config.service.directory, &SERVICE_ENTRIES[..]),
    ] {
        if !path.as_os_str().as_encoded_bytes().starts_with(b"~") {
            continue;
        }
        let has_data = |directory: &PathBuf| entries.iter().any(|entry| directory.join(entry).exists());
        // Release 0.1.1 resolves the file's paths from its directory. Release 0.1.0 resolves all from the working directory.
        let beside_file = file.filter(|_| !layers.is_given_outside(key)).map(|file| file.with_file_name(&*path));
        let literal = beside_file.into_iter().chain([path.clone()]).find(has_data);
        let literal = literal.map(|literal| path::absolute(&literal).unwrap_or(literal));
        *path = match (literal, expanded(path, home.as_deref())) {
            (None, Some(expanded)) => expanded,
            (None, None) => {
                let reason = "only ~ and ~/… are understood, and they need HOME; use an absolute path";
                return Err((key, format!("cannot expand {}: {reason}", path.display())));
            }
            (Some(literal), Some(expanded)) if has_data(&expanded) && !super::paths::is_same(&literal, &expanded) => {
                let literal = literal.display();
                let expanded = expanded.display();
                let reason = format!(
                    "both {expanded} and {literal} have data, because earlier releases did not expand ~; set the \
                     absolute path of the one to use"
                );
                return Err((key, reason));
            }
            (Some(literal), expanded) => {
                let or_move = expanded.map(|to| format!(", or stop all servers and move it to {}", to.display()));
                warnings.push(format!(
                    "using {}, because an earlier release did not expand ~ and kept its data there. Set {key} to that \
                     absolute path{}",
                    literal.display(),
                    or_move.unwrap_or_default()
                ));
                literal
            }
        };
    }
    Ok(warnings)
}
