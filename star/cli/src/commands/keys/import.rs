//! Adds saved client keys to a cluster, for `star keys import` and for the restore of a site.

use std::path::Path;

use serde_json::{Value, json};
use star_core::security::{KeyRecord, Keyring, Rights};

use super::{
    admin::{Admin, read_small},
    clients::describe,
    report,
};
use crate::{error::CliError, output};

pub(super) async fn run(admin: &Admin<'_>, path: &Path) -> Result<(), CliError> {
    let saved = Keyring::decrypt(&read_small(path)?, &admin.contents.secret);
    let saved = saved.map_err(|error| CliError::from(error).context(format!("cannot import {}", path.display())))?;
    let before = admin.read().await?.1;
    if saved.keys.iter().any(|key| key.rights.has_single_actions()) {
        admin.check_upgraded().await.map_err(|error| error.context("cannot import keys with rights by action"))?;
    }
    let merge = |keyring: &mut Keyring| {
        add_missing(keyring, &saved);
        Ok(())
    };
    let after = admin.update(merge).await?;
    let skipped: Vec<_> = saved.keys.iter().filter(|key| !has_key(&after, key)).map(|key| &*key.name).collect();
    for name in &skipped {
        output::note(format!("skipped {name}: the cluster has another key of that name or id"));
    }
    let added: Vec<_> =
        saved.keys.iter().filter(|key| after.keys.contains(key) && !before.keys.contains(key)).collect();
    if !added.is_empty() {
        output::note("warning: these keys work again, even if they were revoked after the export:");
        added.iter().for_each(|key| output::note(line(key)));
    }
    let added: Vec<_> = added.into_iter().map(|key| &*key.name).collect();
    let names = if added.is_empty() { String::new() } else { format!(": {}", added.join(" ")) };
    let text = format!("added {}{names}", counted(added.len()));
    if skipped.is_empty() {
        return report(admin.global, json!({"added": added}), &text);
    }
    let error = CliError::new(format!("{text}; skipped {}: {}", counted(skipped.len()), skipped.join(" ")));
    Err(error.hint("clients with the skipped keys are refused. To use those, revoke the cluster's keys of these names, and import again"))
}

/// Adds the saved keys whose names and ids are free.
pub(crate) fn add_missing(keyring: &mut Keyring, saved: &Keyring) {
    let is_free = |key: &&KeyRecord| keyring.keys.iter().all(|other| other.name != key.name && other.id != key.id);
    let missing: Vec<_> = saved.keys.iter().filter(is_free).cloned().collect();
    keyring.keys.extend(missing);
}

/// Returns whether a client with this key gets its rights from the keyring.
pub(crate) fn has_key(keyring: &Keyring, key: &KeyRecord) -> bool {
    keyring.keys.iter().any(|other| (&other.id, &other.secret, &other.rights) == (&key.id, &key.secret, &key.rights))
}

/// Formats a key as an item of a list, without its secret.
pub(crate) fn line(key: &KeyRecord) -> String {
    output::printable(&format!("  {} ({}): {}", key.name, key.id, describe(&key.rights)))
}

/// Returns the fields of a key for `--json`, without its secret.
pub(crate) fn json(key: &KeyRecord) -> Value {
    let KeyRecord { name, id, rights, created_ms, .. } = key;
    let Rights { read, write, add, put, delete, admin, .. } = rights;
    json!({
        "name": name, "id": id, "read": read, "write": write, "admin": admin, "created_ms": created_ms,
        "add": add, "put": put, "delete": delete,
    })
}

/// Formats a number of keys: `1 key`, `2 keys`.
pub(crate) fn counted(count: usize) -> String {
    format!("{count} key{}", if count == 1 { "" } else { "s" })
}
