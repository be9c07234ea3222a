//! The keys that may sign requests.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::RwLock;
use star_core::{
    Clock, Time,
    security::{RevokedSecrets, UseRecorder},
};

use super::{AccessKey, session};
use crate::error::{Code, Result, S3Error, ensure};

/// A gateway's keys. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Keys(Arc<RwLock<State>>);

#[derive(Debug, Default)]
struct State {
    fixed: BTreeMap<String, Arc<AccessKey>>,
    of_cluster: BTreeMap<String, Arc<AccessKey>>,
    confirmed_until: Option<Time>,
    confirmations: u64,
    uses: UseRecorder,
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

    /// Removes the keys of [`Self::fixed`] whose secrets the cluster has revoked, and returns their ids.
    pub fn remove_revoked(&self, revoked: &RevokedSecrets) -> Vec<String> {
        self.0.write().fixed.extract_if(.., |_, key| revoked.contains(&key.secret)).map(|(id, _)| id).collect()
    }

    /// Lets the cluster's keys be used until this time. Later requests get status 503, because their key may be revoked.
    pub fn confirm(&self, until: Time) {
        let mut state = self.0.write();
        state.confirmed_until = Some(until);
        state.confirmations += 1;
    }

    /// Returns what collects the uses of the cluster's keys.
    pub fn uses(&self) -> UseRecorder {
        self.0.read().uses.clone()
    }

    /// Runs `verify`. If the key or its secret is unknown or unconfirmed, runs it again after the next whole poll: it may be new.
    pub(crate) async fn with_current<T>(&self, mut verify: impl FnMut(&Self) -> Result<T>) -> Result<T> {
        const WAIT_MAX: Duration = Duration::from_secs(3);
        let result = verify(self);
        let confirmations = || self.0.read().confirmations;
        let may_be_new = |error: &S3Error| {
            error.may_be_new_secret || [Code::InvalidAccessKeyId, Code::SlowDown].contains(&error.code)
        };
        if !result.as_ref().is_err_and(may_be_new) {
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

    /// Checks a signature with each secret of a [`Self::signer`]. Returns the key with the right secret, and the result of `check`.
    pub(super) fn verify<T>(
        &self,
        mut key: Arc<AccessKey>,
        now_ms: u64,
        check: impl Fn(&AccessKey) -> Result<T>,
    ) -> Result<(Arc<AccessKey>, T)> {
        let mut result = check(&key);
        if result.is_err()
            && let Some(old) = key.with_old_secret.clone()
        {
            result = check(&old);
            key = old;
        }
        let checked = result.map_err(|error| S3Error { may_be_new_secret: key.is_of_cluster(), ..error })?;
        // Only the holder of the secret learns of the expiry.
        key.check_expiry(now_ms)?;
        let used = key.session.as_ref().map_or(&key, |session| &session.issuer);
        if used.count_use(now_ms) {
            self.uses().record(&used.id, &used.secret);
        }
        Ok((key, checked))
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
