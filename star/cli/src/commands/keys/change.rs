//! Validates changes of client keys.

use std::collections::BTreeMap;

use star_control::plane::VALUE_BYTES_MAX;
use star_core::security::{KeyRecord, Keyring};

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
