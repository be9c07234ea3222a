//! `star repo site`: writes the files with which a new cluster starts.

use std::{
    fs,
    path::{Path, PathBuf},
};

use serde_json::{Value as Json, json};
use star_control::settings::Setting;
use star_core::{
    config::{Config, FILE_NAME},
    security::Secret,
    text::decode_pem,
};
use toml_edit::{Array, DocumentMut, InlineTable, Item, Table, Value};

use super::{FOLDER_FILES, LIMITS, STARS, Server, Site};
use crate::{
    args::GlobalArgs,
    atomic_file::{AtomicFile, create_private_directory},
    commands::s3::SingleSite,
    error::{CliError, CliResult},
    output,
    restart::path_word,
};

const KEY_FOLDER: &str = "keys";
/// For `star keys import`, if `star restore --site` refuses the cluster.
pub(super) const EXPORT_FILE: &str = "client-keys.bak";

/// Writes the key folder and the configuration. If one of the files exists with other content, it writes nothing.
pub(crate) fn write_files(
    global: &GlobalArgs,
    saved: Option<&[u8]>,
    directory: &Path,
    is_revoked: impl Fn(&Secret) -> bool,
) -> CliResult {
    let mut site = Site::decode(saved)?;
    if let Some(single) = &mut site.single {
        single.remove_keys(is_revoked);
    }
    let mut files = contents(&site)?;
    files.iter_mut().for_each(|(path, _)| *path = directory.join(&*path));
    let exists = |path: &Path| path.symlink_metadata().is_ok();
    let is_same = |bytes: &[u8], text: &str| decode_pem(bytes).lines().eq(text.lines());
    let has = |path: &Path, text: &str| path.is_file() && fs::read(path).is_ok_and(|bytes| is_same(&bytes, text));
    if let Some((path, _)) = files.iter().find(|(path, text)| exists(path) && !has(path, text)) {
        return Err(CliError::new(format!("{} exists, and is unreadable or has other content", path.display()))
            .hint("nothing was written. Name a new directory"));
    }
    for (path, text) in files.iter().filter(|(path, _)| !exists(path)) {
        let written = create_private_directory(&std::path::absolute(path.parent().unwrap_or(directory))?)
            .and_then(|()| AtomicFile::create(path)?.finish_with(text.as_bytes()));
        written.map_err(|error| CliError::new(format!("cannot write {}: {error}", path.display())))?;
    }

    for what in &site.unsaved {
        output::note(format!("warning: this run did not save {}", output::printable(what)));
    }
    if site.is_closed && site.keys.is_none() {
        output::note("warning: the cluster required keys. Create a key folder for the new one with `star keys init`");
    }
    let steps = next_steps(&site, directory);
    let numbered: Vec<_> = steps.iter().enumerate().map(|(index, step)| format!("{}. {step}", index + 1)).collect();
    let paths: Vec<_> = files.iter().map(|(path, _)| path.to_string_lossy()).collect();
    let fields = json!({
        "status": "OK", "files": paths, "required": site.is_closed, "unsaved": site.unsaved, "next_steps": steps,
    });
    let name = output::printable(&site.name);
    let text = format!("wrote the files of the cluster {name} to {}\n{}", directory.display(), numbered.join("\n"));
    output::result(global, &fields, text)
}

/// Returns the relative path and the content of each file. The configuration is last, so that it never exists without the keys.
fn contents(site: &Site) -> Result<Vec<(PathBuf, String)>, CliError> {
    let mut files = Vec::new();
    if let Some(keys) = &site.keys {
        keys.keyring()?;
        for name in FOLDER_FILES {
            let path = Path::new(KEY_FOLDER).join(name);
            files.extend(keys.folder.get(name).map(|text| (path, text.expose().to_owned())));
        }
        files.push((EXPORT_FILE.into(), format!("{}\n", keys.export)));
    }
    match &site.single {
        Some(single) => files.extend(single.files()?.into_iter().map(|(name, text)| (name.into(), text))),
        None => files.push((FILE_NAME.into(), config_text(site)?)),
    }
    Ok(files)
}

fn next_steps(site: &Site, directory: &Path) -> Vec<String> {
    let config = path_word(&directory.join(FILE_NAME));
    let restore = format!("Run `star --config {config} restore --site`, with the same --repo and --run.");
    if let Some(single) = &site.single {
        let is_needed = |(key, number): &(&String, &u64)| match key.as_str() {
            STARS => **number != u64::from(SingleSite::DEFAULT_STARS),
            key => LIMITS.contains(&key) && differs_from_default(key, **number),
        };
        let flags = site.settings.iter().filter(is_needed).map(|(key, number)| format!(" --set {key}={number}"));
        let start = format!(
            "Start `star s3 --single --data {}{}`, without --bucket. {}",
            path_word(directory),
            flags.collect::<Vec<_>>().concat(),
            single.describe_admin_keys()
        );
        return vec![start, restore];
    }
    let mut steps = vec![format!(
        "Adapt the addresses and directories in {config}. If the old cluster still runs, name none of its servers, nor its Redis."
    )];
    if site.is_closed && site.keys.is_none() {
        steps.push(format!("Put the old key folder beside it, or run `star --config {config} keys init`."));
    }
    let what = if site.is_closed || site.keys.is_some() { "that file and the folder `keys`" } else { "that file" };
    steps.push(format!("Copy {what} to every server, and start the servers with empty directories."));
    steps.push(restore);
    steps
}

// Derives the configuration of a new cluster from a site record.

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
fn config_text(site: &Site) -> Result<String, CliError> {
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
fn differs_from_default(key: &str, number: u64) -> bool {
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
        std::fs::write(&file, config_text(&serde_json::from_value(site).unwrap()).unwrap()).unwrap();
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
