//! Translates the users and service accounts of `MinIO` into client keys, for `star keys import-minio`.
//!
//! A key never gets more rights than its account had. Where Star cannot express a statement, an `Allow` shrinks and a `Deny` grows.

mod accounts;
mod actions;
mod conditions;
mod export;
mod policy;
mod resources;
pub(crate) mod statement;

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use star_core::security::{KeyRecord, Keyring};

pub use self::export::{Export, ExportError};

/// A user or a service account, with its translation.
#[derive(Clone, Debug)]
pub struct Account {
    /// Its access key.
    pub id: String,
    /// `None` if it cannot become a key. [`merge()`] makes the name unique.
    pub key: Option<KeyRecord>,
    /// Whether `MinIO` permanently refuses it, although it is in the export.
    pub is_refused: bool,
    /// How the key differs from the account.
    pub remarks: Remarks,
}

/// The differences between a key and its account. None contains a secret.
#[derive(Clone, Debug, Default)]
pub struct Remarks {
    /// What Star cannot express.
    pub problems: BTreeSet<String>,
    /// What the operator should know, although nothing needs to be corrected.
    pub warnings: BTreeSet<String>,
}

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
    /// Star has revoked its secret, so it gets no key again.
    Revoked,
    /// It cannot become a key.
    Skipped,
}

/// Returns an outcome for each account. A key named `reserved` is neither added nor changed.
///
/// It changes only keys that an import has written, or that have the account's secret.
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
            if keyring.revoked.contains(&key.secret) {
                return Outcome::Revoked;
            }
            let mut name = key.name.clone();
            let mut number = 1;
            while names.contains(&name) || name != key.id && ids.contains(&name) {
                number += 1;
                name = format!("{}-{number}", key.name);
            }
            names.insert(name.clone());
            let mut added = key.clone();
            added.name = name;
            added.is_from_minio = true;
            keyring.keys.push(added);
            return Outcome::Added;
        };
        let present = &mut keyring.keys[position];
        if present.name == reserved || !present.is_from_minio && !present.has_secret(&key.secret) {
            return Outcome::Conflict;
        }
        let mut updated = key.clone();
        updated.is_from_minio = true;
        // A rotation in Star stays.
        if present.has_secret(&key.secret) || keyring.revoked.contains(&key.secret) {
            updated.secret = present.secret.clone();
            updated.old_secret.clone_from(&present.old_secret);
        }
        if is_equivalent(present, &updated, now_ms) {
            present.is_from_minio = true;
            return Outcome::Unchanged;
        }
        if !may_update {
            return Outcome::Conflict;
        }
        updated.name.clone_from(&present.name);
        updated.created_ms = present.created_ms;
        *present = updated;
        Outcome::Updated
    };
    accounts.iter().map(add).collect()
}

/// Finds the imported keys that still work, although `MinIO` has deleted or refuses their accounts. Returns their names.
///
/// With `may_update` they expire, which an operator can undo after importing a wrong file.
pub fn disable_ended(keyring: &mut Keyring, accounts: &[Account], may_update: bool, now_ms: u64) -> Vec<String> {
    let existing: BTreeSet<_> = accounts.iter().filter(|it| !it.is_refused).map(|account| &account.id).collect();
    let mut names = Vec::new();
    for key in keyring.keys.iter_mut().filter(|key| key.is_from_minio) {
        if !existing.contains(&key.id) && key.accepts(&key.secret, now_ms) {
            names.push(key.name.clone());
            if may_update {
                key.expires_ms = Some(now_ms);
            }
        }
    }
    names
}

fn is_equivalent(first: &KeyRecord, second: &KeyRecord, now_ms: u64) -> bool {
    // A disabled account expires at the time of its import.
    let expiry = |key: &KeyRecord| key.expires_ms.map(|expires_ms| expires_ms.max(now_ms));
    first.secret == second.secret
        && first.rights == second.rights
        && first.policies == second.policies
        && expiry(first) == expiry(second)
}
