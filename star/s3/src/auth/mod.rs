//! Authentication: signatures in headers, URLs and forms.

mod access_key;
pub(crate) mod claim;
mod keys;
pub(crate) mod post_policy;
mod session;
mod v2;
pub(crate) mod v4;

use std::sync::Arc;

use subtle::ConstantTimeEq;

pub(crate) use self::session::TemporaryKey;
pub use self::{access_key::AccessKey, keys::Keys};
use crate::{
    body::checksum::{Algorithm, Hasher},
    error::{Code, Result, ensure},
    http::{
        Request, query,
        text::{DAY_MS, iso_time},
    },
};

/// How far a request's time may be from the gateway's.
const SKEW_MS_MAX: u64 = 15 * 60_000;
/// How long a URL of version 4 may be valid.
const URL_LIFETIME_MS_MAX: u64 = 7 * DAY_MS;
const TOKEN_HEADER: &str = "x-amz-security-token";

/// Who has signed a request.
#[derive(Debug, Default)]
pub(crate) struct Identity {
    /// `None` if it is not signed.
    pub(crate) key: Option<Arc<AccessKey>>,
    /// Verifies the signatures of the body's chunks, in version 4.
    pub(crate) chain: Option<v4::Chain>,
}

/// Verifies a request's signature, and turns the `x-amz-` parameters of a presigned URL into headers.
pub(crate) fn authenticate(request: &mut Request, keys: &Keys, now_ms: u64) -> Result<Identity> {
    let in_url = ["X-Amz-Signature", "Signature"].map(|name| request.parameter(name).is_some());
    match (request.header("authorization").map(|value| value.starts_with("AWS ")), in_url) {
        (Some(false), [false, false]) => v4::verify_header(request, keys, now_ms),
        (Some(true), [false, false]) => v2::verify_header(request, keys, now_ms),
        (None, [true, false]) => {
            let identity = v4::verify_url(request, keys, now_ms)?;
            move_parameters(request).map(|()| identity)
        }
        // Version 2 signs these parameters as headers.
        (None, [false, true]) => move_parameters(request).and_then(|()| v2::verify_url(request, keys, now_ms)),
        (None, [false, false]) => Ok(Identity::default()),
        _ => Err(Code::InvalidArgument.because("the request has more than one signature")),
    }
}

/// Returns the key that has signed a request, with its present rights. Fails if its secret is revoked or has expired.
pub(crate) fn renew(request: &Request, key: &AccessKey, keys: &Keys, now_ms: u64) -> Result<Arc<AccessKey>> {
    let id = key.session.as_ref().map_or(&key.id, |session| &session.id);
    let has_secret = |found: &AccessKey| {
        ensure!(found.secret == key.secret, AccessDenied, "the secret of the key {id} is revoked");
        Ok(())
    };
    keys.verify(keys.signer(id, token(request), now_ms)?, now_ms, has_secret).map(|(key, ())| key)
}

/// Returns the session token of a temporary key.
fn token(request: &Request) -> Option<&str> {
    request.header(TOKEN_HEADER).or_else(|| request.parameter("X-Amz-Security-Token"))
}

fn move_parameters(request: &mut Request) -> Result<()> {
    for (name, value) in request.query.clone() {
        let name = name.to_ascii_lowercase();
        // The JavaScript SDK signs the checksum of an empty body into its URLs.
        let algorithm = name.strip_prefix("x-amz-checksum-").and_then(|name| Algorithm::parse(name).ok());
        let is_ignored = algorithm.is_some_and(|algorithm| Hasher::new(algorithm).finish().value == value);
        let is_v2 = request.parameter("Signature").is_some();
        // Version 2 does not sign these as parameters.
        let is_missing = !is_v2 && query::is_repeated_header(&name) && request.header(&name).is_none();
        if name.starts_with("x-amz-") && (!is_ignored || is_v2) || is_missing {
            request.set_header(&name, &value)?;
        }
    }
    Ok(())
}

/// Compares signatures in constant time.
fn check_signature(expected: &str, given: &str) -> Result<()> {
    let is_equal = expected.as_bytes().ct_eq(given.as_bytes()).into();
    ensure!(
        is_equal,
        SignatureDoesNotMatch,
        "the signature is wrong. Check the secret key, and that no proxy changes the request"
    );
    Ok(())
}

fn check_skew(signed_ms: Option<u64>, now_ms: u64) -> Result<()> {
    let signed_ms =
        signed_ms.ok_or_else(|| Code::AccessDenied.because("the request needs a valid x-amz-date or Date header"))?;
    let is_close = signed_ms.abs_diff(now_ms) <= SKEW_MS_MAX;
    ensure!(
        is_close,
        RequestTimeTooSkewed,
        "the request's time is over 15 minutes from the gateway's, {}",
        iso_time(now_ms)
    );
    Ok(())
}
