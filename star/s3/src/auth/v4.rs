//! Signature version 4.

use chrono::{DateTime, NaiveDateTime};
use ring::{
    digest::{Digest, SHA256, digest},
    hmac,
};
use star_core::{
    Clock,
    security::{Rights, Secret},
};

use super::{AccessKey, Identity, Keys, SKEW_MS_MAX, URL_LIFETIME_MS_MAX, check_signature, check_skew, token};
use crate::{
    Settings,
    error::{Code, Result, ensure},
    http::{
        Request,
        text::{decode, encode, encode_bytes, encode_path, hex, parse_http_time, query_pairs},
    },
};

pub(super) const ALGORITHM: &str = "AWS4-HMAC-SHA256";
pub(crate) const UNSIGNED_PAYLOAD: &str = "UNSIGNED-PAYLOAD";
pub(crate) const PAYLOAD_HEADER: &str = "x-amz-content-sha256";
const EMPTY_HASH: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";

/// The `x-amz-` headers that need no signature, because they only describe the body's encoding.
const MAY_BE_UNSIGNED: [&str; 3] = [PAYLOAD_HEADER, "x-amz-decoded-content-length", "x-amz-trailer"];

/// The signatures of a request, of its body's chunks and of its trailer. Each covers the one before.
#[derive(Clone, Debug)]
pub(crate) struct Chain {
    key: hmac::Key,
    /// The time and the scope, in two lines.
    context: String,
    previous: String,
}

impl Chain {
    pub(crate) fn new(key: &AccessKey, time: &str, scope: &str, signature: &str) -> Self {
        Self { key: key.signing_key(scope), context: [time, scope].join("\n"), previous: signature.to_owned() }
    }

    fn sign(&self, kind: &str, lines: &[&str]) -> String {
        hex(&hmac::sign(&self.key, [ALGORITHM, kind, "\n", &self.context, "\n", &lines.join("\n")].concat().as_bytes()))
    }

    fn sign_request(&self, canonical: &[u8]) -> String {
        self.sign("", &[&hex(&digest(&SHA256, canonical))])
    }

    pub(crate) fn verify_chunk(&mut self, hash: Digest, signature: &str) -> Result<()> {
        self.previous = self.sign("-PAYLOAD", &[&self.previous, EMPTY_HASH, &hex(&hash)]);
        check_signature(&self.previous, signature)
    }

    pub(crate) fn verify_trailer(&self, lines: &str, signature: &str) -> Result<()> {
        check_signature(&self.sign("-TRAILER", &[&self.previous, &hex(&digest(&SHA256, lines.as_bytes()))]), signature)
    }
}

/// Returns the id and the scope of `id/date/region/s3/aws4_request`. Any region is accepted.
pub(super) fn parse_credential<'a>(credential: &'a str, time: &str, is_for_sts: bool) -> Result<(&'a str, &'a str)> {
    let split = credential.rmatch_indices('/').nth(3).map(|(at, _)| (&credential[..at], &credential[at + 1..]));
    let (id, scope) = split.unwrap_or_default();
    let has_service = scope.ends_with("/s3/aws4_request") || is_for_sts && scope.ends_with("/sts/aws4_request");
    let is_valid = has_service && scope.split('/').next() == time.get(..8);
    ensure!(
        is_valid,
        AuthorizationHeaderMalformed,
        "the credential must be KEY/DATE/REGION/s3/aws4_request, with the request's date"
    );
    Ok((id, scope))
}

fn parse_time(text: &str) -> Option<u64> {
    NaiveDateTime::parse_from_str(text, TIME_FORMAT).ok()?.and_utc().timestamp_millis().try_into().ok()
}

fn format_time(ms: u64) -> String {
    DateTime::from_timestamp_millis(ms as i64).unwrap_or_default().format(TIME_FORMAT).to_string()
}

