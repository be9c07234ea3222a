//! Signature version 2, with which boto3 still presigns URLs and forms.

use base64::{Engine, engine::general_purpose::STANDARD};
use ring::hmac;

use super::{AccessKey, Identity, Keys, check_signature, check_skew, token};
use crate::{
    api::{SUBRESOURCES, absent},
    error::{Code, Result, ensure},
    http::{
        Request,
        text::{parse_http_time, query_pairs},
    },
};

/// The parameters that botocore signs even where Star ignores or refuses them.
const ALWAYS_SIGNED: &[&str] = &[
    "accelerate",
    "analytics",
    "cors",
    "defaultObjectAcl",
    "delete",
    "inventory",
    "lifecycle",
    "location",
    "logging",
    "metrics",
    "notification",
    "object-lock",
    "policy",
    "replication",
    "requestPayment",
    "restore",
    "select",
    "select-type",
    "storageClass",
    "torrent",
    "uploads",
    "versioning",
    "versions",
    "website",
];

pub(super) fn sign(key: &AccessKey, text: &str) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, key.secret.expose().as_bytes());
    STANDARD.encode(hmac::sign(&key, text.as_bytes()))
}

pub(super) fn verify_header(request: &Request, keys: &Keys, now_ms: u64) -> Result<Identity> {
    let fields = request.header("authorization").and_then(|value| value.strip_prefix("AWS ")?.rsplit_once(':'));
    let (id, signature) =
        fields.ok_or_else(|| Code::InvalidArgument.because("Authorization must be `AWS KEY:SIGNATURE`"))?;
    let date = request.header("date");
    let own_date = request.header("x-amz-date");
    check_skew(own_date.or(date).and_then(parse_http_time), now_ms)?;
    verify(request, keys, (id, signature), date.filter(|_| own_date.is_none()).unwrap_or_default(), now_ms)
}

pub(super) fn verify_url(request: &Request, keys: &Keys, now_ms: u64) -> Result<Identity> {
    let [id, signature, expires] =
        ["AWSAccessKeyId", "Signature", "Expires"].map(|name| request.parameter(name).unwrap_or_default());
    let expires_ms = expires.parse::<u64>().unwrap_or(0).saturating_mul(1000);
    ensure!(now_ms < expires_ms, AccessDenied, "the URL has expired");
    verify(request, keys, (id, signature), expires, now_ms)
}

/// Returns whether a signature can cover a parameter. It covers all that select an operation, so that a URL allows only one.
fn may_be_signed(name: &str) -> bool {
    SUBRESOURCES.contains(&name)
        || absent::is_parameter(name)
        || ["partNumber", "versionId"].contains(&name)
        || name.starts_with("response-")
        || ALWAYS_SIGNED.contains(&name)
}

/// Returns the signed parameters, sorted by name. Repeated ones keep their order.
fn signed_parameters(request: &Request) -> Vec<(String, String)> {
    let text = |field: &[u8]| String::from_utf8_lossy(field).into_owned();
    let is_used = |name: &str| request.query.binary_search_by(|(found, _)| found.as_str().cmp(name)).is_ok();
    let mut signed: Vec<_> = query_pairs(request.uri.query().unwrap_or_default())
        .map(|(name, value)| (text(&name), text(&value)))
        .filter(|(name, _)| ALWAYS_SIGNED.contains(&name.as_str()) || may_be_signed(name) && is_used(name))
        .collect();
    signed.sort_by(|one, other| one.0.cmp(&other.0));
    signed
}

fn verify(request: &Request, keys: &Keys, (id, signature): (&str, &str), date: &str, now_ms: u64) -> Result<Identity> {
    let key = keys.signer(id, token(request), now_ms)?;
    let mut text =
        format!("{}\n{}\n{}\n{date}\n", request.method, request.joined("content-md5"), request.joined("content-type"));
    let mut names: Vec<_> = request.header_names().filter(|name| name.starts_with("x-amz-")).collect();
    names.sort_unstable();
    names.into_iter().for_each(|name| text.extend([name, ":", &request.joined(name), "\n"]));
    if request.is_virtual_host {
        text.extend(["/", &request.bucket]);
    }
    text.push_str(request.uri.path());

    let mut query = String::new();
    for (name, value) in &signed_parameters(request) {
        // Values are signed decoded, so one could contain the parameter that follows it.
        let is_ambiguous = value.split('&').skip(1).any(|rest| rest.split('=').next().is_some_and(may_be_signed));
        ensure!(
            !is_ambiguous && !name.contains(['&', '=']),
            InvalidArgument,
            "the parameter {name:?} needs signature version 4"
        );
        query.extend([if query.is_empty() { "?" } else { "&" }, name, if value.is_empty() { "" } else { "=" }, value]);
    }
    // botocore signs a bucket's path with a slash, and sends it without.
    let lacks_slash = request.key.is_empty() && !text.ends_with('/');
    let (key, ()) = keys.verify(key, now_ms, |key| {
        let check = |slash| check_signature(&sign(key, &format!("{text}{slash}{query}")), signature);
        check("").or_else(|error| if lacks_slash { check("/") } else { Err(error) })
    })?;
    Ok(Identity { key: Some(key), chain: None })
}
