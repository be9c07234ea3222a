//! The message with which a client presents its key. It is JSON for all clients, also those that send compact frames afterwards.

use serde::{Deserialize, Serialize};

use super::Secret;
use crate::error::{ErrorCode, Failure};

/// The longest frame before a client is authenticated, in both directions.
pub(crate) const FRAME_BYTES_MAX: u64 = 4096;

const TYPE: &str = "AUTH";

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Login {
    #[serde(rename = "type")]
    kind: String,
    pub(crate) id: String,
    pub(crate) secret: Secret,
    /// The refusal of a field that the received message should not have.
    #[cfg(feature = "server")]
    #[serde(skip)]
    pub(crate) invalid: Option<Failure>,
}

impl Login {
    pub(crate) fn new(id: String, secret: Secret) -> Self {
        Self {
            kind: TYPE.to_owned(),
            id,
            secret,
            #[cfg(feature = "server")]
            invalid: None,
        }
    }

    /// Returns the message with its length.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let text = serde_json::to_vec(self).expect("strings are valid JSON");
        [&(text.len() as u64).to_be_bytes()[..], &text].concat()
    }

    /// Returns `None` for any other message.
    #[cfg(feature = "server")]
    pub(crate) fn decode(text: &[u8]) -> Option<Self> {
        let message: serde_json::Value =
            serde_json::from_slice(text.get(..FRAME_BYTES_MAX as usize).unwrap_or(text)).ok()?;
        let field = |name: &str| message[name].as_str().unwrap_or_default().to_owned();
        (message["type"] == TYPE).then(|| Self {
            invalid: crate::message::json::check_login(text).err(),
            ..Self::new(field("id"), Secret::new(field("secret")))
        })
    }
}

/// Decodes the server's response.
pub(crate) fn outcome(text: &[u8]) -> Result<(), Failure> {
    let response: serde_json::Value = serde_json::from_slice(text).unwrap_or_default();
    if response["status"] == "OK" {
        return Ok(());
    }
    Err(serde_json::from_value(response)
        .unwrap_or_else(|_| Failure::new(ErrorCode::Unauthenticated, "the server's response to AUTH is invalid")))
}
