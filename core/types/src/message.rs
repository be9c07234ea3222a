//! The messages of clients and servers. `star_core::message` puts them into frames, or into JSON.

mod cursor;
mod local;
mod object;
mod operation;
mod request;
mod response;
mod watch;

use bytes::Bytes;
use compact_str::CompactString;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

pub use self::{
    cursor::{Cursor, InvalidCursor, ShardPosition},
    local::{Capacity, ChunkId, Local, RoomPlace},
    object::{ObjectRequest, ObjectResponse, PauseAction, ReadPart, Update, WriteOptions},
    operation::Operation,
    request::{BatchAction, Condition, ListRequest, Request, RequestBody, SetEntry, decode_set},
    response::{ManyEntry, Response, ResponseBody},
    watch::{Change, ChangeBatch, FeedAction, FeedConfig, FeedName, FeedStatus, WatchRequest},
};
use crate::ids::{Epoch, StarId};

/// The longest header: a list of a thousand keys of the greatest length fits.
pub const HEADER_BYTES_MAX: usize = 2 << 20;

/// A message that travels in a compact frame: a header in postcard, and bytes as the frame's tail.
pub trait Wire: Clone + std::fmt::Debug + Sized {
    /// Appends the header to `out`.
    fn encode_header(&self, out: &mut Vec<u8>);

    /// The bytes that follow the header, not copied into it.
    fn tail(&self) -> &Bytes;

    /// The message of this header and tail; the error is a sentence for people.
    fn decode(header: &[u8], tail: Bytes) -> Result<Self, String>;
}

/// Appends `value` in postcard to `out`.
pub fn to_postcard<T: serde::Serialize>(value: &T, out: &mut Vec<u8>) {
    postcard::to_extend(value, out).expect("our own messages can be written to memory");
}

/// Reads a value from postcard, refusing bytes left over.
pub fn from_postcard<'a, T: serde::Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, String> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        Ok((_, rest)) => Err(format!("{} bytes are left over after the message", rest.len())),
        Err(postcard::DeserializerError::Custom(_)) => {
            Err("cannot decode the message: it has an invalid value, or a list with too many elements".to_owned())
        }
        Err(_) => Err("cannot decode the message: it is truncated or malformed".to_owned()),
    }
}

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

/// A fault to have, or to mend. Servers refuse them unless their configuration allows faults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// Send nothing to this server, and take nothing from it, until [`Fault::FixLink`].
    FailLink {
        /// The other server's name.
        server: CompactString,
    },
    /// Use the link to this server again.
    FixLink {
        /// The other server's name.
        server: CompactString,
    },
    /// End the server's process at once, as a crash would; there is no answer.
    FailProcess,
}

/// What a message of a client is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Asked {
    /// Work for the protocol.
    Request(Request),
    /// A fault, for the server around it.
    Fault(Fault),
    /// Something about the server's own store.
    Local(Local),
}

impl Wire for Fault {
    fn encode_header(&self, out: &mut Vec<u8>) {
        to_postcard(self, out);
    }

    fn tail(&self) -> &Bytes {
        static NONE: Bytes = Bytes::new();
        &NONE
    }

    fn decode(header: &[u8], _: Bytes) -> Result<Self, String> {
        from_postcard(header)
    }
}
