//! `[cluster]` as it is written. An entry of `servers` may have `zone` and `witness`, which [`ClusterConfig`] keeps beside the list:
//! programs construct [`ServerInfo`], so it cannot gain a field.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{ClusterConfig, StarsSetting, sections::DEFAULT_STARS};
use crate::cluster::ServerInfo;

#[derive(Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ClusterSection {
    name: String,
    servers: Vec<ServerEntry>,
    listen: String,
    stars: Option<u16>,
    replicas: u16,
    keys_directory: PathBuf,
    open: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a server such as { name = \"a\", addr = \"10.0.0.1:7000\" }")]
struct ServerEntry {
    name: String,
    addr: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    zone: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    witness: bool,
}

impl Default for ClusterSection {
    fn default() -> Self {
        let defaults = Self::from(ClusterConfig::default());
        Self { stars: None, ..defaults }
    }
}

impl From<ClusterConfig> for ClusterSection {
    fn from(config: ClusterConfig) -> Self {
        let ClusterConfig {
            name,
            servers,
            zones,
            witnesses,
            listen,
            stars,
            replicas,
            keys_directory,
            has_default_keys_directory,
            open,
            stars_setting: _,
        } = config;
        // Written out, a default that does not exist would be an error.
        let is_unset = has_default_keys_directory && !keys_directory.exists();
        let entry = |ServerInfo { name, addr }| {
            let zone = zones.get(&name).cloned().unwrap_or_default();
            let witness = witnesses.contains(&name);
            ServerEntry { name, addr, zone, witness }
        };
        Self {
            name,
            servers: servers.into_iter().map(entry).collect(),
            listen,
            stars: Some(stars),
            replicas,
            keys_directory: if is_unset { PathBuf::new() } else { keys_directory },
            open,
        }
    }
}

impl From<ClusterSection> for ClusterConfig {
    fn from(section: ClusterSection) -> Self {
        let ClusterSection { name, servers, listen, stars, replicas, keys_directory, open } = section;
        let with_zone = servers.iter().filter(|entry| !entry.zone.is_empty());
        let zones = with_zone.map(|entry| (entry.name.clone(), entry.zone.clone())).collect();
        let witnesses = servers.iter().filter(|entry| entry.witness).map(|entry| entry.name.clone()).collect();
        let servers = servers.into_iter().map(|entry| ServerInfo::new(entry.name, entry.addr)).collect();
        let stars_setting = StarsSetting { is_unset: stars.is_none() };
        let stars = stars.unwrap_or(DEFAULT_STARS);
        Self {
            name,
            servers,
            zones,
            witnesses,
            listen,
            stars,
            replicas,
            keys_directory,
            has_default_keys_directory: false,
            open,
            stars_setting,
        }
    }
}

/// Returns the settings of a configuration that lacks the section.
pub(super) fn absent() -> ClusterConfig {
    ClusterSection::default().into()
}
