//! Signature version 2, with which boto3 still presigns URLs and forms.

use base64::{Engine, engine::general_purpose::STANDARD};
use ring::hmac;

use super::{AccessKey, Identity, Keys, check_signature, check_skew, token};
use crate::{
    api::SUBRESOURCES,
    error::{Code, Result, ensure},
    http::{Request, text::parse_http_time},
};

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

    // Every parameter that selects an operation is signed, so that a URL allows only one.
    let is_signed = |name: &str| {
        SUBRESOURCES.contains(&name) || ["partNumber", "versionId"].contains(&name) || name.starts_with("response-")
    };
    let mut query = String::new();
    for (name, value) in request.query.iter().filter(|(name, _)| is_signed(name)) {
        // Values are signed decoded, so one could contain the parameter that follows it.
        let is_ambiguous = value.split('&').skip(1).any(|rest| rest.split('=').next().is_some_and(is_signed));
        ensure!(
            !is_ambiguous && !name.contains(['&', '=']),
            InvalidArgument,
            "the parameter {name:?} needs signature version 4"
        );
        query.extend([if query.is_empty() { "?" } else { "&" }, name, if value.is_empty() { "" } else { "=" }, value]);
    }
    let check = |slash| check_signature(&sign(&key, &format!("{text}{slash}{query}")), signature);
    // botocore signs a bucket's path with a slash, and sends it without.
    let lacks_slash = request.key.is_empty() && !text.ends_with('/');
    check("").or_else(|error| if lacks_slash { check("/") } else { Err(error) })?;
    Ok(Identity { key: Some(key), chain: None })
}
