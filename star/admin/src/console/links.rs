//! Signs share links with the secret that the caller has signed in with. A link ends with that secret.

use std::time::Duration;

use hyper::Method;
use serde_json::{Value, json};

use super::{
    Caller, Error, Request, State,
    gateway::{Session, target},
    s3,
};

/// The types that a link shows in the browser. None of them runs script on the gateway's origin, which may be the console's too.
const SHOWN_TYPES: [&str; 11] = [
    "application/pdf",
    "audio/mpeg",
    "audio/ogg",
    "image/avif",
    "image/gif",
    "image/jpeg",
    "image/png",
    "image/webp",
    "text/plain",
    "video/mp4",
    "video/webm",
];

/// Returns the address of this process's gateway, if it has one, and whether the caller has a key to sign with.
pub(super) async fn defaults(state: &State, caller: &Caller, request: &Request) -> Result<Value, Error> {
    Session::open(state, caller, request).await?;
    Ok(json!({"endpoint": state.options.s3_endpoint, "has_key": !matches!(caller, Caller::Anonymous)}))
}

pub(super) async fn create(state: &State, caller: &Caller, request: &Request) -> Result<Value, Error> {
    if matches!(caller, Caller::Anonymous) {
        return Err(Error::bad_request(
            "a link is signed with a key, and this cluster has none. Use the console of `star s3`",
        ));
    }
    let session = Session::open(state, caller, request).await?;
    let seconds =
        request.required("seconds")?.parse().map_err(|_| Error::bad_request("the lifetime is not a number"))?;
    let object = s3::successful(session.send(Method::HEAD, &target(request)?).await?).await?;
    let stored_type = object.headers().get("content-type").and_then(|value| value.to_str().ok()).unwrap_or_default();
    let stored_type = stored_type.split(';').next().unwrap_or_default().trim();
    // The link fixes the type, because the object may be replaced by a web page later.
    let mut parameters = match SHOWN_TYPES.into_iter().find(|kind| kind.eq_ignore_ascii_case(stored_type)) {
        Some("text/plain") => vec![("response-content-type", "text/plain; charset=utf-8")],
        Some(kind) => vec![("response-content-type", kind)],
        None => {
            vec![("response-content-type", "application/octet-stream"), ("response-content-disposition", "attachment")]
        }
    };
    let query = request.parameter("query").unwrap_or_default();
    let version = form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == "versionId");
    parameters.extend(version.iter().map(|(_, id)| ("versionId", &**id)));
    let endpoint = request.required("endpoint")?;
    let bucket = request.required("bucket")?;
    let key = request.required("key")?;
    let url = star_s3::share::link(&session.key, &endpoint, &bucket, &key, &parameters, Duration::from_secs(seconds));
    let url = url.map_err(|error| Error::bad_request(error.message()))?;
    Ok(json!({"url": url, "secret_expires_ms": session.expires_ms}))
}
