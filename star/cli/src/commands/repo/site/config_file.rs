//! Derives the configuration of a new cluster from a site record.

use serde_json::Value as Json;
use star_control::settings::Setting;
use star_core::config::Config;
use toml_edit::{Array, DocumentMut, InlineTable, Item, Table, Value};

use super::{STARS, Server, Site};
use crate::error::CliError;

/// Settings that are wrong on a new machine. With a path at which it finds no key folder, a server would start open.
const REMOVED: [(&str, &str); 3] = [("cluster", "keys_directory"), ("client", "key_file"), ("server", "zone")];

/// Settings that a file saved by an earlier release may have, and that this one refuses.
const RETIRED: [(&str, &str); 7] = [
    ("replication", "route"),
    ("replication", "dirty_reads"),
    ("replication", "chain_from_bytes"),
    ("replication", "piece_bytes"),
    ("replication", "repair_after_ms"),
    ("store", "keep"),
    ("store", "key_index"),
];

/// Returns the saved file, if there is one, with the servers and the settings that the cluster had.
pub(super) fn text(site: &Site) -> Result<String, CliError> {
    let saved = site.config_file.as_ref().map_or("", |text| text.expose());
    let saved = star_core::text::decode(saved.as_bytes())?;
    // The parser's error may quote a password.
    let mut document: DocumentMut =
        saved.parse().map_err(|_| CliError::new("the saved configuration file is not valid TOML"))?;
    for (section, key) in REMOVED.into_iter().chain(RETIRED) {
        if let Some(table) = document.as_table_mut().get_mut(section).and_then(Item::as_table_like_mut) {
            table.remove(key);
        }
    }
    set(&mut document, "cluster.name", site.name.as_str().into());
    set(&mut document, "cluster.servers", servers(&site.servers).into());
    for (key, number) in &site.settings {
        let is_in_file = key.split_once('.').and_then(|(section, key)| document.get(section)?.get(key)).is_some();
        // The cluster has one value of these, whatever a file says. The others are those of one server.
        let overrules_file = Setting::ALL.iter().any(|setting| setting.key() == key);
        let is_needed = if is_in_file { overrules_file } else { differs_from_default(key, *number) };
        if is_needed || key == STARS {
            set(&mut document, key, i64::try_from(*number).unwrap_or(i64::MAX).into());
        }
    }
    Ok(document.to_string())
}

/// Returns whether this release has the setting, and another default for it.
pub(super) fn differs_from_default(key: &str, number: u64) -> bool {
    let defaults = serde_json::to_value(Config::default()).unwrap_or_default();
    let default = defaults.pointer(&format!("/{}", key.replace('.', "/"))).and_then(Json::as_u64);
    default.is_some_and(|default| default != number)
}

fn set(document: &mut DocumentMut, key: &str, value: Value) {
    let Some((section, key)) = key.split_once('.') else { return };
    if let Some(table) = document.entry(section).or_insert(Item::Table(Table::new())).as_table_like_mut() {
        // An insertion would drop the comment above the key.
        *table.entry(key).or_insert(Item::None) = Item::Value(value);
    }
}

fn servers(servers: &[Server]) -> Array {
    let mut list = Array::new();
    for Server { name, addr, zone, is_witness } in servers {
        let texts = [("name", name), ("addr", addr), ("zone", zone)];
        let mut entry: InlineTable = texts.into_iter().filter(|(_, text)| !text.is_empty()).collect();
        entry.extend(is_witness.then_some(("witness", true)));
        list.push_formatted(Value::from(entry).decorated("\n  ", ""));
    }
    list.set_trailing_comma(true);
    list.set_trailing("\n");
    list
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn load(config_file: Option<&str>) -> Config {
        let site = json!({
            "format": 1, "name": "prod", "is_closed": false, "unsaved": [], "config_file": config_file,
            "servers": [
                {"name": "a", "addr": "10.0.0.1:7000", "zone": "east", "is_witness": false},
                {"name": "w", "addr": "10.0.0.2:7000", "zone": "", "is_witness": true},
            ],
            "settings": {"cluster.stars": 8, "cluster.replicas": 0, "limits.key_bytes_max": 2048, "later.setting": 1},
        });
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text(&serde_json::from_value(site).unwrap()).unwrap()).unwrap();
        Config::load(Some(file.path()), std::iter::empty(), &[]).unwrap()
    }

    #[test]
    fn a_saved_file_loses_its_retired_settings() {
        let saved = "[replication]\nroute = \"auto\"\ndirty_reads = \"wait\"\nchain_from_bytes = 1\npiece_bytes = 1\n\
                     repair_after_ms = 1\n[store]\nentries_max = 500\nkeep = true\nkey_index = \"off\"\n";
        assert_eq!(load(Some(saved)).store.entries_max, 500);
    }

    #[test]
    fn the_cluster_overrules_an_outdated_file_and_replaces_a_missing_one() {
        let outdated = "log = { level = \"debug\" }\n[cluster]\nreplicas = 3\nkeys_directory = \"/keys\"\n\
                        [[cluster.servers]]\nname = \"gone\"\naddr = \"10.0.0.9:7000\"\n";
        assert_eq!(load(Some(outdated)).log.level, "debug");
        for Config { cluster, limits, .. } in [load(Some(outdated)), load(None)] {
            assert_eq!((cluster.name.as_str(), cluster.fixed_stars(), cluster.replicas), ("prod", Some(8), 0));
            assert_eq!((cluster.servers.len(), cluster.zones["a"].as_str(), limits.key_bytes_max), (2, "east", 2048));
            assert!(cluster.witnesses.contains("w") && cluster.keys_directory.as_os_str().is_empty());
        }
    }
}
