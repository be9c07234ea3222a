//! The client keys of a cluster, and their encrypted document in the control plane.

use serde::{Deserialize, Serialize};

use super::{ClusterSecret, DenyRule, KeyError, KeyRecord, Selection};

/// The name of the document in the control plane. It is not part of the cluster's document, from which older servers would drop it.
pub const KEYS_DOCUMENT: &str = "keys";

/// The encrypted part is a list of keys.
const FORMAT_OF_KEYS: u32 = 1;
/// The encrypted part is [`Contents`]. Releases before 0.2.0 refuse it, so they neither ignore nor drop its rules and rights.
const FORMAT_WITH_RULES: u32 = 2;
/// Like [`FORMAT_WITH_RULES`], for keys that [`KeyRecord::needs_format_3`]. Release 0.2.0 refuses it, so it never ignores an expiry.
const FORMAT_WITH_EXPIRY: u32 = 3;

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
    /// The start times of the searches for gateways of 0.2.0, in milliseconds since 1970.
    ///
    /// The document has each as a deny rule without effect or bucket. Such a gateway removes that rule, and so reveals itself.
    pub probes: Vec<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Contents {
    keys: Vec<KeyRecord>,
    deny_rules: Vec<DenyRule>,
}

/// The document. `required` is readable, for servers without the secret, and is authenticated with the keys.
#[derive(Serialize, Deserialize)]
struct Document {
    format: u32,
    required: Option<bool>,
    /// The nonce, then the encrypted JSON of the keys, in base64.
    keys: String,
}

impl Document {
    fn parse(bytes: &[u8]) -> Result<Self, KeyError> {
        match serde_json::from_slice::<Self>(bytes) {
            Ok(document) if (FORMAT_OF_KEYS..=FORMAT_WITH_EXPIRY).contains(&document.format) => Ok(document),
            _ => Err(KeyError("the list of client keys is damaged, or of a newer release".into())),
        }
    }
}

fn associated_data(format: u32, is_required: Option<bool>) -> [u8; 2] {
    [format as u8, is_required.map_or(2, u8::from)]
}

fn rule_of_probe(started_ms: u64) -> DenyRule {
    DenyRule::new("", Selection::Only(Vec::new()), Vec::new(), started_ms.to_string())
}

impl Keyring {
    /// Returns whether it has rights or rules that releases before 0.2.0 do not know. Those cannot read its document.
    pub fn needs_new_release(&self) -> bool {
        !(self.deny_rules.is_empty() && self.probes.is_empty())
            || self.keys.iter().any(|key| key.rights.has_single_actions() || key.needs_format_3())
    }

    /// Returns whether a key has something that releases before 0.3.0 do not know. Those cannot read its document.
    pub fn needs_format_3(&self) -> bool {
        self.keys.iter().any(KeyRecord::needs_format_3)
    }

    /// Returns the encrypted document.
    pub fn encrypt(&self, secret: &ClusterSecret) -> Vec<u8> {
        let (format, contents) = if self.needs_new_release() {
            let rules = self.deny_rules.iter().cloned().chain(self.probes.iter().copied().map(rule_of_probe));
            let contents = Contents { keys: self.keys.clone(), deny_rules: rules.collect() };
            let format = if self.needs_format_3() { FORMAT_WITH_EXPIRY } else { FORMAT_WITH_RULES };
            (format, serde_json::to_vec(&contents))
        } else {
            (FORMAT_OF_KEYS, serde_json::to_vec(&self.keys))
        };
        let keys = secret.encrypt(contents.expect("keys are valid JSON"), &associated_data(format, self.is_required));
        serde_json::to_vec(&Document { format, required: self.is_required, keys }).expect("a document is valid JSON")
    }

    /// Decrypts a document, and checks that nobody without the secret has changed it.
    pub fn decrypt(document: &[u8], secret: &ClusterSecret) -> Result<Self, KeyError> {
        let Document { format, required, keys } = Document::parse(document)?;
        let open = || {
            let text = &secret.decrypt(keys.as_bytes(), &associated_data(format, required))?;
            match format {
                FORMAT_OF_KEYS => Some(Contents { keys: serde_json::from_slice(text).ok()?, deny_rules: Vec::new() }),
                _ => serde_json::from_slice(text).ok(),
            }
        };
        let why = "cannot decrypt the client keys: they belong to another key folder, or are damaged. Copy the cluster's key folder here, \
                   or after replacing it on purpose, run `star keys revoke --all`";
        let Contents { keys, deny_rules } = open().ok_or_else(|| KeyError(why.into()))?;
        let (probes, deny_rules): (Vec<_>, _) = deny_rules.into_iter().partition(|rule| rule.bucket.is_empty());
        let probes = probes.iter().filter_map(|rule| rule.prefix.parse().ok()).collect();
        Ok(Self { is_required: required, keys, deny_rules, probes })
    }

    /// Returns whether a document claims that keys are required. Without the secret, that cannot be verified.
    pub fn claims_required(document: &[u8]) -> bool {
        Document::parse(document).is_ok_and(|document| document.required == Some(true))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::{Rights, Verb};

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
    fn only_new_rights_and_rules_give_a_document_the_format_that_older_releases_refuse() {
        let secret = ClusterSecret::generate();
        let key = |rights| vec![KeyRecord::generate("backup", rights).unwrap()];
        let rule = DenyRule::new("b", Selection::Except(Vec::new()), vec![Verb::Delete], "b/".into());
        let changed = |change: fn(&mut KeyRecord)| {
            let mut keys = key(Rights::default());
            change(&mut keys[0]);
            keys
        };
        for (keys, deny_rules, format) in [
            (changed(|key| key.expires_ms = Some(1)), Vec::new(), 3),
            (changed(|key| key.policies.push("{}".into())), Vec::new(), 3),
            (changed(|key| key.add_secret(None, None, 0).unwrap()), vec![rule.clone()], 3),
            (key(Rights { write: vec!["b/".into()], ..Rights::default() }), Vec::new(), 1),
            (key(Rights { add: vec!["b/".into()], ..Rights::default() }), Vec::new(), 2),
            (Vec::new(), vec![rule], 2),
        ] {
            let keyring = Keyring { is_required: Some(true), keys, deny_rules, ..Keyring::default() };
            let document = keyring.encrypt(&secret);
            assert_eq!(Document::parse(&document).unwrap().format, format);
            assert_eq!(Keyring::decrypt(&document, &secret), Ok(keyring));
        }
    }

    #[test]
    fn a_probe_is_a_deny_rule_only_for_older_releases() {
        let secret = ClusterSecret::generate();
        let keyring = Keyring { probes: vec![7, 8], ..Keyring::default() };
        let document = keyring.encrypt(&secret);
        assert_eq!(Keyring::decrypt(&document, &secret), Ok(keyring));
        let Document { format, required, keys } = Document::parse(&document).unwrap();
        let text = secret.decrypt(keys.as_bytes(), &associated_data(format, required)).unwrap();
        let Contents { deny_rules, .. } = serde_json::from_slice(&text).unwrap();
        assert_eq!(format, FORMAT_WITH_RULES);
        assert_eq!(deny_rules.iter().filter(|rule| rule.verbs.is_empty()).count(), 2);
    }
}
