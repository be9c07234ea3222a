//! The heartbeats of S3 gateways, and what a server's status says about them. `DESIGN/decisions/0073` has the reasons.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::message::{from_postcard, to_postcard};

/// How often a gateway sends a heartbeat to each server.
pub const HEARTBEAT_EVERY: Duration = Duration::from_secs(2);
/// A gateway is missing if no server has had a heartbeat for this long.
pub const MISSING_AFTER: Duration = Duration::from_secs(8);
/// A server forgets a gateway that has sent no heartbeat for this long.
pub const FORGET_AFTER: Duration = Duration::from_hours(24);

const MESSAGE_BYTES_MAX: usize = 1024;

/// What a gateway reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Heartbeat {
    /// Identifies it across restarts, by its host name and its bound address.
    pub name: String,
    /// Its URL.
    pub address: String,
    /// The value of `--listen`. A gateway with a new name replaces an absent one that has the same value.
    pub listen: String,
    /// Its process id.
    pub pid: u32,
    /// Its program's version.
    pub version: String,
    /// Whether it runs in the server's process, so that it cannot be missing after a restart.
    pub is_in_server: bool,
    /// When its certificate or an intermediate expires, in seconds since 1970.
    pub certificate_expires_s: Option<u64>,
    /// Why clients reject its certificate now, by the gateway's clock.
    pub certificate_fault: Option<String>,
    /// Why it fails requests, apart from its certificate.
    pub fault: Option<String>,
}

/// What a gateway sends to a server. It needs an admin key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Message {
    /// The gateway runs, and this is its state.
    Heartbeat(Box<Heartbeat>),
    /// The gateway with this name is stopping, or an operator has given it up.
    Forget(String),
}

impl Message {
    /// Returns the header of a frame of kind `Gateway`.
    pub fn encode(&self) -> Vec<u8> {
        let mut header = Vec::new();
        to_postcard(self, &mut header);
        header
    }

    /// Parses the result of [`Self::encode`].
    pub fn decode(header: &[u8]) -> Result<Self, String> {
        if header.len() > MESSAGE_BYTES_MAX {
            return Err(format!("a gateway's message may have at most {MESSAGE_BYTES_MAX} bytes"));
        }
        from_postcard(header)
    }
}

/// What one server knows about a gateway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The latest heartbeat.
    pub heartbeat: Heartbeat,
    /// The time since then, by the server's monotonic clock.
    pub silent_ms: u64,
    /// Whether the entry comes from the server's file. `silent_ms` then counts from the server's start.
    pub is_loaded: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_bounded() {
        let heartbeat = Heartbeat { name: "a:1".to_owned(), fault: Some("no key".to_owned()), ..Heartbeat::default() };
        for message in [Message::Forget("a:1".to_owned()), Message::Heartbeat(Box::new(heartbeat))] {
            assert_eq!(Message::decode(&message.encode()), Ok(message));
        }
        for invalid in [vec![], vec![3], Message::Forget("a".repeat(MESSAGE_BYTES_MAX)).encode()] {
            assert!(Message::decode(&invalid).is_err());
        }
    }
}
