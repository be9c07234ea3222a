//! Expands `~` in paths.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use super::{Config, check::Fault, layers::Layers};
use crate::migrate::paths::DirectorySetting;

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
    let mut warnings = Vec::new();
    for (key, path) in [
        ("store.directory", &mut config.store.directory),
        ("journal.directory", &mut config.journal.directory),
        ("control.directory", &mut config.control.directory),
        ("service.directory", &mut config.service.directory),
    ] {
        if !path.as_os_str().as_encoded_bytes().starts_with(b"~") {
            continue;
        }
        let expanded = expanded(path, home.as_deref());
        let setting = DirectorySetting { key, cluster: &config.cluster.name };
        let file = file.filter(|_| !layers.is_given_outside(key));
        let literal = setting.find_unexpanded(path, file, expanded.as_deref(), &mut warnings);
        *path = literal.map_err(|reason| (key, reason))?.or(expanded).ok_or_else(|| {
            let reason = "only ~ and ~/… are understood, and they need HOME; use an absolute path";
            (key, format!("cannot expand {}: {reason}", path.display()))
        })?;
    }
    Ok(warnings)
}
