//! A private copy-on-write mapping of an object, which a process can modify without changing the store.
#![allow(unsafe_code, reason = "a pin is what makes bytes in place sound")]

use std::{
    fmt, io,
    ops::{Deref, DerefMut},
};

use super::{
    Ref,
    joined::{ChunkLayout, Joined},
    shared::Body,
};
use crate::mapping::page_bytes;

/// A writable copy-on-write view of an object's bytes.
///
/// Changes are private to this process, and each modified page takes memory. The object in the store is unchanged.
pub struct Draft {
    mapping: Joined,
    /// The offset of the value in the mapping.
    value_at: usize,
    /// Keeps the object pinned, because unmodified pages are still shared with the store.
    object: Ref,
}

impl Draft {
    /// Creates a copy-on-write mapping of a pinned object.
    pub fn new(object: Ref) -> io::Result<Self> {
        let records = object.records().ok_or(io::ErrorKind::NotFound)?;
        let file = records.source.get()?;
        if let Some(Body::Chunks(chunks)) = object.shared().map(|shared| &shared.body) {
            return Ok(Self { mapping: Joined::map(file, &chunks.layout, true)?, value_at: 0, object });
        }
        let offset = object.as_ptr().addr() - records.mapped().start;
        let value_at = offset % page_bytes();
        let pages = offset - value_at..offset + object.len().max(1);
        let layout = ChunkLayout { ranges: vec![pages], tail: Vec::new() };
        Ok(Self { mapping: Joined::map(file, &layout, true)?, value_at, object })
    }
}

impl Deref for Draft {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the server stores nothing to these bytes while the object is pinned, and only `self` writes to this mapping.
        let mapped = unsafe { self.mapping.bytes() };
        &mapped[self.value_at..][..self.object.len()]
    }
}

impl DerefMut for Draft {
    fn deref_mut(&mut self) -> &mut [u8] {
        let bytes = self.object.len();
        // SAFETY: as above; nobody else has this mapping.
        let mapped = unsafe { self.mapping.bytes_mut() };
        &mut mapped[self.value_at..][..bytes]
    }
}

impl fmt::Debug for Draft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Draft").field("object", &self.object).finish_non_exhaustive()
    }
}
