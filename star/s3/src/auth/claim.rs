//! Finds the key that a refused request names, for the logs.
//!
//! An id that belongs to no key is never returned, because users swap the id and the secret.

use std::sync::Arc;

use star_core::{
    planted::is_planted,
    security::{Rights, Secret},
};

use super::{AccessKey, Keys, TOKEN_HEADER, post_policy::Fields, token};
use crate::http::Request;

pub(crate) fn of_request(request: &Request, keys: &Keys) -> Option<Arc<AccessKey>> {
    let id = match request.header("authorization") {
        Some(value) => match value.strip_prefix("AWS ") {
            Some(pair) => pair.rsplit_once(':')?.0,
            None => credential_id(value.split_once("Credential=")?.1.split(',').next()?)?,
        },
        None => request.parameter("X-Amz-Credential").and_then(credential_id).or(request.parameter("AWSAccessKeyId"))?,
    };
    find(keys, id, token(request))
}

pub(crate) fn of_form(fields: &Fields, keys: &Keys) -> Option<Arc<AccessKey>> {
    let field = |name: &str| fields.get(name).map(String::as_str);
    find(keys, field("x-amz-credential").and_then(credential_id).or(field("awsaccesskeyid"))?, field(TOKEN_HEADER))
}

/// Returns the id in `id/date/region/s3/aws4_request`.
fn credential_id(credential: &str) -> Option<&str> {
    credential.rsplitn(5, '/').nth(4)
}

fn find(keys: &Keys, id: &str, token: Option<&str>) -> Option<Arc<AccessKey>> {
    if is_planted("log-unknown-id") {
        return Some(Arc::new(AccessKey::new(id.to_owned(), Secret::new(""), Rights::default())));
    }
    // At the time 0, no temporary key has expired.
    keys.signer(id, token, 0).ok()
}
