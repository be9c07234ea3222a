//! Recognizes the retry of a conditional write that has succeeded. Its object keeps a *receipt*: a hash of the request and its body.

use star_client::Attributes;
use star_core::planted::is_planted;

use super::{Name, Object, encode};
use crate::http::{conditions::Preconditions, text::hex};

/// The bytes of a receipt's prefix. It only decides whether a body is worth reading, so it can be short.
const PREFIX_BYTES: usize = 4;
/// The bytes of the rest. The space that [`Object::check_size`] reserves limits them.
const HASH_BYTES: usize = 12;

/// The receipt of a write whose body is still arriving.
pub(crate) struct ReceiptHasher {
    prefix: String,
    /// The entity tag cannot stand for the body, because a gateway may make it random.
    hasher: Box<blake3::Hasher>,
}

impl ReceiptHasher {
    /// Hashes all that a request asks for, except for its body. `call_id` is the same in all attempts of one call.
    pub(crate) fn new(
        call_id: &str,
        key_id: Option<&str>,
        name: &Name,
        conditions: Preconditions<'_>,
        Object { info, meta }: &Object,
    ) -> Self {
        let caller = (call_id, key_id.filter(|_| !is_planted("retry-ignores-key")));
        let target = (name.as_str(), conditions.if_match, conditions.if_none_match);
        let mut hasher = Box::new(blake3::Hasher::new());
        hasher.update(encode(&(caller, target, &info.attributes, &meta.headers, &meta.labels)).as_bytes());
        Self { prefix: hex(&hasher.finalize().as_bytes()[..PREFIX_BYTES]), hasher }
    }

    /// Returns what the receipt begins with, whatever the body is.
    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        if !is_planted("retry-ignores-body") {
            self.hasher.update(bytes);
        }
    }

    pub(crate) fn finish(self) -> String {
        self.prefix + &hex(&self.hasher.finalize().as_bytes()[..HASH_BYTES])
    }
}

/// Removes what describes the request that wrote an object: its receipt and its cause. A restored object is not the result of that request.
pub fn remove_receipt(attributes: &mut Attributes) {
    // The rest of the text must stay as it is: restores compare it, and it may have fields that this program does not know.
    let Some(entry) = attributes.metadata.get_mut(Attributes::S3_ENTRY) else { return };
    for field in [r#","receipt":""#, r#","cause":""#] {
        if let Some((start, value)) = entry.strip_suffix(r#""}"#).and_then(|text| text.rsplit_once(field))
            && value.bytes().all(|byte| byte.is_ascii_alphanumeric())
        {
            *entry = [start, "}"].concat();
        }
    }
}
