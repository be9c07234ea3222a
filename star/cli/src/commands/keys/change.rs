//! Validates and makes changes of client keys.

use std::{collections::BTreeMap, path::PathBuf};

use clap::Args;
use serde_json::json;
use star_control::plane::VALUE_BYTES_MAX;
use star_core::{
    Clock,
    security::{KeyFile, KeyRecord, Keyring},
};

use super::{
    Expires, Grant, RightsArgs,
    admin::Admin,
    clients::{
        PrivateOutput, describe_key, describe_use, find, find_mut, key_file_path, warn_of_rights, write_key_file,
    },
    credentials, import, report,
};
use crate::{
    commands::s3::{SingleSite, deny_rules::RULES_BYTES_MAX},
    error::CliError,
    output,
};

/// The limit for the JSON of all keys. The document is in base64, and also needs space for the deny rules and its header.
const KEYS_BYTES_MAX: usize = VALUE_BYTES_MAX / 4 * 3 - RULES_BYTES_MAX - 4096;

/// Returns the keys that are new or changed, each after its earlier form.
///
/// It omits those that have only lost their old secret, because a revocation must never be refused.
pub(super) fn changed_keys<'a>(before: &'a Keyring, after: &'a Keyring) -> Vec<(Option<&'a KeyRecord>, &'a KeyRecord)> {
    let is_changed = |old: &KeyRecord, key: &KeyRecord| {
        let mut old = old.clone();
        old.old_secret = old.old_secret.filter(|_| key.old_secret.is_some());
        old != *key
    };
    let by_id: BTreeMap<_, _> = before.keys.iter().map(|key| (&key.id, key)).collect();
    let pairs = after.keys.iter().map(|key| (by_id.get(&key.id).copied(), key));
    pairs.filter(|(old, key)| old.is_none_or(|old| is_changed(old, key))).collect()
}

pub(super) fn validate(before: &Keyring, after: &Keyring) -> Result<(), CliError> {
    let changed = changed_keys(before, after);
    for (old, key) in &changed {
        let KeyRecord { name, id, .. } = key;
        let invalid = |why: String| CliError::usage(format!("the key {name:?} is invalid: {why}"));
        key.check().map_err(|error| invalid(error.to_string()))?;
        for policy in &key.policies {
            star_s3::key_policy::normalize(policy).map_err(|error| invalid(output::printable(error.message())))?;
        }
        if after.keys.iter().filter(|other| other.name == *name || other.id == *id).count() > 1 {
            return Err(CliError::new(format!("another key has the name {name:?} or the id {id} already")));
        }
        // A change that allows a revoked secret forgets it. One that merges a saved record may list a secret that two keys have shared.
        if [before, after].iter().all(|keyring| keyring.revoked.regained_by(key, *old).is_some()) {
            return Err(CliError::new(format!("the secret for the key {name:?} was revoked or replaced earlier"))
                .hint("nothing was changed. Use a new secret, or pass --allow-revoked if this one has not leaked"));
        }
        // The restore of a site expects this key as a start creates it.
        if old.is_some_and(|old| old.name == SingleSite::KEY_NAME) {
            return Err(CliError::new(format!("the key {name:?} belongs to `star s3 --single`, and cannot change"))
                .hint("revoke it, and the next start adds a new one"));
        }
    }
    let size = |keyring: &Keyring| serde_json::to_vec(&keyring.keys).map(|it| it.len() + keyring.revoked.json_bytes());
    let bytes = size(after)?;
    if bytes > KEYS_BYTES_MAX && bytes > size(before)? {
        let why = format!("the client keys would take {bytes} bytes, and the limit is {KEYS_BYTES_MAX}");
        return Err(CliError::new(why).hint("nothing was changed. Revoke unused keys, or shorten their policies"));
    }
    Ok(())
}

// `star keys edit`: changes the rights or the expiry of a key, and keeps its secrets.

#[derive(Debug, Args)]
pub(super) struct EditArgs {
    /// The key's name or id
    name: String,
    #[command(flatten)]
    rights: RightsArgs,
    /// Keep the present rights, and add the given ones
    #[arg(long, conflicts_with_all = ["admin", "policy"])]
    keep: bool,
    /// Refuse the key from this time: a duration such as 90d, a date in UTC, an RFC 3339 time, or never
    #[arg(long, value_name = "TIME", value_parser = Expires::parse)]
    expires: Option<Expires>,
}