pub(super) fn verify_header(request: &mut Request, keys: &Keys, now_ms: u64) -> Result<Identity> {
    let list = request.header("authorization").and_then(|value| value.strip_prefix(ALGORITHM)).unwrap_or_default();
    let field = |name| list.split(',').find_map(|field| field.trim().strip_prefix(name));
    let [Some(credential), Some(signed), Some(signature)] = ["Credential=", "SignedHeaders=", "Signature="].map(field)
    else {
        let why = format!("Authorization must be {ALGORITHM} with Credential, SignedHeaders and Signature");
        return Err(Code::AuthorizationHeaderMalformed.because(why));
    };
    let date = || request.header("date").map(|date| parse_http_time(date).map_or_else(|| date.to_owned(), format_time));
    let time = request.header("x-amz-date").map(str::to_owned).or_else(date).unwrap_or_default();
    check_skew(parse_time(&time), now_ms)?;
    let payload = request.header(PAYLOAD_HEADER);
    let has_body = request.header("content-length").is_some_and(|length| length != "0");
    ensure!(
        payload.is_some() || !has_body,
        InvalidRequest,
        "a body needs the header {PAYLOAD_HEADER}: its hash, or {UNSIGNED_PAYLOAD}"
    );
    let identity =
        verify(request, keys, [credential, signed, signature, &time], payload.unwrap_or(EMPTY_HASH), now_ms)?;
    if payload.is_none() {
        request.set_header(PAYLOAD_HEADER, EMPTY_HASH)?;
    }
    Ok(identity)
}

pub(super) fn verify_url(request: &Request, keys: &Keys, now_ms: u64) -> Result<Identity> {
    let field = |name| request.parameter(name).unwrap_or_default();
    let (ALGORITHM, Some(signed_ms), Ok(seconds)) =
        (field("X-Amz-Algorithm"), parse_time(field("X-Amz-Date")), field("X-Amz-Expires").parse::<i64>())
    else {
        return Err(Code::AuthorizationQueryParametersError
            .because("X-Amz-Algorithm, X-Amz-Date or X-Amz-Expires is not valid"));
    };
    let lifetime_ms = u64::try_from(seconds).unwrap_or(0).saturating_mul(1000);
    ensure!(
        lifetime_ms <= URL_LIFETIME_MS_MAX,
        AuthorizationQueryParametersError,
        "a URL may be valid for at most 7 days"
    );
    ensure!(signed_ms <= now_ms + SKEW_MS_MAX, AccessDenied, "the URL is not valid yet");
    ensure!(now_ms < signed_ms + lifetime_ms, AccessDenied, "the URL has expired");
    let fields = ["X-Amz-Credential", "X-Amz-SignedHeaders", "X-Amz-Signature", "X-Amz-Date"].map(field);
    let in_header = request.header(PAYLOAD_HEADER).filter(|_| fields[1].contains(PAYLOAD_HEADER));
    let payload = request.parameter("X-Amz-Content-Sha256").or(in_header).unwrap_or(UNSIGNED_PAYLOAD);
    verify(request, keys, fields, payload, now_ms)
}

fn verify(
    request: &Request,
    keys: &Keys,
    [credential, signed, signature, time]: [&str; 4],
    payload: &str,
    now_ms: u64,
) -> Result<Identity> {
    let (id, scope) = parse_credential(credential, time, request.is_for_sts())?;
    let key = keys.signer(id, token(request), now_ms)?;
    let mut names: Vec<_> = signed.split(';').collect();
    names.sort_unstable();
    // Repeated names would multiply the size of the canonical request.
    let is_canonical = names.is_sorted_by(|one, next| one < next) && !signed.contains(char::is_uppercase);
    ensure!(is_canonical, AuthorizationHeaderMalformed, "the signed headers must be distinct, and in lower case");
    let special = request.header_names().filter(|name| name.starts_with("x-amz-") && !MAY_BE_UNSIGNED.contains(name));
    for name in special.chain(["host"]) {
        ensure!(names.binary_search(&name).is_ok(), AccessDenied, "the header {name} is not signed");
    }
    let check = |chain: &Chain, path: &str, sorts_values: bool| {
        let text = canonical_of(request, path, signed, payload, sorts_values);
        // A client that sends Latin-1 signs either the text or its bytes.
        check_signature(&chain.sign_request(text.as_bytes()), signature).or_else(|error| {
            let bytes = as_received(request, &text).ok_or(error)?;
            check_signature(&chain.sign_request(&bytes), signature)
        })
    };
    let (key, chain) = keys.verify(key, now_ms, |key| {
        let chain = Chain::new(key, time, scope, signature);
        // Some clients and proxies encode fewer characters than were signed.
        let path = request.uri.path();
        let checked = check(&chain, path, true).or_else(|_| check(&chain, &encode_path(&decode(path)?), true));
        // MinIO's clients sign the repeated parameter of the listen call in the order of the URL.
        let is_listen = request.parameter("events").is_some();
        checked.or_else(|error| if is_listen { check(&chain, path, false) } else { Err(error) })?;
        Ok(chain)
    })?;
    Ok(Identity { key: Some(key), chain: Some(chain) })
}

