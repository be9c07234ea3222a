//! Where a configuration's keys and passwords are.

use std::path::{Path, PathBuf};

use super::{Config, expand_home, layers::Layers, paths::directory_of};
use crate::security::KeyFolder;

pub(super) const FOLDER_NAME: &str = "keys";

/// Makes the paths of keys and passwords absolute. Those in the configuration's `file` are relative to its directory.
///
/// The default key folder is filled in if it exists, or if it `may_appear` beside the file later.
pub(super) fn resolve_paths(config: &mut Config, file: Option<&Path>, layers: &Layers, may_appear: bool) {
    let here = std::env::current_dir().unwrap_or_default();
    let beside_file = file.and_then(|file| directory_of(file, &here));
    let paths: [(&str, &mut PathBuf); 4] = [
        ("cluster.keys_directory", &mut config.cluster.keys_directory),
        ("client.key_file", &mut config.client.key_file),
        ("control.redis_password_file", &mut config.control.redis_password_file),
        ("control.redis_ca_file", &mut config.control.redis_ca_file),
    ];
    for (key, path) in paths.into_iter().filter(|(_, path)| !path.as_os_str().is_empty()) {
        let base = beside_file.as_ref().filter(|_| !layers.is_given_outside(key)).unwrap_or(&here);
        *path = base.join(expand_home(path.clone()));
    }
    let default = KeyFolder::new(beside_file.as_ref().unwrap_or(&here).join(FOLDER_NAME));
    if config.cluster.keys_directory.as_os_str().is_empty() && (may_appear && file.is_some() || default.exists()) {
        default.path().clone_into(&mut config.cluster.keys_directory);
        config.cluster.has_default_keys_directory = true;
    }
}