pub(super) async fn edit(admin: &Admin<'_>, args: &EditArgs) -> Result<(), CliError> {
    let grant = args.rights.load()?;
    if grant.is_none() && args.expires.is_none() {
        return Err(CliError::usage("there is nothing to change")
            .hint("add rights such as --write PREFIX, or --policy FILE, or --expires TIME"));
    }
    let before = find(&admin.read().await?.1, &args.name)?.clone();
    let edit = |keyring: &mut Keyring| {
        let key = find_mut(keyring, &before)?;
        match &grant {
            Some(grant) if args.keep => add_rights(key, grant)?,
            Some(grant) => {
                key.rights.clone_from(&grant.rights);
                key.policies.clone_from(&grant.policies);
            }
            None => {}
        }
        if let Some(Expires(expires_ms)) = args.expires {
            key.expires_ms = expires_ms;
        }
        Ok(())
    };
    let mut keyring = admin.change_keys(edit).await?;
    let after = find_mut(&mut keyring, &before)?.clone();

    let name = &after.name;
    let old = output::printable(&describe_key(&before));
    let text = if after == before {
        format!("the key {name} is unchanged: {old}")
    } else {
        format!("changed the key {name}\n  before: {old}\n  after:  {}", output::printable(&describe_key(&after)))
    };
    let fields = json!({
        "name": name, "id": after.id, "changed": after != before,
        "before": import::json(&before), "after": import::json(&after),
    });
    report(admin.global, fields, &text)?;
    if grant.is_some() {
        warn_of_rights(admin, &keyring, &after);
    }
    Ok(())
}

fn add_rights(key: &mut KeyRecord, grant: &Grant) -> Result<(), CliError> {
    if key.rights.admin || !key.policies.is_empty() {
        let kind = if key.rights.admin { "is an admin key" } else { "has an S3 policy" };
        return Err(CliError::usage(format!("the key {:?} {kind}, so --keep cannot add prefixes to it", key.name))
            .hint("omit --keep to replace its rights. `star keys list --json` prints policies"));
    }
    for (prefixes, (_, added)) in key.rights.lists_mut().into_iter().zip(grant.rights.by_name()) {
        for prefix in added {
            if !prefixes.contains(prefix) {
                prefixes.push(prefix.clone());
            }
        }
    }
    Ok(())
}

// Rotates a key's secret: `star keys new-secret` adds the second one, and `star keys revoke --old-secret` ends the first.

/// A client that has used a secret this recently probably still has it.
const RECENT_MS: u64 = 15 * 60_000;

#[derive(Debug, Args)]
pub(super) struct NewSecretArgs {
    /// The key's name or id
    name: String,
    /// Refuse the old secret from this time: a duration such as 7d, a date in UTC, or an RFC 3339 time [default: never]
    #[arg(long, value_name = "TIME", value_parser = Expires::parse)]
    old_expires: Option<Expires>,
    /// Take the key's id and the new secret from this file, or from stdin for `-`, instead of generating the secret
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// Accept the secret of --credentials although it was revoked or replaced
    #[arg(long, requires = "credentials")]
    allow_revoked: bool,
    /// The key file; `-` is stdout [default: NAME.key]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
}

pub(super) async fn add_secret(admin: &Admin<'_>, args: &NewSecretArgs) -> Result<(), CliError> {
    let before = find(&admin.read().await?.1, &args.name)?.clone();
    let name = &before.name;
    let given = args.credentials.as_deref().map(credentials::read).transpose()?;
    if given.as_ref().is_some_and(|(id, _)| *id != before.id) {
        // The given id is not shown, because it is the secret if the two are swapped.
        return Err(CliError::usage(format!("the credentials must have the key's id, which is {}", before.id)));
    }
    let revoke = format!("`star keys revoke {name} --old-secret`");
    let old_expires_ms = args.old_expires.and_then(|expires| expires.0);
    let mut planned = before.clone();
    planned.add_secret(given.map(|(_, secret)| secret), old_expires_ms, Clock.unix_ms()).map_err(|error| {
        let error = CliError::from(error);
        if before.old_secret.is_some() { error.hint(format!("{revoke} ends the older one")) } else { error }
    })?;

    // A file with an unknown secret may be the only copy of another cluster's key.
    let is_own =
        |bytes: &[u8]| KeyFile::parse(bytes).is_ok_and(|file| file.id == before.id && before.has_secret(&file.secret));
    let file = PrivateOutput::open(&key_file_path(name, args.output.as_deref()), is_own)?;
    let add = |keyring: &mut Keyring| {
        if args.allow_revoked {
            keyring.revoked.forget(&planned.secret);
        }
        let key = find_mut(keyring, &before)?;
        if key.secret != planned.secret {
            key.add_secret(Some(planned.secret.clone()), old_expires_ms, Clock.unix_ms())?;
        }
        Ok(())
    };
    admin.change_keys(add).await?;
    let again = format!("the new secret exists. `star keys file {name}` writes its file");
    write_key_file(admin, &planned, file, "added a new secret, and wrote").await.map_err(|error| error.hint(again))?;
    let until = old_expires_ms.map_or_else(|| format!("you run {revoke}"), output::time);
    output::note(format!("the old secret works until {until}"));
    Ok(())
}

