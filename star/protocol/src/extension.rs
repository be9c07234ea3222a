//! The messages between servers that are newer than the released enum [`Body`], which cannot gain variants.
//!
//! A new message is a variant at the end of [`Extension`]. Only this file knows its form on the wire: the tail of
//! [`Body::AskFragments`], which is otherwise empty.

use serde::{Deserialize, Serialize};
use star_core::{
    ids::{Epoch, Seq, ServerId},
    message::{from_postcard, to_postcard},
    protocol::Effects,
    store::Store,
};

use crate::{
    context::Context,
    journal::SnapshotMessage,
    message::{Body, Message},
    moved::CopyState,
    replica::Replica,
};

/// The lowest feature level that decodes an extension. Older servers would take it for a request for log entries.
pub(crate) const LEVEL: u32 = 4;

/// The body of every message that carries an extension.
pub(crate) const CARRIER: Body = Body::AskFragments { after: (Seq(0), Epoch(0)) };

/// A message between servers. Variants are encoded by index, and a server ignores those that it does not know.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Extension<'a> {
    #[serde(borrow)]
    Snapshot(SnapshotMessage<'a>),
    /// A former member wants to drop its copy, and asks for the state of the receiver's.
    AskCopy,
    Copy(CopyState),
}

impl Extension<'_> {
    /// Returns whether a message carries an extension.
    pub(crate) fn is_in(message: &Message) -> bool {
        matches!(message.body, Body::AskFragments { .. }) && !message.tail.is_empty()
    }

    /// Returns the tail of the message that carries this.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut tail = Vec::new();
        to_postcard(self, &mut tail);
        tail
    }
}

impl Replica {
    /// Sends an extension to a server that has at least [`LEVEL`].
    pub(crate) fn send_extension<S: Store, E: Effects<Message>>(
        &self,
        cx: &mut Context<'_, S, E>,
        to: ServerId,
        extension: &Extension<'_>,
    ) {
        cx.effects.send(to, &Message { tail: extension.encode().into(), ..self.message(CARRIER) });
    }

    /// Handles the extension in a message of any epoch, and from any server.
    pub(crate) fn on_extension<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        from: ServerId,
        carrier: &Message,
    ) {
        let Ok(extension) = from_postcard(&carrier.tail) else { return };
        match extension {
            Extension::Snapshot(message) => self.on_snapshot_message(cx, from, &message),
            Extension::AskCopy | Extension::Copy(_) if carrier.epoch != self.view.epoch => {}
            Extension::AskCopy => self.on_ask_copy(cx, from),
            Extension::Copy(state) => self.moved.record_reply(cx.now, from, state),
        }
    }
}

#[cfg(test)]
mod tests {
    use star_core::Incarnation;

    use super::*;

    #[test]
    fn released_extensions_keep_their_encoding() {
        let owner = Incarnation(7);
        let piece = SnapshotMessage::Piece { owner, offset: 3, is_last: true, bytes: b"ab" };
        assert_eq!(Extension::Snapshot(piece).encode(), [0, 0, 7, 3, 1, 2, b'a', b'b']);
        assert_eq!(Extension::Snapshot(SnapshotMessage::Received { owner, bytes: 5 }).encode(), [0, 1, 7, 5]);
        assert_eq!(Extension::AskCopy.encode(), [1]);
        assert_eq!(Extension::Copy(CopyState::Unsynced).encode(), [2, 3]);
    }
}
