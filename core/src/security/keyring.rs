//! The client keys of a cluster, and their encrypted document in the control plane.

use base64::{Engine, engine::general_purpose::STANDARD};
use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hmac,
    rand::SystemRandom,
};
use serde::{Deserialize, Serialize};

use super::{DenyRule, KeyError, Rights, Secret, certificates::fingerprint};
use crate::{admission::KEY_BYTES_LIMIT, hex::hex, time::Clock};

/// The name of the document in the control plane. It is not part of the cluster's document, from which older servers would drop it.
pub const KEYS_DOCUMENT: &str = "keys";

/// The encrypted part is a list of keys.
const FORMAT_OF_KEYS: u32 = 1;
/// The encrypted part is [`Contents`]. Releases before 0.2.0 refuse it, so they neither ignore nor drop its rules and rights.
const FORMAT_WITH_RULES: u32 = 2;
const ID_BYTES_MAX: usize = 128;
const SECRET_BYTES_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 64;
/// Every request is compared with all prefixes of its key.
pub(crate) const PREFIXES_MAX: usize = 64;

fn random<const N: usize>() -> [u8; N]
where
    [u8; N]: ring::rand::RandomlyConstructable,
{
    ring::rand::generate(&SystemRandom::new()).expect("the system has random numbers").expose()
}

/// The secret that encrypts a cluster's client keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterSecret(Secret);

impl ClusterSecret {
    /// Returns a random secret of 256 bits.
    pub fn generate() -> Self {
        Self(Secret::new(hex(&random::<32>())))
    }

    /// Parses 64 hexadecimal digits.
    pub fn from_text(text: &str) -> Option<Self> {
        let text = text.trim();
        (text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())).then(|| Self(Secret::new(text)))
    }

    pub(super) fn to_text(&self) -> String {
        format!("{}\n", self.0.expose())
    }

    fn derive(&self, label: &str) -> hmac::Tag {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, self.0.expose().as_bytes()), label.as_bytes())
    }

    pub(super) fn fingerprint(&self) -> String {
        fingerprint(self.derive("fingerprint").as_ref())
    }

    fn cipher(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, self.derive("keys").as_ref()).expect("a key of 256 bits"))
    }
}

/// One client key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeyRecord {
    /// The operator's name for it.
    pub name: String,
    /// Its id. A generated one is never used again.
    pub id: String,
    /// Its secret. It is not a hash, because signatures of requests need the secret itself.
    pub secret: Secret,
    /// What it may do. That never changes.
    pub rights: Rights,
    /// When it was made, in milliseconds since 1970.
    pub created_ms: u64,
}

impl KeyRecord {
    /// Returns a key with a random id and secret.
    pub fn generate(name: &str, rights: Rights) -> Result<Self, KeyError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if name.len() > NAME_BYTES_MAX
            || !name.starts_with(|first: char| first.is_ascii_alphanumeric())
            || !name.bytes().all(is_allowed)
        {
            let rule =
                format!("1 to {NAME_BYTES_MAX} letters, digits, '-', '_' or '.', and begin with a letter or digit");
            return Err(KeyError(format!("{name:?} is not a valid name for a key: it must have {rule}")));
        }
        if rights.prefixes().count() > PREFIXES_MAX || rights.prefixes().any(|prefix| prefix.len() > KEY_BYTES_LIMIT) {
            return Err(KeyError(format!(
                "a key may have at most {PREFIXES_MAX} prefixes, of at most {KEY_BYTES_LIMIT} bytes each"
            )));
        }
        let id = format!("STAR{}", hex(&random::<8>()).to_uppercase());
        let secret = Secret::new(hex(&random::<32>()[..20]));
        Ok(Self { name: name.to_owned(), id, secret, rights, created_ms: Clock.unix_ms() })
    }

    /// Replaces the id and the secret by those that a client has from another S3 server.
    pub fn with_credentials(self, id: String, secret: Secret) -> Result<Self, KeyError> {
        // These characters separate the fields of a signature.
        let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"/,:=".contains(&byte);
        if !(1..=ID_BYTES_MAX).contains(&id.len()) || !id.bytes().all(is_allowed) || id == "*" {
            return Err(KeyError(format!(
                "the id must be 1 to {ID_BYTES_MAX} ASCII characters, without spaces, '/', ',', ':' and '='"
            )));
        }
        let text = secret.expose();
        if text.trim().is_empty() || text.len() > SECRET_BYTES_MAX || text.contains(char::is_control) {
            return Err(KeyError(format!("the secret must be one line of 1 to {SECRET_BYTES_MAX} bytes")));
        }
        Ok(Self { id, secret, ..self })
    }
}

