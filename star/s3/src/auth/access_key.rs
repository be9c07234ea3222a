//! One key that may sign requests.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use ring::hmac;
use star_core::{
    planted::is_planted,
    security::{KeyRecord, RECORD_USE_EVERY, Rights, Secret},
};
use tracing::warn;

use super::session::Session;
use crate::{
    error::{Code, Result},
    http::text::iso_time,
    policy::{Policy, Subject},
};

/// A key with its rights, which apply to names of the form `bucket/key`.
#[derive(Debug)]
pub struct AccessKey {
    pub(crate) id: String,
    pub(super) secret: Secret,
    pub(crate) rights: Rights,
    /// Each must allow a request. A key that has any has no rights.
    pub(crate) policies: Arc<[Policy]>,
    /// From when this secret is refused, by its own expiry or by the key's.
    pub(crate) expires_ms: Option<u64>,
    /// Whether the secret is the older of two, or derives from that one.
    pub(crate) is_old: bool,
    /// The same key with its old secret, during a rotation.
    pub(super) with_old_secret: Option<Arc<Self>>,
    /// Set for a temporary key, which has the id of its issuer here.
    pub(crate) session: Option<Session>,
    /// When a use of this secret was last recorded. Only the cluster's keys have it.
    recorded_ms: Option<AtomicU64>,
    derived: Mutex<Option<DerivedKey>>,
}

/// The signing key for the scope of the last version 4 signature.
#[derive(Debug)]
struct DerivedKey {
    scope: String,
    key: hmac::Key,
}

impl AccessKey {
    /// Creates a key.
    pub fn new(id: String, secret: Secret, rights: Rights) -> Self {
        Self {
            id,
            secret,
            rights,
            policies: Arc::default(),
            expires_ms: None,
            is_old: false,
            with_old_secret: None,
            session: None,
            recorded_ms: None,
            derived: Mutex::default(),
        }
    }

    /// Returns a client key of the cluster, with its secrets, its expiry and its policies. A policy that is not valid allows nothing.
    pub fn from_record(record: &KeyRecord) -> Self {
        let key = Self::for_secret(record, &record.secret);
        let old =
            record.old_secret.as_ref().map(|old| Self::of_cluster(record, &old.secret, Arc::clone(&key.policies)));
        Self { with_old_secret: old.map(Arc::new), ..key }
    }

    /// Like [`Self::from_record`], with only this secret. If the record lacks that, the key is expired.
    pub fn for_secret(record: &KeyRecord, secret: &Secret) -> Self {
        let parse = |text: &String| {
            Policy::parse(text, Subject::Key).unwrap_or_else(|error| {
                warn!(name = record.name, %error, "a key may do nothing, because this program cannot enforce its policy");
                Policy::default()
            })
        };
        Self::of_cluster(record, secret, record.policies.iter().map(parse).collect())
    }

    fn of_cluster(record: &KeyRecord, secret: &Secret, policies: Arc<[Policy]>) -> Self {
        let rights = if policies.is_empty() { record.rights.clone() } else { Rights::default() };
        let found = record.secrets().find(|(own, _)| *own == secret);
        Self {
            policies,
            expires_ms: found.map_or(Some(0), |(_, expires_ms)| expires_ms),
            is_old: *secret != record.secret,
            recorded_ms: Some(AtomicU64::new(0)),
            ..Self::new(record.id.clone(), secret.clone(), rights)
        }
    }

    /// Returns a temporary key. It ends with the secret of its issuer.
    pub(super) fn temporary(secret: Secret, session: Session) -> Self {
        let issuer = &session.issuer;
        let key = Self {
            policies: Arc::clone(&issuer.policies),
            expires_ms: issuer.expires_ms.filter(|_| !is_planted("token-outlasts-key")),
            is_old: issuer.is_old,
            ..Self::new(issuer.id.clone(), secret, issuer.rights.clone())
        };
        Self { session: Some(session), ..key }
    }

    pub(super) fn is_of_cluster(&self) -> bool {
        self.recorded_ms.is_some()
    }

    pub(crate) fn check_expiry(&self, now_ms: u64) -> Result<()> {
        let Some(expires_ms) = self.expires_ms.filter(|expires_ms| *expires_ms <= now_ms) else { return Ok(()) };
        let what = if self.is_old { "the old secret of the key" } else { "the key" };
        Err(Code::AccessDenied.because(format!("{what} {} expired at {}", self.id, iso_time(expires_ms))))
    }

    /// Notes a use of the secret. Returns whether it is time to record one.
    pub(super) fn count_use(&self, now_ms: u64) -> bool {
        self.recorded_ms.as_ref().is_some_and(|recorded_ms| {
            let last_ms = recorded_ms.load(Relaxed);
            // The clock may have been set back.
            Duration::from_millis(now_ms.abs_diff(last_ms)) >= RECORD_USE_EVERY
                && recorded_ms.compare_exchange(last_ms, now_ms, Relaxed, Relaxed).is_ok()
        })
    }

    /// Returns the signing key for `date/region/s3/aws4_request`.
    pub(super) fn signing_key(&self, scope: &str) -> hmac::Key {
        let mut derived = self.derived.lock();
        derived.take_if(|cached| cached.scope != scope);
        let derive = || {
            let new = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
            let first = new(format!("AWS4{}", self.secret.expose()).as_bytes());
            let key = scope.split('/').fold(first, |key, part| new(hmac::sign(&key, part.as_bytes()).as_ref()));
            DerivedKey { scope: scope.to_owned(), key }
        };
        derived.get_or_insert_with(derive).key.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_use_is_recorded_once_in_an_interval_and_never_for_a_fixed_key() {
        let record = KeyRecord::generate("app", Rights::default()).unwrap();
        let key = AccessKey::from_record(&record);
        let counted = [60_000, 64_999, 65_000, 30_000].map(|now_ms| key.count_use(now_ms));
        assert_eq!(counted, [true, false, true, true]);
        assert!(!AccessKey::new(record.id, record.secret, record.rights).count_use(60_000));
    }

    #[test]
    fn a_damaged_record_allows_nothing() {
        let mut record = KeyRecord::generate("app", Rights::default()).unwrap();
        record.rights.admin = true;
        record.policies.push("{".to_owned());
        let key = AccessKey::from_record(&record);
        assert!(key.policies.len() == 1 && key.rights == Rights::default());
        assert!(AccessKey::for_secret(&record, &Secret::new("other")).check_expiry(0).is_err());
    }
}
