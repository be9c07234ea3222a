//! A private copy-on-write mapping of an object, which a process can modify without changing the store.
#![allow(unsafe_code, reason = "a pin is what makes bytes in place sound")]

use std::{
    fmt, io,
    ops::{Deref, DerefMut},
};

use super::{Place, Ref};
use crate::{layout::SYSTEM_PAGE_BYTES, memory::Memory};

/// A writable copy-on-write view of an object's bytes.
///
/// Changes are private to this process, and each modified page takes memory. The object in the store is unchanged.
pub struct Draft {
    memory: Memory,
    /// The offset of the value in the mapping.
    value_at: usize,
    /// Keeps the object pinned, because unmodified pages are still shared with the store.
    object: Ref,
}

impl Draft {
    /// Creates a copy-on-write mapping of a pinned object.
    pub fn new(object: Ref) -> io::Result<Self> {
        let Place { file, offset } = object.place()?;
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        let value_at = offset % SYSTEM_PAGE_BYTES;
        let memory = Memory::draft(&file, offset - value_at, (value_at + object.len()).max(1))?;
        Ok(Self { memory, value_at, object })
    }
}

impl Deref for Draft {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the server stores nothing to these bytes while the object is pinned, and only `self` writes to this mapping.
        unsafe { self.memory.bytes(self.value_at, self.object.len()) }
    }
}

impl DerefMut for Draft {
    fn deref_mut(&mut self) -> &mut [u8] {
        let bytes = self.object.len();
        // SAFETY: as above; nobody else has this mapping.
        unsafe { self.memory.bytes_mut(self.value_at, bytes) }
    }
}

impl fmt::Debug for Draft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Draft").field("object", &self.object).finish_non_exhaustive()
    }
}
