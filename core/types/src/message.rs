//! The messages of clients and servers. `star_core::message` puts them into frames, or into JSON.

mod fault;
mod local;
mod object;
mod peer;
mod request;
mod response;

use bytes::Bytes;
pub use fault::{Asked, Fault};
pub use local::{Capacity, ChunkId, Local, Notice, Position, RoomPlace, SERVICE_LIST};
pub use object::{ObjectRequest, ObjectResponse, ReadPart, WriteOptions};
pub use peer::{NoMessage, PeerMessage};
pub use request::{Condition, ListRequest, Request, RequestBody, SetEntry, decode_set};
pub use response::{ManyEntry, Response, ResponseBody};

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
