//! The security token service: `AssumeRole` and `GetCallerIdentity`.

use std::{collections::BTreeMap, ops::RangeInclusive};

use ring::digest::{SHA256, digest};
use star_core::Clock;

use crate::{
    AccessKey,
    access_log::Record,
    auth::{TemporaryKey, v4::PAYLOAD_HEADER},
    body::Source,
    error::{Code, Result, S3Error, ensure},
    http::{
        Request, Response,
        text::{hex, iso_time, parse_query},
        xml::Element,
    },
    policy::{self, Policy, Subject},
    server::{Worker, metrics::OTHER},
};

const FORM_BYTES_MAX: usize = 64 << 10;
/// The token contains the policy, and must fit a request's headers or URL. It is measured without white space.
const POLICY_BYTES_MAX: usize = 8 << 10;
const DEFAULT_SECONDS: u64 = 3600;
const SECONDS: RangeInclusive<u64> = 1..=7 * 86_400;
/// Star has one account.
pub(super) const ACCOUNT: &str = "000000000000";

/// The parameters of `AssumeRole` that cannot limit a key, because Star has no roles.
const WITHOUT_EFFECT: [&str; 7] =
    ["ExternalId", "RoleArn", "RoleSessionName", "SourceIdentity", "Tags", "TransitiveTagKeys", "Version"];

type Parameters = BTreeMap<String, String>;

pub(super) async fn respond(
    worker: &Worker,
    mut request: Request,
    source: &mut Source,
    record: &Record,
) -> Result<Response> {
    // Nobody is authenticated yet, so single bytes must not keep the connection open.
    let form = tokio::time::timeout(worker.shared.settings.idle_timeout, read_form(source)).await;
    let form = form.unwrap_or_else(|_| Err(Code::RequestTimeout.because("the form took too long")))?;
    record.set_operation(operation_name(&request, &form));
    // With this hash, the signature covers the form.
    request.set_header(PAYLOAD_HEADER, &hex(&digest(&SHA256, &form)))?;
    let is_signed = request.header("authorization").is_some_and(|value| !value.starts_with("AWS "));
    ensure!(is_signed, AccessDenied, "a request to STS needs a signature of version 4 in its headers");
    let identity = super::authenticate(worker, &mut request, record).await?;
    let key = identity.key.ok_or_else(|| Code::AccessDenied.because("the request is not signed"))?;
    let is_private = request.is_secure
        || request.client_ip.is_some_and(|address| address.is_loopback())
        || worker.shared.settings.allows_plain_http;

    let mut parameters = Parameters::new();
    for (name, value) in parse_query(&String::from_utf8_lossy(&form))?.into_iter().chain(request.query) {
        ensure!(!parameters.contains_key(&name), InvalidArgument, "the request has the parameter {name:?} twice");
        parameters.insert(name, value);
    }
    let root = match parameters.remove("Action").as_deref() {
        Some("AssumeRole") if !is_private => {
            return Err(Code::AccessDenied.because(
                "the response would send a secret over plain HTTP. Use HTTPS, and name a proxy with --trusted-proxy. \
                 In a trusted network, start the gateway with --allow-plain-http",
            ));
        }
        Some("AssumeRole") => Element::new("AssumeRoleResponse").with(assume_role(&key, parameters, record)?),
        Some("GetCallerIdentity") => Element::new("GetCallerIdentityResponse").with(caller_identity(&key)),
        Some(action) => return Err(S3Error::unsupported(format_args!("the action {action:?}"))),
        None => return Err(Code::InvalidArgument.because("a POST without a bucket needs the parameter Action")),
    };
    Ok(Response::xml(&root.with(Element::new("ResponseMetadata").field("RequestId", ""))))
}

/// Returns the name of the action for the logs, also if the request is refused.
fn operation_name(request: &Request, form: &[u8]) -> &'static str {
    let is_asked = |name: &&str| {
        let mut values = form.split(|byte| *byte == b'&').filter_map(|pair| pair.strip_prefix(b"Action="));
        request.parameter("Action") == Some(*name) || values.any(|value| value == name.as_bytes())
    };
    ["AssumeRole", "GetCallerIdentity"].into_iter().find(is_asked).unwrap_or(OTHER)
}

async fn read_form(source: &mut Source) -> Result<Vec<u8>> {
    let mut form = Vec::new();
    while let Some(bytes) = source.next().await? {
        form.extend_from_slice(&bytes);
        ensure!(form.len() <= FORM_BYTES_MAX, MaxMessageLengthExceeded, "the form exceeds {FORM_BYTES_MAX} bytes");
    }
    Ok(form)
}

fn assume_role(issuer: &AccessKey, mut parameters: Parameters, record: &Record) -> Result<Element> {
    ensure!(issuer.session.is_none(), AccessDenied, "a temporary key cannot get another one");
    let seconds = parameters.remove("DurationSeconds").map_or(Some(DEFAULT_SECONDS), |text| text.parse().ok());
    let seconds = seconds.filter(|seconds| SECONDS.contains(seconds)).ok_or_else(|| {
        Code::InvalidArgument.because(format!("DurationSeconds must be {} to {}", SECONDS.start(), SECONDS.end()))
    })?;
    let policy = parameters.remove("Policy").filter(|text| !text.is_empty()).map(|text| compact(&text)).transpose()?;
    let is_ignored = |name: &str| WITHOUT_EFFECT.contains(&name.split('.').next().unwrap_or_default());
    if let Some((name, _)) = parameters.iter().find(|(name, value)| !is_ignored(name) && !value.is_empty()) {
        return Err(S3Error::unsupported(format_args!("the parameter {name:?} of AssumeRole")));
    }
    let expires_ms = (Clock.unix_ms() + seconds * 1000).min(issuer.expires_ms.unwrap_or(u64::MAX));
    let TemporaryKey { id, secret, token } = TemporaryKey::issue(issuer, expires_ms, policy);
    record.set_issued_key(&id);
    let user = Element::new("AssumedRoleUser").field("Arn", arn(issuer)).field("AssumedRoleId", &id);
    let credentials = Element::new("Credentials")
        .field("AccessKeyId", id)
        .field("SecretAccessKey", secret.expose())
        .field("SessionToken", token)
        .field("Expiration", iso_time(expires_ms));
    Ok(Element::new("AssumeRoleResult").with(user).with(credentials))
}

/// Validates a session's policy, and returns it without white space.
fn compact(text: &str) -> Result<String> {
    Policy::parse(text, Subject::Session)?;
    let compact = policy::compact(text)?;
    ensure!(compact.len() <= POLICY_BYTES_MAX, MalformedPolicy, "a session's policy may have {POLICY_BYTES_MAX} bytes");
    Ok(compact)
}

fn arn(key: &AccessKey) -> String {
    format!("arn:aws:iam::{ACCOUNT}:user/{}", key.id)
}

fn caller_identity(key: &AccessKey) -> Element {
    Element::new("GetCallerIdentityResult").field("Arn", arn(key)).field("UserId", &key.id).field("Account", ACCOUNT)
}

/// Returns an error in the form that clients of STS parse.
pub(super) fn error(error: &S3Error, request_id: &str) -> Response {
    let kind = if error.is_refusal() { "Sender" } else { "Receiver" };
    let inner = Element::new("Error").field("Type", kind).field("Code", format!("{:?}", error.code));
    let root = Element::new("ErrorResponse").with(inner.field("Message", &error.message));
    Response { status: error.code.status(), ..Response::xml(&root.field("RequestId", request_id)) }
}
