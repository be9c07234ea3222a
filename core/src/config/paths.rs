//! Finds the configuration file, and makes its paths mean the same from every working directory.

use std::{
    collections::BTreeMap,
    env, io,
    path::{Path, PathBuf},
};

use super::{Config, ConfigError, FILE_NAME, ServiceConfig, StoreConfig, SyncMode, check::Fault, layers::Layers};
use crate::{migrate::paths::DirectorySetting, security::KeyFolder};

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

/// The environment variable that names the configuration file.
pub const FILE_VARIABLE: &str = "STAR_CONFIG";

/// Returns the machine's configuration file, `/etc/star/config.toml`, if it exists. It applies where [`chosen_file`] finds none.
pub fn system_file() -> Option<PathBuf> {
    Some(system_path()).filter(|path| path.exists())
}

/// Returns the machine's key folder, `/etc/star/keys`, which need not exist.
pub fn system_key_folder() -> KeyFolder {
    KeyFolder::new(system_path().with_file_name(FOLDER_NAME))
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
