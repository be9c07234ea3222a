//! Gets the key that signs requests, and renews a temporary one before it expires.

use std::{
    cell::RefCell,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use bytes::Bytes;
use hyper::{Method, Uri};
use serde_json::Value;
use star_core::{Clock, bounded, security::Secret};
use tokio::{sync::Mutex, task::spawn_blocking};

use super::{
    Access, Element, RequestError, Result, is_transient_refusal,
    pool::{Pool, connector},
};
use crate::{auth::v4::encode_query, http::text::parse_iso_time};

/// How long a service for keys may make no progress.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A key of another server. A temporary one has a session token.
#[derive(Clone, Debug)]
pub struct SigningKey {
    /// The access key.
    pub id: String,
    /// The secret key.
    pub secret: Secret,
    /// The token of a temporary key.
    pub session_token: Option<Secret>,
}

/// The origin of a key. Files are read at each renewal, because Kubernetes replaces them.
#[derive(Clone, Debug)]
pub enum KeySource {
    /// A key that never changes.
    Fixed(SigningKey),
    /// A shell command that prints a key.
    Process(String),
    /// `AssumeRoleWithWebIdentity`.
    WebIdentity {
        /// The URL of the STS server.
        url: String,
        /// The file with the identity's token.
        token_file: PathBuf,
        /// The role's ARN.
        role: String,
        /// The name of the session.
        session: String,
    },
    /// The endpoint of ECS, or of EKS Pod Identity.
    Container {
        /// The endpoint.
        url: String,
        /// The header `Authorization`.
        token: Option<Secret>,
        /// A file that overrides `token`.
        token_file: Option<PathBuf>,
    },
    /// The URL of an instance metadata service, version 2.
    Instance(String),
}

#[derive(Clone)]
struct Cached {
    key: SigningKey,
    expires_ms: u64,
    renew_ms: u64,
}

/// The current key of one client.
#[derive(Default)]
pub(super) struct KeyCache {
    cached: RefCell<Option<Cached>>,
    renewal: Mutex<()>,
}

impl KeyCache {
    /// Returns a key. It renews that after half of its remaining time, so an outage of the source rarely matters.
    pub(super) async fn get(&self, access: &Access) -> Result<SigningKey> {
        let _only_one = self.renewal.lock().await;
        let old = self.cached.borrow().clone();
        let (key, expires_ms) = match old {
            Some(old) if Clock.unix_ms() < old.renew_ms => return Ok(old.key),
            old => match (Box::pin(fetch(access)).await, old) {
                (Ok(new), _) => new,
                (Err(_), Some(old)) if Clock.unix_ms() < old.expires_ms => (old.key, old.expires_ms),
                (Err(error), old) => return Err(explain(&access.keys, error, old.is_some())),
            },
        };
        let renew_ms = Clock.unix_ms().midpoint(expires_ms);
        self.cached.replace(Some(Cached { key: key.clone(), expires_ms, renew_ms }));
        Ok(key)
    }

    /// Makes the next request renew the key, which the server has called expired.
    pub(super) fn expire(&self) {
        if let Some(cached) = &mut *self.cached.borrow_mut() {
            (cached.expires_ms, cached.renew_ms) = (0, 0);
        }
    }

    /// Returns the id of the latest key, which is empty before the first request.
    pub(super) fn id(&self) -> String {
        self.cached.borrow().as_ref().map_or_default(|cached| cached.key.id.clone())
    }
}

fn explain(source: &KeySource, error: RequestError, has_worked: bool) -> RequestError {
    // Most machines have no metadata service.
    let is_transient = has_worked || error.is_transient() && !matches!(source, KeySource::Instance(_));
    let is_refused = matches!(error.refusal(), (status @ 400..500, code) if !is_transient_refusal(status, code));
    let (name, advice) = match source {
        KeySource::Fixed(_) | KeySource::Process(_) => ("credential_process", "Check the profile"),
        KeySource::WebIdentity { .. } => ("the web identity", "Check AWS_ROLE_ARN and AWS_WEB_IDENTITY_TOKEN_FILE"),
        KeySource::Container { .. } => ("the container's endpoint", "Check the AWS_CONTAINER_ variables"),
        KeySource::Instance(_) => {
            ("the instance metadata", "Attach a role, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
        }
    };
    let reason = match error {
        RequestError::Unreachable { address, reason } => format!("cannot connect to {address}: {reason}"),
        RequestError::Refused { status, code, .. } => format!("status {status} {code}"),
        RequestError::Tls(reason) | RequestError::Interrupted(reason) | RequestError::Invalid(reason) => reason,
        other => format!("{other:?}"),
    };
    let message = format!("cannot get a key from {name}: {}. {advice}", reason.trim_end());
    RequestError::NoKey { message, is_transient: is_transient && !is_refused }
}

/// Returns a new key, and the time at which it expires.
async fn fetch(access: &Access) -> Result<(SigningKey, u64)> {
    let json = match &access.keys {
        KeySource::Fixed(key) => return Ok((key.clone(), u64::MAX)),
        KeySource::Process(command) => run(command.clone()).await?,
        KeySource::WebIdentity { url, token_file, role, session } => {
            let token = read_token(token_file)?;
            let action = [("Action", "AssumeRoleWithWebIdentity"), ("Version", "2011-06-15")];
            let identity = [("RoleArn", &**role), ("RoleSessionName", session), ("WebIdentityToken", &token)];
            let form = encode_query(action.into_iter().chain(identity));
            let header = ("content-type", "application/x-www-form-urlencoded".to_owned());
            let document = super::parse_xml(&send(access, Method::POST, url, Some(header), form).await?)?;
            let fields =
                document.child("AssumeRoleWithWebIdentityResult").and_then(|result| result.child("Credentials"));
            return parse_key(|name| fields?.text_of(name));
        }
        KeySource::Container { url, token, token_file } => {
            let from_file = token_file.as_deref().map(read_token).transpose()?;
            let token = from_file.or_else(|| token.as_ref().map(|token| token.expose().to_owned()));
            send(access, Method::GET, url, token.map(|token| ("authorization", token)), String::new()).await?
        }
        KeySource::Instance(url) => {
            let ask = async |method, path: &str, header| {
                let url = format!("{}/latest/{path}", url.trim_end_matches('/'));
                let body = send(access, method, &url, Some(header), String::new()).await?;
                Ok::<_, RequestError>(String::from_utf8_lossy(&body).trim().to_owned())
            };
            let token =
                ask(Method::PUT, "api/token", ("x-aws-ec2-metadata-token-ttl-seconds", "300".to_owned())).await?;
            let header = ("x-aws-ec2-metadata-token", token);
            let roles = "meta-data/iam/security-credentials/";
            let role = ask(Method::GET, roles, header.clone()).await?;
            ask(Method::GET, &format!("{roles}{role}"), header).await?.into_bytes()
        }
    };
    // The parser's message could quote a secret. `parse_key` reports the failure.
    let fields: Value = bounded::json::parse(&json, bounded::json::DOCUMENT_VALUES_MAX).unwrap_or_default();
    parse_key(|name| fields[name].as_str())
}

fn parse_key<'a>(field: impl Fn(&'static str) -> Option<&'a str>) -> Result<(SigningKey, u64)> {
    let lacks = |name| RequestError::Invalid(format!("its response has no valid {name}"));
    let required = |name| field(name).map(str::to_owned).ok_or_else(|| lacks(name));
    let token = field("SessionToken").or_else(|| field("Token")).filter(|token| !token.is_empty());
    let session_token = token.map(|token| Secret::new(token.to_owned()));
    let key =
        SigningKey { id: required("AccessKeyId")?, secret: Secret::new(required("SecretAccessKey")?), session_token };
    Ok((key, field("Expiration").map_or(Some(u64::MAX), parse_iso_time).ok_or_else(|| lacks("Expiration"))?))
}

