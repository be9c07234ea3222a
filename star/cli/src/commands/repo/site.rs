//! The site record of a run: all that a new cluster needs beside objects and buckets.
//!
//! It is JSON, which the repository encrypts. A later release may add fields, and raises `format` if they must not be ignored.

mod collect;
mod files;
mod restore;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use star_backup::repository::{Run, RunId, RunState, format::RunRecord};
use star_core::security::{ClusterSecret, Keyring, Secret};

pub(crate) use self::{
    collect::collect,
    files::write_files,
    restore::{is_of_open_cluster, refuse_open_cluster, restore},
};
use crate::{commands::s3::SingleSite, error::CliError, output};

const FORMAT: u32 = 1;

const SECRET_FILE: &str = "cluster.secret";
/// The files that a key folder may have, in the order of writing. Running servers read the folder once the last one exists.
const FOLDER_FILES: [&str; 8] =
    ["server-name", "required", "ca-next.key", "ca.key", "ca.crt", "server.key", "server.crt", SECRET_FILE];

const STARS: &str = "cluster.stars";
/// With lower values, a cluster may refuse some of the saved objects.
const LIMITS: [&str; 2] = ["limits.key_bytes_max", "limits.value_bytes_max"];

#[derive(Serialize, Deserialize)]
struct Site {
    format: u32,
    /// The cluster's name in its configuration.
    name: String,
    servers: Vec<Server>,
    /// The values that the servers used, by their keys in the configuration.
    settings: BTreeMap<String, u64>,
    /// The configuration file of the command that made the run.
    config_file: Option<Secret>,
    /// Whether the cluster required keys.
    is_closed: bool,
    /// Whether `[cluster] open` admitted anyone.
    #[serde(default)]
    is_open: bool,
    keys: Option<Keys>,
    /// Whether the cluster had a key folder that the run could not read.
    #[serde(default)]
    lacks_keys: bool,
    single: Option<SingleSite>,
    /// What the run could not save, and why.
    unsaved: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct Server {
    name: String,
    addr: String,
    zone: String,
    is_witness: bool,
}

#[derive(Serialize, Deserialize)]
struct Keys {
    /// The files of the key folder, by name.
    folder: BTreeMap<String, Secret>,
    /// The client keys and the deny rules, as `star keys export` writes them.
    export: String,
}

/// Returns whether a run of all objects lacks the settings, or the keys of a cluster that had some.
pub(super) fn is_missing(record: &RunRecord) -> bool {
    // A record of a later release may have the keys.
    let lacks_keys = |saved| Site::decode(Some(saved)).is_ok_and(|site| site.lacks_keys);
    record.header.prefix.is_empty() && record.site.as_deref().is_none_or(lacks_keys)
}

/// Returns the latest run that has the settings and keys of the cluster of `other`.
pub(super) fn last_with_keys(runs: &[Run], other: &RunRecord) -> Option<RunId> {
    let has_keys = |record: &RunRecord| {
        record.header.cluster == other.header.cluster && record.site.is_some() && !is_missing(record)
    };
    runs.iter().rfind(|run| run.record.as_ref().is_some_and(has_keys)).map(|run| run.id)
}

/// Returns the latest client keys of each cluster among the runs after `chosen`, which has the record `saved`.
///
/// Fails if a run may have later revocations that cannot be read, unless `allows_revoked`.
pub(crate) fn later_keys(
    runs: &[Run],
    chosen: RunId,
    saved: &RunRecord,
    allows_revoked: bool,
) -> Result<Vec<Keyring>, CliError> {
    if Site::decode(saved.site.as_deref())?.keys.is_none() {
        return Ok(Vec::new());
    }
    let mut latest = BTreeMap::new();
    for run in runs.iter().rev().take_while(|run| run.id > chosen) {
        let cluster = &run.header.as_ref().unwrap_or(&saved.header).cluster;
        // A keyring has all earlier revocations of its cluster.
        if latest.contains_key(cluster) {
            continue;
        }
        match keyring_of(run) {
            Ok(Some(keyring)) => _ = latest.insert(cluster, keyring),
            Ok(None) if !run.record.as_ref().is_some_and(is_missing) => {}
            Err(error) if !allows_revoked => {
                return Err(error.context(format!("cannot read which keys the later run {} has revoked", run.id)).hint(
                    "nothing was changed. Put its files back from a copy, or use the release that made it. Otherwise add \
                     --allow-revoked, and then revoke those keys again",
                ));
            }
            _ => output::note(format!("warning: the later run {} does not show which keys were revoked", run.id)),
        }
    }
    Ok(latest.into_values().collect())
}

/// Returns the client keys of a run; `None` if it has saved none.
fn keyring_of(run: &Run) -> Result<Option<Keyring>, CliError> {
    if run.state == RunState::Unreadable {
        return Err(CliError::new("both its records are missing or damaged"));
    }
    let Some(saved) = run.record.as_ref().and_then(|record| record.site.as_deref()) else { return Ok(None) };
    Site::decode(Some(saved))?.keys.as_ref().map(Keys::keyring).transpose()
}

impl Site {
    /// Parses and validates a record. The parser's errors are dropped, because they may quote a secret.
    fn decode(saved: Option<&[u8]>) -> Result<Self, CliError> {
        #[derive(Deserialize)]
        struct Versioned {
            format: u32,
        }

        let saved = saved.ok_or_else(|| {
            CliError::new("this run has only objects, and neither settings nor keys").hint("choose another with --run")
        })?;
        let damaged = || CliError::new("the run's settings and keys are invalid").hint("choose another with --run");
        let Versioned { format } = serde_json::from_slice(saved).map_err(|_| damaged())?;
        if format != FORMAT {
            return Err(CliError::new(format!("the run's settings and keys have the unknown format {format}"))
                .hint("use the release that made the run, or a later one"));
        }
        let site: Self = serde_json::from_slice(saved).map_err(|_| damaged())?;
        let mut names = site.keys.iter().flat_map(|keys| keys.folder.keys());
        if !names.all(|name| FOLDER_FILES.contains(&name.as_str())) {
            return Err(damaged());
        }
        Ok(site)
    }
}

impl Keys {
    fn secret(&self) -> Result<ClusterSecret, CliError> {
        let secret = self.folder.get(SECRET_FILE).and_then(|text| ClusterSecret::from_text(text.expose()));
        secret.ok_or_else(|| CliError::new(format!("the saved key folder lacks a valid {SECRET_FILE}")))
    }

