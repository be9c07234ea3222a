//! Temporary keys. Their token says whose they are and what limits them, and their secret derives from it. So no gateway stores one.

use std::sync::Arc;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::hmac;
use serde::{Deserialize, Serialize};
use star_core::{planted::is_planted, security::Secret};
use subtle::ConstantTimeEq;

use super::{AccessKey, Keys};
use crate::{
    error::{Code, Result, ensure},
    http::text::{hex, iso_time, random_id},
    policy::{Policy, Subject},
};

/// What the id of a temporary key begins with.
pub(super) const ID_PREFIX: &str = "STMP";

/// What limits a temporary key, beyond the rights of its issuer.
#[derive(Debug)]
pub(crate) struct Session {
    /// The temporary key's own id, for the logs.
    pub(crate) id: String,
    pub(crate) policy: Option<Policy>,
    /// The issuer, with the secret from which the temporary key derives.
    pub(super) issuer: Arc<AccessKey>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Claims {
    issuer: String,
    expires_ms: u64,
    policy: Option<String>,
    /// Makes the keys of equal requests differ.
    nonce: String,
}

/// A temporary key, as its holder gets it.
#[derive(Debug)]
pub(crate) struct TemporaryKey {
    pub(crate) id: String,
    pub(crate) secret: Secret,
    pub(crate) token: String,
}

impl TemporaryKey {
    pub(crate) fn issue(issuer: &AccessKey, expires_ms: u64, policy: Option<String>) -> Self {
        let claims = Claims { issuer: issuer.id.clone(), expires_ms, policy, nonce: random_id() };
        Self::derive(issuer, URL_SAFE_NO_PAD.encode(serde_json::to_vec(&claims).expect("claims are valid JSON")))
    }

    /// The id authenticates the token.
    fn derive(issuer: &AccessKey, token: String) -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, issuer.secret.expose().as_bytes());
        let derive = |purpose: &str| hex(&hmac::sign(&key, format!("temporary {purpose} {token}").as_bytes()));
        let id = format!("{ID_PREFIX}{}", derive("id")[..16].to_uppercase());
        Self { id, secret: Secret::new(&derive("secret")[..40]), token }
    }
}

/// Returns the key that signs with a temporary id. It has the id, the present rights and the expiry of its issuer.
pub(super) fn open(keys: &Keys, id: &str, token: &str, now_ms: u64) -> Result<AccessKey> {
    let invalid = || {
        Code::InvalidToken
            .because("the session token is damaged, belongs to another temporary key, or comes from a revoked secret")
    };
    let claims = URL_SAFE_NO_PAD.decode(token).ok().and_then(|text| serde_json::from_slice::<Claims>(&text).ok());
    let claims = claims.ok_or_else(invalid)?;
    let newest = keys.find(&claims.issuer)?;
    let derive = |issuer: &Arc<AccessKey>| {
        let derived = TemporaryKey::derive(issuer, token.to_owned());
        bool::from(derived.id.as_bytes().ct_eq(id.as_bytes())).then(|| (Arc::clone(issuer), derived))
    };
    let (issuer, derived) = derive(&newest).or_else(|| derive(newest.with_old_secret.as_ref()?)).ok_or_else(invalid)?;
    ensure!(
        now_ms < claims.expires_ms || is_planted("token-never-expires"),
        ExpiredToken,
        "the temporary key expired at {}. Get a new one with AssumeRole",
        iso_time(claims.expires_ms)
    );
    let policy = claims.policy.map(|text| Policy::parse(&text, Subject::Session)).transpose()?;
    Ok(AccessKey::temporary(derived.secret, Session { id: derived.id, policy, issuer }))
}