/// All client keys of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Keyring {
    /// Whether connections without a key are refused. `None` if that was never decided: each server then keeps its own mode, so that a
    /// lost document does not open a cluster.
    pub is_required: Option<bool>,
    /// The keys.
    pub keys: Vec<KeyRecord>,
    /// What the policies of S3 buckets forbid these keys.
    pub deny_rules: Vec<DenyRule>,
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
            Ok(document) if [FORMAT_OF_KEYS, FORMAT_WITH_RULES].contains(&document.format) => Ok(document),
            _ => Err(KeyError("the list of client keys is damaged, or of a newer release".into())),
        }
    }
}

fn associated_data(format: u32, is_required: Option<bool>) -> Aad<[u8; 2]> {
    Aad::from([format as u8, is_required.map_or(2, u8::from)])
}

impl Keyring {
    /// Returns whether it has rights or rules that releases before 0.2.0 do not know. Those cannot read its document.
    pub fn needs_new_release(&self) -> bool {
        !self.deny_rules.is_empty() || self.keys.iter().any(|key| key.rights.has_single_actions())
    }

    /// Returns the encrypted document.
    pub fn encrypt(&self, secret: &ClusterSecret) -> Vec<u8> {
        let nonce: [u8; NONCE_LEN] = *random::<16>().first_chunk().expect("a nonce is shorter");
        let (format, contents) = if self.needs_new_release() {
            let contents = Contents { keys: self.keys.clone(), deny_rules: self.deny_rules.clone() };
            (FORMAT_WITH_RULES, serde_json::to_vec(&contents))
        } else {
            (FORMAT_OF_KEYS, serde_json::to_vec(&self.keys))
        };
        let mut keys = contents.expect("keys are valid JSON");
        let cipher = secret.cipher();
        let data = associated_data(format, self.is_required);
        cipher.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), data, &mut keys).expect("a short text");
        let keys = STANDARD.encode([&nonce[..], &keys].concat());
        serde_json::to_vec(&Document { format, required: self.is_required, keys }).expect("a document is valid JSON")
    }

    /// Decrypts a document, and checks that nobody without the secret has changed it.
    pub fn decrypt(document: &[u8], secret: &ClusterSecret) -> Result<Self, KeyError> {
        let Document { format, required, keys } = Document::parse(document)?;
        let open = || {
            let mut bytes = STANDARD.decode(keys).ok()?;
            let (nonce, encrypted) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
            let nonce = Nonce::assume_unique_for_key(*nonce);
            let text = secret.cipher().open_in_place(nonce, associated_data(format, required), encrypted).ok()?;
            match format {
                FORMAT_OF_KEYS => Some(Contents { keys: serde_json::from_slice(text).ok()?, deny_rules: Vec::new() }),
                _ => serde_json::from_slice(text).ok(),
            }
        };
        let why = "cannot decrypt the client keys: they belong to another key folder, or are damaged. Copy the cluster's key folder here, \
                   or after replacing it on purpose, run `star keys revoke --all`";
        let Contents { keys, deny_rules } = open().ok_or_else(|| KeyError(why.into()))?;
        Ok(Self { is_required: required, keys, deny_rules })
    }

    /// Returns whether a document claims that keys are required. Without the secret, that cannot be verified.
    pub fn claims_required(document: &[u8]) -> bool {
        Document::parse(document).is_ok_and(|document| document.required == Some(true))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::{Selection, Verb};

    #[test]
    fn a_document_hides_its_keys_and_any_change_of_it_is_noticed() {
        let key = KeyRecord::generate("shop", Rights { write: vec!["shop/".into()], ..Rights::default() }).unwrap();
        let keyring = Keyring { is_required: Some(true), keys: vec![key.clone()], deny_rules: Vec::new() };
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
        for (keys, deny_rules, format) in [
            (key(Rights { write: vec!["b/".into()], ..Rights::default() }), Vec::new(), 1),
            (key(Rights { add: vec!["b/".into()], ..Rights::default() }), Vec::new(), 2),
            (Vec::new(), vec![rule], 2),
        ] {
            let keyring = Keyring { is_required: Some(true), keys, deny_rules };
            let document = keyring.encrypt(&secret);
            assert_eq!(Document::parse(&document).unwrap().format, format);
            assert_eq!(Keyring::decrypt(&document, &secret), Ok(keyring));
        }
    }

    #[test]
    fn a_name_is_a_harmless_file_name() {
        for name in ["", "..", "../x", "-x", "a b", "é", &"x".repeat(65)] {
            assert!(KeyRecord::generate(name, Rights::default()).is_err(), "{name}");
        }
    }
}
