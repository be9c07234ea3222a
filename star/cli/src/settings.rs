//! The configuration, from its file, the environment and the command line.

use std::{fs::File, path::PathBuf};

use star_core::config::{Config, ConfigError, ENV_PREFIX, Located, chosen_file, is_in_memory, system_file};

use crate::{args::GlobalArgs, error::CliError};

/// The file that the configuration comes from, if any.
pub fn file(args: &GlobalArgs) -> Option<PathBuf> {
    // The machine's file may be readable only by the server's user, and a client with --connect does not need it.
    let is_of_use = |file: &PathBuf| args.connect.is_empty() || File::open(file).is_ok();
    chosen_file(args.config.as_deref()).or_else(|| system_file().filter(is_of_use))
}

/// Returns whether the servers are the defaults because there is no configuration file.
pub(crate) fn uses_default_servers(args: &GlobalArgs, config: &Config) -> bool {
    file(args).is_none() && config.cluster.servers == Config::default().cluster.servers
}

/// The configuration: flags over environment over file over defaults.
pub fn load(args: &GlobalArgs) -> Result<Config, ConfigError> {
    load_with(args, &[])
}

/// The configuration with some keys set by the command itself, over everything else.
pub fn load_with(args: &GlobalArgs, own: &[(String, String)]) -> Result<Config, ConfigError> {
    locate(args, own).map(|located| located.config)
}

/// The configuration, with what people should know of where its files are.
pub fn locate(args: &GlobalArgs, own: &[(String, String)]) -> Result<Located, ConfigError> {
    let overrides: Vec<_> = overrides(args).chain(own.iter().cloned()).collect();
    let located = Config::locate(file(args).as_deref(), variables(), &overrides)?;
    crate::memory::apply_budget(&located.config);
    Ok(located)
}

/// The configuration with its relative paths as they are written, and warnings about it.
pub fn as_written(args: &GlobalArgs) -> Result<(Config, Vec<String>), ConfigError> {
    Config::load_with_warnings(file(args).as_deref(), variables(), &overrides(args).collect::<Vec<_>>())
}

/// Returns the settings that flags give.
fn overrides(args: &GlobalArgs) -> impl Iterator<Item = (String, String)> {
    let quoted = |path: &PathBuf| serde_json::Value::from(path.to_string_lossy()).to_string();
    args.overrides
        .iter()
        .cloned()
        .chain(args.key_file.iter().map(move |path| ("client.key_file".to_owned(), quoted(path))))
}

/// Returns this user's directory for data that no configuration places: `$XDG_STATE_HOME/star` or `~/.local/state/star`.
pub(crate) fn state_directory() -> Result<PathBuf, CliError> {
    let named = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let state = named.or_else(|| Some(std::env::home_dir().filter(|home| home.is_absolute())?.join(".local/state")));
    state.map(|state| state.join("star")).ok_or_else(|| {
        CliError::usage("there is no default data directory, because this user has no home directory")
            .hint("name one with --data DIR")
    })
}

/// Refuses a default data directory on a memory file system.
pub(crate) fn on_disk(directory: PathBuf) -> Result<PathBuf, CliError> {
    if !is_in_memory(&directory) {
        return Ok(directory);
    }
    Err(CliError::new(format!("{} would be on a memory file system, so a reboot would lose it", directory.display()))
        .hint("name a directory with --data DIR, or add --temporary"))
}

/// Returns the environment.
pub(crate) fn variables() -> impl Iterator<Item = (String, String)> {
    // What is not UTF-8 is no business of ours, or a wrong value that the check will name.
    std::env::vars_os().filter_map(|(name, value)| {
        let name = name.into_string().ok()?;
        let value = value.into_string();
        match value {
            Err(odd) if name.starts_with(ENV_PREFIX) => Some((name, odd.to_string_lossy().into())),
            value => Some((name, value.ok()?)),
        }
    })
}

/// The directories in which servers of the configuration's cluster have their stores, also those of `star up`.
pub fn store_directories(config: &Config) -> Vec<PathBuf> {
    let of_runs = [&config.store.directory, &std::env::temp_dir()].map(|parent| crate::processes::of_runs(parent));
    let all = std::iter::once(config.store.directory.clone()).chain(of_runs.into_iter().flatten());
    all.map(|directory| directory.join(&config.cluster.name)).collect()
}
