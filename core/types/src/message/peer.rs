//! The envelope of messages between servers, shared by all replication protocols.

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use super::{Wire, from_postcard, to_postcard};
use crate::ids::{Epoch, StarId};

/// A message between servers. `B` is the protocol's message type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerMessage<B> {
    /// The star that the message belongs to.
    pub star: StarId,
    /// The sender's epoch in that star.
    pub epoch: Epoch,
    /// The protocol's message.
    pub body: B,
    /// The bytes of the values that the body refers to; empty if there are none.
    pub tail: Bytes,
}

impl<B: Clone + std::fmt::Debug + Serialize + DeserializeOwned> Wire for PeerMessage<B> {
    fn encode_header(&self, out: &mut Vec<u8>) {
        to_postcard(&(self.star, self.epoch, &self.body), out);
    }

    fn tail(&self) -> &Bytes {
        &self.tail
    }

    fn decode(header: &[u8], tail: Bytes) -> Result<Self, String> {
        let (star, epoch, body) = from_postcard(header)?;
        Ok(Self { star, epoch, body, tail })
    }
}

/// The message type of a protocol whose servers exchange no messages.
#[derive(Clone, Debug)]
pub struct NoMessage(Bytes);

impl Wire for NoMessage {
    fn encode_header(&self, _out: &mut Vec<u8>) {}

    fn tail(&self) -> &Bytes {
        &self.0
    }

    fn decode(header: &[u8], tail: Bytes) -> Result<Self, String> {
        from_postcard::<()>(header).map(|()| Self(tail))
    }
}