/// Returns a canonical request with the headers that arrived in Latin-1 in that encoding again; `None` if there are none.
fn as_received(request: &Request, canonical: &str) -> Option<Vec<u8>> {
    request.latin1_headers.first()?;
    let encode_line = |line: &str| {
        let name = line.split(':').next().unwrap_or_default();
        if request.latin1_headers.iter().any(|header| header == name) {
            line.chars().map(|character| u8::try_from(character).ok()).collect()
        } else {
            Some(line.as_bytes().to_vec())
        }
    };
    canonical.split_inclusive('\n').map(encode_line).collect::<Option<Vec<Vec<u8>>>>().map(|lines| lines.concat())
}

/// Encodes a query in the order that a signature needs.
pub(crate) fn encode_query<T: AsRef<[u8]>>(parameters: impl Iterator<Item = (T, T)>) -> String {
    encode_sorted(parameters, true)
}

fn encode_sorted<T: AsRef<[u8]>>(parameters: impl Iterator<Item = (T, T)>, sorts_values: bool) -> String {
    let mut query: Vec<_> =
        parameters.map(|(name, value)| (encode_bytes(name.as_ref()), encode_bytes(value.as_ref()))).collect();
    query.sort_by(|one, other| if sorts_values { one.cmp(other) } else { one.0.cmp(&other.0) });
    let mut text = String::new();
    for (index, (name, value)) in query.iter().enumerate() {
        text.extend([if index == 0 { "" } else { "&" }, name.as_str(), "=", value.as_str()]);
    }
    text
}

/// Returns the canonical request. `push_value` appends the value of one of the `signed` headers.
fn canonical(
    [method, path, query]: [&str; 3],
    signed: &str,
    payload: &str,
    push_value: impl Fn(&str, &mut String),
) -> String {
    let mut text = String::with_capacity(512);
    text.extend([method, "\n", path, "\n", query]);
    for name in signed.split(';') {
        text.extend(["\n", name, ":"]);
        push_value(name, &mut text);
    }
    text.extend(["\n\n", signed, "\n", payload]);
    text
}

fn canonical_of(request: &Request, path: &str, signed: &str, payload: &str, sorts_values: bool) -> String {
    // The signature also covers the parameters that a read ignores.
    let is_in_url = request.parameter("X-Amz-Signature").is_some();
    let parameters = query_pairs(request.uri.query().unwrap_or_default());
    let query =
        encode_sorted(parameters.filter(|(name, _)| !(is_in_url && name[..] == *b"X-Amz-Signature")), sorts_values);
    canonical([request.method.as_str(), path, &query], signed, payload, |name, text| {
        for (index, value) in request.values(name).enumerate() {
            text.push_str(if index == 0 { "" } else { "," });
            value
                .split_ascii_whitespace()
                .enumerate()
                .for_each(|(index, word)| text.extend([if index == 0 { "" } else { " " }, word]));
        }
    })
}

/// Returns the time and the scope of a new signature.
fn time_and_scope(now_ms: u64, region: &str) -> (String, String) {
    let time = format_time(now_ms);
    let scope = format!("{}/{region}/s3/aws4_request", &time[..8]);
    (time, scope)
}

