//! What a server is asked beside reads and writes: room for values that a process of its machine writes in place, changes,
//! and how full its store is.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Condition, ObjectRequest, Request, WatchRequest, Wire, from_postcard, to_postcard};
use crate::{ids::RequestId, key::Key, object::RunId, store::Encoding};

/// A question to one server about its own store. Answered by a [`super::Response`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Local {
    /// Room for a value, which the asker writes there through a mapping of its own. Answered by
    /// [`super::ResponseBody::Room`].
    Create {
        /// The key that the value is for.
        key: Key,
        /// How the value comes in.
        encoding: Encoding,
        /// The value's length.
        value_bytes: u64,
        /// Which of the store's room locks the asker holds; while it does, the room is used for nothing else.
        lock: u16,
    },
    /// Makes what was written into a room the key's object, as a `Set` of it would.
    Seal {
        /// The room.
        room: u64,
        /// When to do it.
        condition: Condition,
        /// Names the write, so that it takes effect once.
        request_id: RequestId,
    },
    /// Gives a room back that was not sealed.
    Abort {
        /// The room.
        room: u64,
    },
    /// How full the server's store is.
    Capacity,
    /// Asks for changes, and waits if there are none. Answered by [`super::ResponseBody::Changes`].
    Watch(Box<WatchRequest>),
    /// Like `Create`, for a chunk of whole memory pages.
    CreateChunk {
        /// The chunk.
        chunk: ChunkId,
        /// Its length.
        value_bytes: u64,
        /// The room lock that the client holds.
        lock: u16,
    },
    /// Stores the content of a room as a chunk, unless that chunk exists.
    SealChunk {
        /// The room.
        room: u64,
        /// The chunk.
        chunk: ChunkId,
    },
    /// Asks for the server's request metrics, which come as the JSON of a status response.
    Metrics {
        /// The start of the wanted history, in seconds since 1970.
        history_since_s: u64,
    },
}

/// Names one chunk of an upload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkId {
    /// The key of the future object.
    pub key: Key,
    /// The upload.
    pub run: RunId,
    /// The chunk's number in the run, from 0.
    pub index: u32,
}

impl ChunkId {
    /// Names the chunk `index` of the upload `run` to `key`.
    pub fn new(key: Key, run: RunId, index: u32) -> Self {
        Self { key, run, index }
    }

    /// Returns the request that stores `value` as this chunk.
    pub fn put(self, value: Bytes) -> Request {
        let Self { key, run, index } = self;
        ObjectRequest::PutChunk { key, run, index, request_id: RequestId::Unnamed }.with_value(value)
    }
}

/// Where a room lies in the file of its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoomPlace {
    /// Names the room in the life of its server.
    pub room: u64,
    /// Where the value's first byte lies, from the start of the file.
    pub value_at: u64,
    /// The pages that the room has to itself: what is to be locked and mapped.
    pub pages_at: u64,
    /// Their length in bytes.
    pub pages_bytes: u64,
}

/// How full a server's store is, in bytes with its own overhead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// Objects that readers can see.
    pub objects: u64,
    /// Bytes in use: objects, values under way, rooms, and what readers hold of objects that are no more.
    pub used_bytes: u64,
    /// Bytes in all.
    pub capacity_bytes: u64,
    /// The largest free piece. A store moves objects to make larger ones.
    pub largest_free_bytes: u64,
    /// Bytes in rooms of producers, sealed ones that their producer still maps among them.
    pub room_bytes: u64,
    /// Bytes of replaced and removed objects that readers hold.
    pub pinned_bytes: u64,
}

impl Wire for Local {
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