pub(super) async fn revoke_old_secret(admin: &Admin<'_>, name: &str) -> Result<(), CliError> {
    let key = find(&admin.read().await?.1, name)?.clone();
    let name = &key.name;
    let Some(old) = &key.old_secret else {
        return Err(CliError::new(format!("the key {name:?} has no old secret"))
            .hint(format!("`star keys new-secret {name}` makes the present one the old one")));
    };
    // The revocation must not depend on this.
    let last_use = admin.last_uses().await.map(|uses| uses.get(&key.id, &old.secret));
    let remove = |keyring: &mut Keyring| {
        for present in keyring.keys.iter_mut().filter(|present| present.id == key.id) {
            present.old_secret.take_if(|present| present.secret == old.secret);
        }
        Ok(())
    };
    admin.update(remove).await?;
    let mut fields = json!({"name": name, "id": key.id});
    let (used_ms, described) = match last_use {
        Ok(used_ms) => (used_ms, describe_use(used_ms)),
        Err(error) => {
            let why = error.message();
            output::note(format!("warning: cannot read the last uses, so a client may still need that secret: {why}"));
            fields["last_use_error"] = why.into();
            (None, "unknown".to_owned())
        }
    };
    fields["last_used_ms"] = used_ms.into();
    report(admin.global, fields, &format!("revoked the old secret of the key {name}. Its last use: {described}"))?;
    if used_ms.is_some_and(|used_ms| Clock.unix_ms().saturating_sub(used_ms) < RECENT_MS) {
        output::note("warning: a client has used that secret in the last 15 minutes. It needs the new one now");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use star_core::security::{ClusterSecret, DenyRule, Rights, Selection};

    use super::*;

    fn keyring(keys: &[KeyRecord]) -> Keyring {
        Keyring { keys: keys.to_vec(), ..Keyring::default() }
    }

    fn key(name: &str, change: impl FnOnce(&mut KeyRecord)) -> KeyRecord {
        let mut key = KeyRecord::generate(name, Rights::default()).unwrap();
        change(&mut key);
        key
    }

    #[test]
    fn names_and_ids_are_unique() {
        let first = key("app", |_| {});
        let before = keyring(std::slice::from_ref(&first));
        for second in [key("app", |_| {}), key("other", |key| key.id.clone_from(&first.id))] {
            assert!(validate(&before, &keyring(&[first.clone(), second])).is_err());
        }
    }

    #[test]
    fn the_largest_list_of_keys_leaves_space_for_deny_rules_and_a_larger_one_can_shrink() {
        let numbered = |number: usize| key(&format!("{number:04}"), |key| key.rights.read = vec!["p".repeat(200); 4]);
        let bytes_with_comma = serde_json::to_vec(&numbered(0)).unwrap().len() + 1;
        let mut full = keyring(&(0..=(KEYS_BYTES_MAX - 1) / bytes_with_comma).map(numbered).collect::<Vec<_>>());
        assert!(validate(&Keyring::default(), &full).unwrap_err().message().contains("the limit is"));
        let too_full = keyring(&[&full.keys[..], &[key("last", |_| {})]].concat());
        assert!(validate(&too_full, &full).is_ok());

        full.keys.pop();
        assert!(validate(&Keyring::default(), &full).is_ok());
        full.deny_rules.push(DenyRule::new("b", Selection::Only(Vec::new()), Vec::new(), "p".repeat(RULES_BYTES_MAX)));
        assert!(full.encrypt(&ClusterSecret::generate()).len() <= VALUE_BYTES_MAX);
    }
}
