//! The messages of feature level 4. The released enum [`Body`] cannot gain variants, so they travel in the tail of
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

/// Only servers of this level may be sent such messages.
pub(crate) const LEVEL: u32 = 4;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Tunneled<'a> {
    #[serde(borrow)]
    Snapshot(SnapshotMessage<'a>),
    /// A former member wants to drop its copy, and asks for the state of the receiver's.
    AskCopy,
    Copy(CopyState),
}

impl Replica {
    pub(crate) fn send_tunneled<S: Store, E: Effects<Message>>(
        &self,
        cx: &mut Context<'_, S, E>,
        to: ServerId,
        message: &Tunneled<'_>,
    ) {
        let mut tail = Vec::new();
        to_postcard(message, &mut tail);
        let carrier = self.message(Body::AskFragments { after: (Seq(0), Epoch(0)) });
        cx.effects.send(to, &Message { tail: tail.into(), ..carrier });
    }

    pub(crate) fn on_tunneled<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        from: ServerId,
        carrier: &Message,
    ) {
        let is_current = carrier.epoch == self.view.epoch;
        match from_postcard(&carrier.tail) {
            Ok(Tunneled::Snapshot(message)) => self.on_snapshot_message(cx, from, &message),
            Ok(Tunneled::AskCopy) if is_current => self.on_ask_copy(cx, from),
            Ok(Tunneled::Copy(state)) if is_current => self.moved.record_reply(cx.now, from, state),
            _ => {}
        }
    }
}
