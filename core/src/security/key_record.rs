//! One client key: its secrets, its rights and its expiry.

use serde::{Deserialize, Serialize};

use super::{KeyError, Rights, Secret, cluster_secret::random};
use crate::{
    admission::{KEY_BYTES_LIMIT, PREFIXES_MAX},
    hex::hex,
    time::Clock,
};

const ID_BYTES_MAX: usize = 128;
const SECRET_BYTES_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 64;

/// One client key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRecord {
    /// The operator's name for it.
    pub name: String,
    /// Its id. A generated one is never used again.
    pub id: String,
    /// Its newest secret. It is not a hash, because signatures of requests need the secret itself.
    pub secret: Secret,
    /// What it may do.
    pub rights: Rights,
    /// When it was made, in milliseconds since 1970.
    pub created_ms: u64,
    /// From when it is refused, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<u64>,
    /// The secret before the newest one, during a rotation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_secret: Option<OldSecret>,
    /// S3 policies in JSON, which take the place of `rights`. Gateways serve a request only if each of them allows it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<String>,
    /// Whether `star keys import-minio` has written it. A later import changes only such keys.
    #[serde(default, rename = "minio", skip_serializing_if = "std::ops::Not::not")]
    pub is_from_minio: bool,
}

/// A secret that still works while clients change to the next one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldSecret {
    /// The secret.
    pub secret: Secret,
    /// From when it is refused, in milliseconds since 1970.
    pub expires_ms: Option<u64>,
}

impl OldSecret {
    /// Returns an old secret that works until this time, or until it is removed.
    pub fn new(secret: Secret, expires_ms: Option<u64>) -> Self {
        Self { secret, expires_ms }
    }
}

fn generate_secret() -> Secret {
    Secret::new(hex(&random::<32>()[..20]))
}

fn check_name(name: &str) -> Result<(), KeyError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if name.len() > NAME_BYTES_MAX
        || !name.starts_with(|first: char| first.is_ascii_alphanumeric())
        || !name.bytes().all(is_allowed)
    {
        let rule = format!("1 to {NAME_BYTES_MAX} letters, digits, '-', '_' or '.', and begin with a letter or digit");
        return Err(KeyError(format!("{name:?} is not a valid name for a key: it must have {rule}")));
    }
    Ok(())
}

fn check_rights(rights: &Rights) -> Result<(), KeyError> {
    if rights.prefixes().count() > PREFIXES_MAX || rights.prefixes().any(|prefix| prefix.len() > KEY_BYTES_LIMIT) {
        return Err(KeyError(format!(
            "a key may have at most {PREFIXES_MAX} prefixes, of at most {KEY_BYTES_LIMIT} bytes each"
        )));
    }
    Ok(())
}

fn check_id(id: &str) -> Result<(), KeyError> {
    // These characters separate the fields of a signature.
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"/,:=".contains(&byte);
    if !(1..=ID_BYTES_MAX).contains(&id.len()) || !id.bytes().all(is_allowed) || id == "*" {
        return Err(KeyError(format!(
            "the id must be 1 to {ID_BYTES_MAX} ASCII characters, without spaces, '/', ',', ':' and '='"
        )));
    }
    Ok(())
}

fn check_secret(secret: &Secret) -> Result<(), KeyError> {
    let text = secret.expose();
    if text.trim().is_empty() || text.len() > SECRET_BYTES_MAX || text.contains(char::is_control) {
        return Err(KeyError(format!("the secret must be one line of 1 to {SECRET_BYTES_MAX} bytes")));
    }
    Ok(())
}

impl KeyRecord {
    /// Returns a key with a random id and secret.
    pub fn generate(name: &str, rights: Rights) -> Result<Self, KeyError> {
        check_name(name)?;
        check_rights(&rights)?;
        Ok(Self {
            name: name.to_owned(),
            id: format!("STAR{}", hex(&random::<8>()).to_uppercase()),
            secret: generate_secret(),
            rights,
            created_ms: Clock.unix_ms(),
            expires_ms: None,
            old_secret: None,
            policies: Vec::new(),
            is_from_minio: false,
        })
    }

    /// Replaces the id and the secret by those that a client has from another S3 server.
    pub fn with_credentials(self, id: String, secret: Secret) -> Result<Self, KeyError> {
        check_id(&id)?;
        check_secret(&secret)?;
        Ok(Self { id, secret, ..self })
    }

