//! The record of revoked and replaced secrets, which keeps an old file from bringing one back.

use std::collections::BTreeSet;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::{KeyRecord, Secret};
use crate::hex::hex;

/// More than the keys' document has space for keys, so one revocation of all keys fits.
const SECRETS_MAX: usize = 4096;
const HASH_BYTES: usize = 8;

/// The hashes of the secrets that keys have lost, the oldest first. They omit the key's id, because that is public.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RevokedSecrets(Vec<String>);

fn hash(secret: &Secret) -> String {
    hex(&digest(&SHA256, secret.expose().as_bytes()).as_ref()[..HASH_BYTES])
}

fn secrets_by_id(keys: &[KeyRecord]) -> impl Iterator<Item = (&str, String)> {
    keys.iter().flat_map(|key| key.secrets().map(|(secret, _)| (key.id.as_str(), hash(secret))))
}

impl RevokedSecrets {
    /// Returns whether a key has lost this secret.
    pub fn contains(&self, secret: &Secret) -> bool {
        self.0.contains(&hash(secret))
    }

    /// Returns a revoked secret that `key` has, and that its `earlier` form lacks.
    pub fn regained_by<'a>(&self, key: &'a KeyRecord, earlier: Option<&KeyRecord>) -> Option<&'a Secret> {
        let is_new = |secret: &&Secret| earlier.is_none_or(|earlier| !earlier.has_secret(secret));
        key.secrets().map(|(secret, _)| secret).filter(is_new).find(|secret| self.contains(secret))
    }

    /// Records the secrets that a change of the keys removes. Beyond the limit, it drops the oldest.
    pub fn record(&mut self, before: &[KeyRecord], after: &[KeyRecord]) {
        let kept: BTreeSet<_> = secrets_by_id(after).collect();
        self.0.extend(secrets_by_id(before).filter(|pair| !kept.contains(pair)).map(|(_, hash)| hash));
        self.trim();
    }

    /// Adds the record of an export or a backup. Its entries count as the older ones.
    pub fn merge(&mut self, saved: &Self) {
        self.0.splice(..0, saved.0.iter().cloned());
        self.trim();
    }

    /// Allows a key to have this secret again.
    pub fn forget(&mut self, secret: &Secret) {
        let hash = hash(secret);
        self.0.retain(|other| *other != hash);
    }

    /// Returns the bytes that its entries take in JSON.
    pub fn json_bytes(&self) -> usize {
        self.0.len() * (2 * HASH_BYTES + r#""","#.len())
    }

    /// Keeps the newest entries, each once.
    fn trim(&mut self) {
        let mut seen = BTreeSet::new();
        self.0.reverse();
        self.0.retain(|hash| seen.insert(hash.clone()));
        self.0.truncate(SECRETS_MAX);
        self.0.reverse();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::Rights;

    #[test]
    fn the_newest_revocations_are_kept_and_a_merge_displaces_none() {
        let generate = |_| KeyRecord::generate("app", Rights::default()).unwrap();
        let keys: Vec<_> = (0..=SECRETS_MAX + 1).map(generate).collect();
        let mut revoked = RevokedSecrets::default();
        revoked.record(&keys, &keys[..1]);
        let mut saved = RevokedSecrets::default();
        saved.record(&keys[..3], &[]);
        revoked.merge(&saved);
        assert_eq!([0, 1, 2, SECRETS_MAX + 1].map(|at| revoked.contains(&keys[at].secret)), [false, false, true, true]);
        assert_eq!(revoked.json_bytes() + 1, serde_json::to_vec(&revoked).unwrap().len());
    }
}
