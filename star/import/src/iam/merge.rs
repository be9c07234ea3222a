//! Adds the translated keys to those of a cluster.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use star_core::security::{KeyRecord, Keyring};

use super::Account;

/// What has happened to an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// Its key is new.
    Added,
    /// Its key had other contents, which were replaced.
    Updated,
    /// Its key exists already.
    Unchanged,
    /// A key with its id has other contents, which stay.
    Conflict,
    /// It cannot become a key.
    Skipped,
}

/// Returns an outcome for each account. A key named `reserved` is neither added nor changed.
pub fn merge(
    keyring: &mut Keyring,
    accounts: &[Account],
    may_update: bool,
    reserved: &str,
    now_ms: u64,
) -> Vec<Outcome> {
    let positions: BTreeMap<_, _> = keyring.keys.iter().enumerate().map(|(at, key)| (key.id.clone(), at)).collect();
    let mut names: BTreeSet<_> = keyring.keys.iter().map(|key| key.name.clone()).chain([reserved.to_owned()]).collect();
    // Commands take a name or an id, so a name must not be the id of another key.
    let ids: BTreeSet<_> = positions.keys().chain(accounts.iter().map(|account| &account.id)).collect();
    let add = |account: &Account| {
        let Some(key) = &account.key else { return Outcome::Skipped };
        let Some(&position) = positions.get(&key.id) else {
            let mut name = key.name.clone();
            let mut number = 1;
            while names.contains(&name) || name != key.id && ids.contains(&name) {
                number += 1;
                name = format!("{}-{number}", key.name);
            }
            names.insert(name.clone());
            let mut added = key.clone();
            added.name = name;
            keyring.keys.push(added);
            return Outcome::Added;
        };
        let present = &mut keyring.keys[position];
        if is_equivalent(present, key, now_ms) {
            return Outcome::Unchanged;
        }
        if !may_update || present.name == reserved {
            return Outcome::Conflict;
        }
        let mut updated = key.clone();
        updated.name.clone_from(&present.name);
        updated.created_ms = present.created_ms;
        *present = updated;
        Outcome::Updated
    };
    accounts.iter().map(add).collect()
}

fn is_equivalent(first: &KeyRecord, second: &KeyRecord, now_ms: u64) -> bool {
    // A disabled account expires at the time of its import.
    let expiry = |key: &KeyRecord| key.expires_ms.map(|expires_ms| expires_ms.max(now_ms));
    first.secret == second.secret
        && first.rights == second.rights
        && first.policies == second.policies
        && expiry(first) == expiry(second)
}
