//! Binds a text request id to the content of its write, so that only a true retry counts as one.

use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD};
use ring::digest::{SHA256, digest};
use xxhash_rust::xxh3::xxh3_128;

use crate::{
    admission::refuse_request_id,
    ids::RequestId,
    message::{Request, to_postcard},
    planted::is_planted,
};

/// Replaces a text id by a hash of the whole request. Every server computes the same one.
///
/// A write that reuses an id for another key, value, condition or kind then has an id of its own, and is applied.
#[inline]
pub(super) fn bind_to_content(request: &mut Request) {
    if matches!(request.body.request_id_mut(), Some(RequestId::Text(_))) {
        replace_by_hash(request);
    }
}

#[inline(never)]
fn replace_by_hash(request: &mut Request) {
    // The value may be long, so it gets the fast hash. SHA-256 keeps a client from forging the id of another key's write.
    let mut content = xxh3_128(&request.value).to_le_bytes().to_vec();
    to_postcard(&request.body, &mut content);
    // An invalid id stays, and is refused later.
    if let Some(id) = request.body.request_id_mut()
        && refuse_request_id(id).is_none()
        && !is_planted("id-ignores-content")
    {
        *id = RequestId::Text(STANDARD_NO_PAD.encode(&digest(&SHA256, &content).as_ref()[..16]).as_str().into());
    }
}
