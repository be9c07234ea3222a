//! The keys that may sign requests.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::{Mutex, RwLock};
use ring::hmac;
use star_core::{
    Clock, Time,
    security::{Rights, Secret},
};

use super::session::{self, Session};
use crate::error::{Code, Result, ensure};

/// A key with its rights, which apply to names of the form `bucket/key`.
#[derive(Debug)]
#[non_exhaustive]
pub struct AccessKey {
    pub(crate) id: String,
    pub(super) secret: Secret,
    pub(crate) rights: Rights,
    /// Set for a temporary key, which has the id of its issuer here.
    pub(crate) session: Option<Session>,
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
        Self { id, secret, rights, session: None, derived: Mutex::default() }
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

/// A gateway's keys. Clones share them.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Keys(Arc<RwLock<State>>);

#[derive(Debug, Default)]
struct State {
    fixed: BTreeMap<String, Arc<AccessKey>>,
    of_cluster: BTreeMap<String, Arc<AccessKey>>,
    confirmed_until: Option<Time>,
    confirmations: u64,
}

impl State {
    fn check_current(&self) -> Result<()> {
        let is_current = self.confirmed_until.map_or(self.of_cluster.is_empty(), |until| Clock.now() < until);
        ensure!(
            is_current,
            SlowDown,
            "the gateway cannot confirm the cluster's keys, because it does not reach the control plane"
        );
        Ok(())
    }
}

fn by_id(keys: Vec<AccessKey>) -> BTreeMap<String, Arc<AccessKey>> {
    keys.into_iter().map(|key| (key.id.clone(), Arc::new(key))).collect()
}

impl Keys {
    /// Returns keys that stay valid.
    pub fn fixed(keys: Vec<AccessKey>) -> Self {
        Self(Arc::new(RwLock::new(State { fixed: by_id(keys), ..State::default() })))
    }

    /// Sets the cluster's keys. Each removes a fixed key with its id, which would otherwise outlast its revocation.
    pub fn replace(&self, keys: Vec<AccessKey>) {
        let keys = by_id(keys);
        let mut state = self.0.write();
        state.fixed.retain(|id, _| !keys.contains_key(id));
        state.of_cluster = keys;
    }

    /// Removes a key of [`Self::fixed`].
    pub fn remove_fixed(&self, id: &str) {
        self.0.write().fixed.remove(id);
    }

    /// Lets the cluster's keys be used until this time. Later requests get status 503, because their key may be revoked.
    pub fn confirm(&self, until: Time) {
        let mut state = self.0.write();
        state.confirmed_until = Some(until);
        state.confirmations += 1;
    }

    /// Runs `verify`. If the key is unknown or unconfirmed, runs it again after the next whole poll: the key may just have been added.
    pub(crate) async fn with_current<T>(&self, mut verify: impl FnMut(&Self) -> Result<T>) -> Result<T> {
        const WAIT_MAX: Duration = Duration::from_secs(3);
        let result = verify(self);
        let confirmations = || self.0.read().confirmations;
        if !result.as_ref().is_err_and(|error| [Code::InvalidAccessKeyId, Code::SlowDown].contains(&error.code)) {
            return result;
        }
        let before = confirmations();
        let deadline = Clock.now() + WAIT_MAX;
        while before > 0 && confirmations() < before + 2 && Clock.now() < deadline {
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
        verify(self)
    }

    /// Fails if requests with the cluster's keys would.
    pub(crate) fn check_usable(&self) -> Result<()> {
        let state = self.0.read();
        if state.of_cluster.is_empty() { Ok(()) } else { state.check_current() }
    }

    /// Returns the key that signs with this id: a temporary one, or else one of [`Self::find`]. The latter ignores the token.
    pub(super) fn signer(&self, id: &str, token: Option<&str>, now_ms: u64) -> Result<Arc<AccessKey>> {
        match (self.find(id), token) {
            (Err(_), Some(token)) if id.starts_with(session::ID_PREFIX) => {
                session::open(self, id, token, now_ms).map(Arc::new)
            }
            (found, _) => found,
        }
    }

    pub(crate) fn find(&self, id: &str) -> Result<Arc<AccessKey>> {
        let state = self.0.read();
        if let Some(key) = state.fixed.get(id) {
            return Ok(Arc::clone(key));
        }
        state.check_current()?;
        state
            .of_cluster
            .get(id)
            .cloned()
            .ok_or_else(|| Code::InvalidAccessKeyId.because("the access key is unknown or revoked"))
    }
}