/// Adds the headers that sign a request. `headers` must have `host`, no name twice, and `content-md5` if there is a body.
///
/// `request` is the method, the encoded path and the encoded query.
pub(crate) fn sign_headers(
    key: &AccessKey,
    request: [&str; 3],
    region: &str,
    now_ms: u64,
    headers: &mut Vec<(&'static str, String)>,
) {
    let (time, scope) = time_and_scope(now_ms, region);
    let chain = Chain::new(key, &time, &scope, "");
    let has_body = headers.iter().any(|(name, _)| *name == "content-md5");
    let payload = if has_body { UNSIGNED_PAYLOAD } else { EMPTY_HASH };
    headers.extend([(PAYLOAD_HEADER, payload.to_owned()), ("x-amz-date", time)]);
    headers.sort();
    // Proxies may change the other headers.
    let names = headers
        .iter()
        .map(|(name, _)| *name)
        .filter(|name| ["content-md5", "host"].contains(name) || name.starts_with("x-amz-"));
    let signed = names.collect::<Vec<_>>().join(";");
    let text = canonical(request, &signed, payload, |name, text| {
        text.extend(headers.iter().filter(|(other, _)| *other == name).map(|(_, value)| value.as_str()));
    });
    let signature = chain.sign_request(text.as_bytes());
    let value = format!("{ALGORITHM} Credential={}/{scope}, SignedHeaders={signed}, Signature={signature}", key.id);
    headers.push(("authorization", value));
}

/// Adds a signature for one hour to a percent-encoded path and query, for tests. It covers no header but `host`.
pub fn presign(method: &str, host: &str, path_and_query: &str, id: &str, secret: &str) -> String {
    let key = AccessKey::new(id.to_owned(), Secret::new(secret), Rights::default());
    sign_target(method, host, path_and_query, &key, 3600).expect("a valid request")
}

/// Adds a signature for some seconds to a percent-encoded path and query. It covers no header but `host`.
pub(crate) fn sign_target(
    method: &str,
    host: &str,
    path_and_query: &str,
    key: &AccessKey,
    seconds: u64,
) -> Result<String> {
    let (time, scope) = time_and_scope(Clock.unix_ms(), "us-east-1");
    let target = format!(
        "{path_and_query}{}X-Amz-Algorithm={ALGORITHM}&X-Amz-Credential={}&X-Amz-Date={time}&X-Amz-Expires={seconds}&X-Amz-SignedHeaders=host",
        if path_and_query.contains('?') { '&' } else { '?' },
        encode(&format!("{}/{scope}", key.id)),
    );
    let head = hyper::Request::builder().method(method).uri(&target).header("host", host).body(());
    let head = head.map_err(|error| Code::InvalidURI.because(error.to_string()))?;
    let request = Request::new(head.into_parts().0, &Settings::default())?;
    let canonical = canonical_of(&request, request.uri.path(), "host", UNSIGNED_PAYLOAD, true);
    Ok(format!("{target}&X-Amz-Signature={}", Chain::new(key, &time, &scope, "").sign_request(canonical.as_bytes())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signed_headers_match_an_independent_signer() {
        let key = AccessKey::new("id".to_owned(), Secret::new("secret"), Rights::default());
        let query = encode_query([("versionId", "1/2"), ("acl", "")].into_iter());
        let mut headers = vec![("user-agent", "test".to_owned()), ("host", "s3.test".to_owned())];
        sign_headers(&key, ["GET", &encode_path("/b/a b"), &query], "eu", 1_767_225_600_000, &mut headers);
        let expected = "AWS4-HMAC-SHA256 Credential=id/20260101/eu/s3/aws4_request, \
            SignedHeaders=host;x-amz-content-sha256;x-amz-date, \
            Signature=5c588bb595d9d5ee420a016f03eca3fce43120f37b8224290664915cfa1a1496";
        assert_eq!(headers.last(), Some(&("authorization", expected.to_owned())));
    }
}
