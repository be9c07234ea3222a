//! The two protocol numbers, and the refusal of a frame that has another.

use super::{
    ResponseBody,
    frame::{self, FrameKind},
    to_postcard,
};
use crate::{VERSION, error::ErrorCode};

/// The version of what servers send to each other. Servers with the same number may share a cluster.
///
/// Raise it with every change of such a message, of [`CLIENT_PROTOCOL`], or of data that servers share.
pub const PEER_PROTOCOL: u16 = 1;

/// The version of the compact frames between clients and servers. JSON messages have none.
pub const CLIENT_PROTOCOL: u16 = 1;

/// The start of a refusal's header in every release: `ResponseBody::Error`, and `ErrorCode::Disabled`. Only the text follows.
const REFUSAL_START: [u8; 2] = [7, 9];

/// A frame whose sender has another protocol number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it runs {} release than this program, Star {VERSION}, with another protocol", if self.is_newer { "a newer" } else { "an older" })]
pub struct Mismatch {
    /// The frame's kind.
    pub kind: FrameKind,
    /// The frame's id.
    pub id: u64,
    /// Whether the sender's number is the higher one.
    pub is_newer: bool,
}

impl Mismatch {
    /// Appends a server's refusal of the frame, which says what to upgrade.
    ///
    /// A newer sender gets an error with this server's number. An older one cannot know that layout, so it gets a response with the number 0, whose
    /// layout never changes. Its tail is this server's number.
    pub fn refuse(self, out: &mut Vec<u8>) {
        if self.is_newer {
            let text = format!("this server runs Star {VERSION}, which has an older protocol. Upgrade the servers");
            let body = ResponseBody::error(ErrorCode::Disabled, text);
            // The kind selects the number that the frame carries, which must be the one that differs.
            let kind = if self.kind.is_between_servers() { self.kind } else { FrameKind::Response };
            return frame::encode_with(kind, self.id, 0, out, |out| to_postcard(&body, out));
        }
        let advice = if self.kind.is_between_servers() {
            "Upgrade this machine: stop all servers, replace their programs, and start them"
        } else {
            "Upgrade this client: the program `star`, the Python package or the Rust crate"
        };
        let (start, tail) = (out.len(), self.kind.protocol().to_le_bytes());
        frame::encode_with(FrameKind::Response, self.id, tail.len(), out, |out| {
            out.extend(REFUSAL_START);
            to_postcard(&format!("the server runs Star {VERSION}, which has a newer protocol. {advice}"), out);
        });
        out.extend(tail);
        out[start..][frame::PROTOCOL_BYTES].fill(0);
    }
}
