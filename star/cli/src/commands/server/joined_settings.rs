//! The settings that a new server takes from its cluster, as a file or as overrides.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use star_core::{
    bounded,
    cluster::ServerInfo,
    config::{Config, FILE_NAME},
    text::decode,
};
use star_raft::Description;
use toml_edit::{Array, DocumentMut, InlineTable, Item, Table, Value};

use crate::{atomic_file::AtomicFile, error::CliError, output};

/// The setting, apart from the cluster's name, with another value of which a server cannot join.
const STARS: &str = "cluster.stars";

/// The settings that this machine's configuration file has.
#[derive(Default)]
pub(super) struct OwnSettings(DocumentMut);

impl OwnSettings {
    pub(super) fn read(file: Option<&Path>) -> Result<Self, CliError> {
        let Some(file) = file else { return Ok(Self::default()) };
        let failed = |error: &dyn std::fmt::Display| CliError::new(format!("cannot read {}: {error}", file.display()));
        let text = bounded::read_text(file).map_err(|error| failed(&error))?;
        text.parse().map(Self).map_err(|error| failed(&error))
    }

    pub(super) fn get(&self, key: &str) -> Option<&Item> {
        let (section, key) = key.split_once('.')?;
        self.0.get(section)?.get(key)
    }
}

/// Each setting with its key, such as `cluster.name`.
pub(super) struct JoinedSettings(Vec<(String, Value)>);

impl JoinedSettings {
    /// Combines the servers and zones of `config` with those settings of the cluster that `own` lacks. Reports where the two differ.
    pub(super) fn new(config: &Config, cluster: &Description, own: &OwnSettings) -> Result<Self, CliError> {
        let entry = |server: &ServerInfo| {
            let zone = config.cluster.zones.get(&server.name).map(|zone| ("zone", zone));
            let mut entry: InlineTable =
                [("name", &server.name), ("addr", &server.addr)].into_iter().chain(zone).collect();
            entry.extend(config.cluster.witnesses.contains(&server.name).then_some(("witness", true)));
            entry
        };
        let mut settings = vec![
            ("cluster.name".to_owned(), Value::from(&cluster.cluster)),
            ("cluster.servers".to_owned(), config.cluster.servers.iter().map(entry).collect::<Array>().into()),
        ];
        let configured = serde_json::to_value(config)?;
        for (key, number) in &cluster.settings {
            let own_value = own.get(key).and_then(|_| configured.pointer(&format!("/{}", key.replace('.', "/"))));
            match own_value {
                Some(value) if value == number => continue,
                Some(value) if key == STARS => {
                    output::note(format!("{key} changes from {value} to {number}, which the cluster was created with"));
                }
                Some(value) => {
                    output::note(format!("the configuration keeps {key} = {value}; the cluster has {number}"));
                    continue;
                }
                None => {}
            }
            settings.push((key.clone(), Value::from(i64::try_from(*number).unwrap_or(i64::MAX))));
        }
        if !config.server.zone.is_empty() {
            settings.push(("server.zone".to_owned(), Value::from(&config.server.zone)));
        }
        Ok(Self(settings))
    }

    /// Returns the settings in the form of `--set`.
    pub(super) fn overrides(self) -> impl Iterator<Item = (String, String)> {
        self.0.into_iter().map(|(key, value)| (key, value.to_string()))
    }

    /// Writes the settings into `file`, which keeps its other lines, or else into a new file in the working directory. Returns its path.
    ///
    /// Later starts must not depend on the server that has provided them.
    pub(super) fn save(mut self, file: Option<&Path>, config: &Config) -> Result<PathBuf, CliError> {
        let path = file.unwrap_or(Path::new(FILE_NAME));
        let failed = |error: &dyn std::fmt::Display| {
            let hint = match file {
                Some(_) => "run the command as the file's owner, as with sudo",
                None => "run the command in a writable directory, which will also hold the server's data",
            };
            CliError::new(format!("cannot save the cluster's settings as {}: {error}", path.display())).hint(hint)
        };
        let before = file.map(fs::read).transpose().map_err(|error| failed(&error))?;
        let text = decode(before.as_deref().unwrap_or_default()).map_err(|error| failed(&error))?;
        let mut document: DocumentMut = text.parse().map_err(|error| failed(&error))?;
        // Without a file, the folder may be elsewhere than beside the new one.
        if file.is_none() && config.key_folder().exists() {
            let folder = Value::from(config.key_folder().path().to_string_lossy().as_ref());
            self.0.push(("cluster.keys_directory".to_owned(), folder));
        }
        for (key, value) in self.0 {
            if let Some((section, key)) = key.split_once('.') {
                document.entry(section).or_insert(Item::Table(Table::new()))[key] = Item::Value(value);
            }
        }
        replace(path, document.to_string().as_bytes()).map_err(|error| failed(&error))?;
        // The cluster's settings may be invalid together with those of this file.
        if let Err(error) = Config::load(Some(path), std::iter::empty(), &[]) {
            before.map_or_else(|| fs::remove_file(path), |before| replace(path, &before))?;
            return Err(error.into());
        }
        Ok(path.to_owned())
    }
}

/// Writes a file atomically. An existing one keeps its permissions and, if this user may set that, its owner.
fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    AtomicFile::create_with_mode(path, 0o644)?.finish_with(bytes)
}