    /// Checks a key whose fields were changed. Only a gateway's code can check the text of its policies.
    pub fn check(&self) -> Result<(), KeyError> {
        check_name(&self.name)?;
        check_id(&self.id)?;
        check_rights(&self.rights)?;
        self.secrets().try_for_each(|(secret, _)| check_secret(secret))?;
        if self.old_secret.as_ref().is_some_and(|old| old.secret == self.secret) {
            return Err(KeyError("the old secret and the new one are the same".into()));
        }
        // The servers would serve those rights, and ignore the policy.
        if !self.policies.is_empty() && self.rights != Rights::default() {
            return Err(KeyError("a key has either an S3 policy or other rights".into()));
        }
        Ok(())
    }

    /// Gives it a new secret, which is random for `None`. The present one works until `old_expires_ms`, or until it is removed.
    ///
    /// It fails while an earlier secret still works, because clients may depend on that one.
    pub fn add_secret(
        &mut self,
        secret: Option<Secret>,
        old_expires_ms: Option<u64>,
        now_ms: u64,
    ) -> Result<(), KeyError> {
        let secret = secret.unwrap_or_else(generate_secret);
        check_secret(&secret)?;
        if self.has_secret(&secret) {
            return Err(KeyError(format!("the key {:?} has this secret already", self.name)));
        }
        if self.old_secret.as_ref().is_some_and(|old| old.expires_ms.is_none_or(|expires_ms| now_ms < expires_ms)) {
            return Err(KeyError(format!("the key {:?} has two secrets already", self.name)));
        }
        self.old_secret = Some(OldSecret::new(std::mem::replace(&mut self.secret, secret), old_expires_ms));
        Ok(())
    }

    /// Returns its secrets, the newest first. Each has the time from which it is refused, by its own expiry or by the key's.
    pub fn secrets(&self) -> impl Iterator<Item = (&Secret, Option<u64>)> {
        let earliest = |own: Option<u64>| own.into_iter().chain(self.expires_ms).min();
        let old = self.old_secret.as_ref().map(|old| (&old.secret, earliest(old.expires_ms)));
        [(&self.secret, self.expires_ms)].into_iter().chain(old)
    }

    /// Returns whether this is one of its secrets, even an expired one.
    pub fn has_secret(&self, secret: &Secret) -> bool {
        self.secrets().any(|(own, _)| own == secret)
    }

    /// Returns whether a client with this secret is served at this time.
    pub fn accepts(&self, secret: &Secret, now_ms: u64) -> bool {
        self.secrets().any(|(own, expires_ms)| own == secret && expires_ms.is_none_or(|expires_ms| now_ms < expires_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_a_harmless_file_name() {
        for name in ["", "..", "../x", "-x", "a b", "é", &"x".repeat(65)] {
            assert!(KeyRecord::generate(name, Rights::default()).is_err(), "{name}");
        }
    }

    #[test]
    fn an_old_secret_ends_at_its_own_expiry_or_at_that_of_the_key() {
        let mut key = KeyRecord::generate("app", Rights::default()).unwrap();
        let old = key.secret.clone();
        key.add_secret(None, Some(10), 0).unwrap();
        let new = key.secret.clone();
        let accepted = |key: &KeyRecord, now_ms| [&old, &new].map(|secret| key.accepts(secret, now_ms));
        assert_eq!([accepted(&key, 9), accepted(&key, 10)], [[true, true], [false, true]]);
        key.expires_ms = Some(5);
        assert_eq!([accepted(&key, 4), accepted(&key, 5)], [[true, true], [false, false]]);
        assert!(!key.accepts(&Secret::new("other"), 0));
    }

    #[test]
    fn a_third_secret_waits_until_the_first_has_ended() {
        let mut key = KeyRecord::generate("app", Rights::default()).unwrap();
        let first = key.secret.clone();
        key.add_secret(None, Some(10), 0).unwrap();
        assert!(key.add_secret(None, None, 9).is_err());
        assert!(key.add_secret(Some(first.clone()), None, 10).is_err());
        key.add_secret(None, None, 10).unwrap();
        assert!(!key.has_secret(&first) && key.add_secret(None, None, u64::MAX).is_err());
    }

    #[test]
    fn a_policy_excludes_rights() {
        let mut key = KeyRecord::generate("app", Rights::default()).unwrap();
        key.policies.push("{}".into());
        assert_eq!(key.check(), Ok(()));
        key.rights.read.push("b/".into());
        assert!(key.check().is_err());
    }
}