fn read_token(path: &Path) -> Result<String> {
    let text = bounded::read_text(path).map(|text| text.trim().to_owned());
    text.map_err(|error| RequestError::Invalid(format!("cannot read {}: {error}", path.display())))
}

/// Returns the output of a shell command.
async fn run(command: String) -> Result<Vec<u8>> {
    let run = move || Command::new("sh").args(["-c", &command]).stderr(Stdio::inherit()).output();
    match spawn_blocking(run).await.map_err(std::io::Error::other).flatten() {
        Ok(output) if output.status.success() => Ok(output.stdout),
        Ok(output) => Err(RequestError::Invalid(format!("it has ended with {}", output.status))),
        Err(error) => Err(RequestError::Invalid(format!("cannot run sh: {error}"))),
    }
}

/// Returns the body of a successful response.
async fn send(
    access: &Access,
    method: Method,
    url: &str,
    header: Option<(&'static str, String)>,
    body: String,
) -> Result<Vec<u8>> {
    let invalid = || RequestError::Invalid("its URL must begin with http://HOST or https://HOST".to_owned());
    let url: Uri = url.parse().map_err(|_| invalid())?;
    let (Some(scheme @ ("http" | "https")), Some(host)) = (url.scheme_str(), url.authority()) else {
        return Err(invalid());
    };
    let mut pool = Pool::new((scheme == "https").then(|| connector(access.ca_file.as_deref())).transpose()?, TIMEOUT);
    // A proxy would get the keys of its own machine from the other services.
    pool.proxies = access.proxies.clone().filter(|_| matches!(access.keys, KeySource::WebIdentity { .. }));
    let mut headers = vec![("host", host.to_string()), ("content-length", body.len().to_string())];
    headers.extend(header);
    let target = url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path()));
    let mut response = pool.send(&method, host, &target, &headers, Bytes::from(body)).await?;
    let body = response.read_all().await?;
    if response.status.is_success() {
        return Ok(body);
    }
    let document = Element::parse(&body).unwrap_or_default();
    let code =
        document.child("Error").unwrap_or(&document).text_of("Code").unwrap_or_default().chars().take(100).collect();
    Err(RequestError::Refused { status: response.status.as_u16(), code, message: String::new() })
}