    fn keyring(&self) -> Result<Keyring, CliError> {
        Keyring::check_format(self.export.as_bytes())?;
        let keyring = Keyring::decrypt(self.export.as_bytes(), &self.secret()?);
        keyring.map_err(|_| CliError::new("the saved client keys are invalid"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn record(format: u32, file: &str) -> Vec<u8> {
        let record = json!({
            "format": format, "name": "prod", "settings": {"cluster.stars": 8}, "is_closed": true, "unsaved": [],
            "servers": [{"name": "a", "addr": "10.0.0.1:7000", "zone": "", "is_witness": false}],
            "keys": {"folder": {file: "hunter2"}, "export": ""}, "key_index": false, "of_a_later_release": 1,
        });
        record.to_string().into_bytes()
    }

    #[test]
    fn a_record_needs_a_known_format_and_only_the_files_of_a_key_folder() {
        let error = |bytes: &[u8]| Site::decode(Some(bytes)).err().map_or_default(|error| error.message());
        assert_eq!(error(&record(1, "ca.key")), "");
        assert!(error(&record(2, "ca.key")).contains("unknown format 2"));
        for name in ["../config.toml", "/ca.key", "", "keys/ca.key"] {
            assert!(error(&record(1, name)).contains("invalid"), "{name}");
        }
        assert!(!error(br#"{"format": "hunter2"}"#).contains("hunter2"));
    }
}
