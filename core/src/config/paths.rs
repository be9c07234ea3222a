//! Paths that mean the same from every working directory.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use super::{Config, ConfigError, ServiceConfig, StoreConfig, SyncMode};
use crate::migrate::paths::DirectorySetting;

/// The folder of `[service]` in the one of the user's state.
const STATE_NAME: &str = "star";

/// A configuration whose paths are all absolute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Located {
    /// The configuration.
    pub config: Config,
    /// What people should know of where files are: sentences for the log.
    pub notes: Vec<String>,
}

/// What the place of a relative path depends on.
pub(super) struct Surroundings<'a> {
    pub(super) file: Option<&'a Path>,
    pub(super) working_directory: &'a Path,
    /// Values of environment variables.
    pub(super) env: &'a BTreeMap<String, String>,
    /// Whether a variable or a flag set this `section.key`.
    pub(super) is_given_outside: &'a dyn Fn(&str) -> bool,
}

/// The directory of the configuration file. A pipe (`--config <(…)`) has none that is of use.
pub(super) fn directory_of(file: &Path, working_directory: &Path) -> Option<PathBuf> {
    let file = working_directory.join(file);
    let is_stream = ["/dev", "/proc"].iter().any(|system| file.starts_with(system));
    let directory = if is_stream { working_directory } else { file.parent()? };
    Some(directory.to_owned())
}

impl Surroundings<'_> {
    fn of_file(&self) -> Option<PathBuf> {
        directory_of(self.file?, self.working_directory)
    }

    /// `$XDG_STATE_HOME/star`, else `~/.local/state/star`.
    fn of_user(&self) -> Option<PathBuf> {
        let absolute = |name: &str| self.env.get(name).map(PathBuf::from).filter(|path| path.is_absolute());
        let state = absolute("XDG_STATE_HOME").or_else(|| Some(absolute("HOME")?.join(".local/state")))?;
        Some(state.join(STATE_NAME))
    }

    /// Makes the paths of a configuration absolute.
    pub(super) fn locate(&self, mut config: Config) -> Located {
        if config.journal.sync == SyncMode::Auto {
            config.journal.sync = SyncMode::Always;
        }
        let mut notes: Vec<String> = of_this_user(&mut config.store.directory).into_iter().collect();
        let of_user = self.of_user().filter(|_| self.file.is_none() && config.service == ServiceConfig::default());
        let base = self.of_file().unwrap_or_else(|| self.working_directory.to_owned());
        let is_default = config.service.directory == ServiceConfig::default().directory;
        // `service_manager` passes the default directory to its servers by its absolute path.
        let default = self.of_user().filter(|_| self.file.is_none());
        let default = default.unwrap_or_else(|| base.join(ServiceConfig::default().directory));
        config.journal.has_default_directory =
            config.journal.directory.as_os_str().is_empty() && (is_default || config.service.directory == default);
        let paths = [
            ("store.directory", &mut config.store.directory, None),
            ("journal.directory", &mut config.journal.directory, None),
            ("control.directory", &mut config.control.directory, None),
            ("service.directory", &mut config.service.directory, of_user),
        ];
        for (key, path, default) in paths {
            // An empty path is no path: it stands for another setting.
            if path.is_absolute() || path.as_os_str().is_empty() {
                continue;
            }
            let here = self.working_directory.join(&*path);
            if (self.is_given_outside)(key) {
                *path = here;
                continue;
            }
            let place = default.unwrap_or_else(|| base.join(&*path));
            *path = DirectorySetting { key, cluster: &config.cluster.name }.choose(place, here, &mut notes);
        }
        Located { config, notes }
    }
}

/// Gives each user of a machine a directory for stores where the default one belongs to another user. Once it is there it is used,
/// whatever became of the other.
fn of_this_user(directory: &mut PathBuf) -> Option<String> {
    let (shared, user) = (StoreConfig::default().directory, rustix::process::geteuid());
    if *directory != shared || user.is_root() {
        return None;
    }
    let own = shared.with_file_name(format!("star-{}", user.as_raw()));
    let is_foreign = || shared.exists() && rustix::fs::access(&shared, rustix::fs::Access::WRITE_OK).is_err();
    if !own.exists() && !is_foreign() {
        return None;
    }
    let note =
        format!("using {} for this user's stores, because {} belongs to another user", own.display(), shared.display());
    *directory = own;
    Some(note)
}

/// The working directory; the error names it.
pub(super) fn working_directory() -> Result<PathBuf, ConfigError> {
    let unreadable = |error: io::Error| ConfigError::Unreadable { path: ".".into(), reason: error.to_string() };
    std::env::current_dir().map_err(unreadable)
}
