//! Chooses the configuration file of a program.

use std::{
    env,
    path::{Path, PathBuf},
};

use super::{FILE_NAME, expand_home};
use crate::security::KeyFolder;

/// The environment variable that names the configuration file.
pub const FILE_VARIABLE: &str = "STAR_CONFIG";

/// Returns the machine's configuration file, `/etc/star/config.toml`, if it exists. It applies where [`chosen_file`] finds none.
pub fn system_file() -> Option<PathBuf> {
    Some(system_path()).filter(|path| path.exists())
}

/// Returns the machine's key folder, `/etc/star/keys`, which need not exist.
pub fn system_key_folder() -> KeyFolder {
    KeyFolder::new(system_path().with_file_name(super::security::FOLDER_NAME))
}

fn system_path() -> PathBuf {
    // Tests must neither read nor write the real one.
    env::var_os("TEST_STAR_SYSTEM_CONFIG").map_or_else(|| "/etc/star/config.toml".into(), PathBuf::from)
}

/// Returns the file that the user has chosen: that of the `flag`, or of [`FILE_VARIABLE`], or `config.toml` in the working
/// directory. A named file is returned even if it is missing, so that a misspelled name cannot select another cluster.
///
/// ```
/// use star_core::config::{chosen_file, system_file};
/// let file = chosen_file(Some("star.toml".as_ref())).or_else(system_file);
/// assert_eq!(file, Some("star.toml".into()));
/// ```
pub fn chosen_file(flag: Option<&Path>) -> Option<PathBuf> {
    let variable = || env::var_os(FILE_VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from);
    let named = flag.map(Path::to_owned).or_else(variable).map(expand_home);
    named.or_else(|| Path::new(FILE_NAME).exists().then(|| FILE_NAME.into()))
}
