//! The client keys of a cluster, and their encrypted document in the control plane.

use std::collections::BTreeSet;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::{ClusterSecret, DenyRule, KeyError, KeyRecord, Secret};
use crate::{hex::hex, migrate};

/// The name of the document in the control plane.
pub const KEYS_DOCUMENT: &str = "keys";

/// The document's format. Raise it for every new field that restricts a key, because a program ignores the fields that it does not know.
const FORMAT: u32 = 4;

/// All client keys of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keyring {
    /// Whether connections without a key are refused. `None` if that was never decided: each server then keeps its own mode, so that a
    /// lost document does not open a cluster.
    pub is_required: Option<bool>,
    /// The keys.
    pub keys: Vec<KeyRecord>,
    /// What the policies of S3 buckets forbid these keys.
    pub deny_rules: Vec<DenyRule>,
    /// The secrets that no key may get again.
    pub revoked: RevokedSecrets,
}

/// The encrypted part of the document.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct KeyringContents {
    pub(crate) keys: Vec<KeyRecord>,
    pub(crate) deny_rules: Vec<DenyRule>,
    #[serde(default)]
    pub(crate) revoked: RevokedSecrets,
}

/// The document. `required` is readable, for servers without the secret, and is authenticated with the keys.
#[derive(Serialize, Deserialize)]
struct Document {
    format: u32,
    required: Option<bool>,
    /// The nonce, then the encrypted JSON of the keys, in base64.
    keys: String,
}

/// The fields that a document of any format has.
#[derive(Deserialize)]
struct Header {
    format: u32,
    required: Option<bool>,
}

fn associated_data(format: u32, is_required: Option<bool>) -> [u8; 2] {
    [format as u8, is_required.map_or(2, u8::from)]
}

impl Keyring {
    /// Returns the encrypted document.
    pub fn encrypt(&self, secret: &ClusterSecret) -> Vec<u8> {
        let contents = KeyringContents {
            keys: self.keys.clone(),
            deny_rules: self.deny_rules.clone(),
            revoked: self.revoked.clone(),
        };
        let text = serde_json::to_vec(&contents).expect("keys are valid JSON");
        let keys = secret.encrypt(text, &associated_data(FORMAT, self.is_required));
        serde_json::to_vec(&Document { format: FORMAT, required: self.is_required, keys })
            .expect("a document is valid JSON")
    }

    /// Decrypts a document, and checks that nobody without the secret has changed it.
    pub fn decrypt(document: &[u8], secret: &ClusterSecret) -> Result<Self, KeyError> {
        Self::check_format(document)?;
        let Document { format, required, keys } =
            serde_json::from_slice(document).map_err(|_| KeyError("the list of client keys is damaged".into()))?;
        let contents =
            secret.decrypt(keys.as_bytes(), &associated_data(format, required)).and_then(|text| match format {
                FORMAT => serde_json::from_slice(&text).ok(),
                _ => migrate::keys::decode(format, &text),
            });
        let why = "cannot decrypt the client keys: they belong to another key folder, or are damaged. Copy the cluster's key folder here, \
                   or after replacing it on purpose, run `star keys revoke --all`";
        let KeyringContents { keys, mut deny_rules, revoked } = contents.ok_or_else(|| KeyError(why.into()))?;
        migrate::keys::remove_probes(&mut deny_rules);
        Ok(Self { is_required: required, keys, deny_rules, revoked })
    }

    /// Fails if a document has a format that this program does not know yet. Unlike a damaged one, it must not be replaced.
    pub fn check_format(document: &[u8]) -> Result<(), KeyError> {
        match serde_json::from_slice(document) {
            Ok(Header { format, .. }) if format > FORMAT => Err(KeyError(format!(
                "the list of client keys has format {format}, and this program reads formats up to {FORMAT}. Upgrade it"
            ))),
            _ => Ok(()),
        }
    }

    /// Returns whether a document claims that keys are required. Without the secret, that cannot be verified.
    pub fn claims_required(document: &[u8]) -> bool {
        serde_json::from_slice(document).is_ok_and(|header: Header| header.required == Some(true))
    }
}

/// More than the keys' document has space for keys, so one revocation of all keys fits.
const SECRETS_MAX: usize = 4096;
const HASH_BYTES: usize = 8;

/// The hashes of the secrets that keys have lost, the oldest first. They omit the key's id, because that is public.
///
/// They keep an old file from bringing a revoked or replaced secret back.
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
    fn a_document_hides_its_keys_and_any_change_of_it_is_noticed() {
        let key = KeyRecord::generate("shop", Rights { write: vec!["shop/".into()], ..Rights::default() }).unwrap();
        let keyring = Keyring { is_required: Some(true), keys: vec![key.clone()], ..Keyring::default() };
        let secret = ClusterSecret::generate();
        let document = keyring.encrypt(&secret);
        let text = String::from_utf8(document.clone()).unwrap();
        assert!(!text.contains(key.secret.expose()) && !text.contains("shop/") && Keyring::claims_required(&document));
        assert_eq!(Keyring::decrypt(&document, &secret), Ok(keyring));
        assert!(Keyring::decrypt(&document, &ClusterSecret::generate()).is_err());
        for required in [":false", ":null"] {
            assert!(Keyring::decrypt(text.replace(":true", required).as_bytes(), &secret).is_err());
        }
        for at in 0..document.len() {
            let mut changed = document.clone();
            changed[at] ^= 1;
            assert!(
                Keyring::decrypt(&changed, &secret).is_err() && Keyring::decrypt(&document[..at], &secret).is_err(),
                "{at}"
            );
        }
    }

    #[test]
    fn a_future_format_is_refused_and_opens_no_cluster() {
        let document = br#"{"format":5,"required":true,"keys":{"another":"shape"}}"#;
        let error = Keyring::decrypt(document, &ClusterSecret::generate()).unwrap_err();
        assert!(error.0.contains("has format 5") && error.0.contains("Upgrade"), "{error}");
        assert_eq!(Keyring::check_format(document), Err(error));
        assert!(Keyring::claims_required(document));
        assert_eq!(Keyring::check_format(b"damaged"), Ok(()));
    }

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
