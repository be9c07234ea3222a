//! The messages between servers that are newer than the enum [`Body`](crate::Body), which cannot gain variants.
//!
//! To add a message:
//!
//! 1. Add its [`Feature`] in `core/src/compat.rs`.
//! 2. Add a variant at the end of [`Extension`]. The compiler then asks for its arms in [`Extension::feature`] and in
//!    [`Replica::on_extension`].
//! 3. Send it with [`Replica::send_extension`], which sends nothing to a server without the feature.
//!
//! State and logic that belong to no existing module go into a submodule of this one.

use serde::{Deserialize, Serialize};
use star_core::{
    compat::Feature,
    ids::{Epoch, ServerId},
    message::{from_postcard, to_postcard},
    time::Time,
};

use crate::{
    compat::EXTENSION_CARRIER,
    context::{Context, Io},
    moved::CopyState,
    probes::ProbeReply,
    repair::SnapshotMessage,
    replica::Replica,
};

/// A message between servers. Variants are encoded by index, and a server ignores those that it does not know.
///
/// Never reorder the variants, or change the fields of one that a release has.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Extension {
    Snapshot(SnapshotMessage),
    /// A former member wants to drop its copy, and asks for the state of the receiver's.
    AskCopy,
    Copy(CopyState),
    /// Asks for a reply as soon as a write would get its ack. It has the time on the sender's clock.
    Probe {
        sent_ns: u64,
    },
    ProbeReply(ProbeReply),
}

impl Extension {
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        from_postcard(bytes).ok()
    }

    /// Returns the feature that the receiver needs.
    fn feature(&self) -> Feature {
        match self {
            Self::Snapshot(_) => Feature::SnapshotRepair,
            Self::AskCopy | Self::Copy(_) => Feature::CopyProof,
            Self::Probe { .. } | Self::ProbeReply(_) => Feature::Demotion,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        to_postcard(self, &mut bytes);
        bytes
    }
}

impl Replica {
    /// Sends an extension, unless the receiver lacks its feature.
    pub(crate) fn send_extension(&self, cx: &mut Context<'_, impl Io>, to: ServerId, extension: &Extension) {
        if cx.supports(to, extension.feature()) {
            self.send_with_tail(cx, to, EXTENSION_CARRIER, extension.encode().into());
        }
    }

    /// Handles an encoded extension from any server, which need not be in the view. Each arm returns its reply, if it has one.
    pub(crate) fn on_extension(&mut self, cx: &mut Context<'_, impl Io>, from: ServerId, epoch: Epoch, bytes: &[u8]) {
        let Some(extension) = Extension::decode(bytes) else { return };
        let reply = match extension {
            Extension::Snapshot(message) => self.on_snapshot_message(cx, from, message).map(Extension::Snapshot),
            Extension::Probe { sent_ns } => {
                cx.on_probe(from, Time(sent_ns));
                None
            }
            Extension::ProbeReply(reply) => {
                cx.shared.probes.on_reply(cx.now, from, &reply);
                None
            }
            // The arms above count in any epoch, and those below only in this server's.
            _ if epoch != self.view.epoch => None,
            Extension::AskCopy => Some(Extension::Copy(self.copy_state(cx))),
            Extension::Copy(state) => {
                self.moved.record_reply(cx.now, from, state);
                None
            }
        };
        // A reply has the feature of its request. The sender has shown that it has that, even if its record here is outdated.
        if let Some(reply) = reply {
            self.send_with_tail(cx, from, EXTENSION_CARRIER, reply.encode().into());
        }
    }
}

#[cfg(test)]
mod tests {
    use star_core::{Incarnation, protocol::Effect, store::MemoryStore};

    use super::*;
    use crate::{Message, NodeConfig, StarNode};

    #[test]
    fn a_server_that_is_not_known_to_have_the_feature_gets_only_replies() {
        let config = NodeConfig::new(ServerId(0), "a", Incarnation(1), 1);
        let mut node = StarNode::new(config, MemoryStore::new(1, 1 << 20));
        let mut effects: Vec<Effect<Message>> = Vec::new();
        let (replica, mut cx) = node.parts(0, &mut effects);
        replica.send_extension(&mut cx, ServerId(1), &Extension::AskCopy);
        assert!(cx.effects.is_empty());
        replica.on_extension(&mut cx, ServerId(1), replica.epoch(), &Extension::AskCopy.encode());
        assert!(matches!(effects[..], [Effect::Send { to: ServerId(1), .. }]));
    }

    #[test]
    fn released_extensions_keep_their_encoding() {
        let owner = Incarnation(7);
        let piece = SnapshotMessage::Piece { owner, offset: 3, is_last: true, bytes: "ab".into() };
        assert_eq!(Extension::Snapshot(piece).encode(), [0, 0, 7, 3, 1, 2, b'a', b'b']);
        assert_eq!(Extension::Snapshot(SnapshotMessage::Received { owner, bytes: 5 }).encode(), [0, 1, 7, 5]);
        assert_eq!(Extension::AskCopy.encode(), [1]);
        assert_eq!(Extension::Copy(CopyState::Unsynced).encode(), [2, 3]);
    }
}
