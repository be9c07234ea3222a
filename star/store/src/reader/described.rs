//! Reads an object's description together with its own bytes or its runs.

use star_core::{
    KeyRef,
    object::{ObjectInfo, Run},
};

use super::{Reader, Reason, Ref, look::Live, slow_path::split};

/// An object as its key stores it.
#[derive(Debug)]
pub struct Described {
    /// Its size, version and attributes.
    pub info: ObjectInfo,
    /// Its runs, if it has chunks.
    pub runs: Vec<Run>,
    /// Its bytes, unless it has chunks.
    pub data: PinnedData,
}

/// Pinned bytes that are read once. Dropping them removes their pages from this process's resident set.
#[derive(Debug)]
pub struct PinnedData {
    stored: Ref,
    bytes: usize,
}

impl AsRef<[u8]> for PinnedData {
    fn as_ref(&self) -> &[u8] {
        &self.stored[..self.bytes]
    }
}

impl Drop for PinnedData {
    fn drop(&mut self) {
        /// Shorter values are not worth the system call, nor the page faults of their next read.
        const RELEASED_BYTES_MIN: usize = 2 << 20;
        if self.bytes >= RELEASED_BYTES_MIN {
            self.stored.release_pages();
        }
    }
}

impl Reader {
    /// Returns the latest object of a key with its description, and maps no chunks. As linearizable as [`Self::get`].
    pub fn describe<'k>(&self, key: impl Into<KeyRef<'k>>) -> Result<Option<Described>, Reason> {
        let holder = self.holder.as_ref().ok_or(Reason::NoPin)?;
        let found = self.read(key.into(), &mut Live(&self.clock), |found| {
            let encoding = found.block.unmarked_encoding()?;
            let modified_ms = found.block.modified(found.memory).ms();
            let stored = holder.pin(found.block.at).map(|pin| Ref::new(pin, found.head()));
            Some(stored.map(|stored| (stored, encoding, modified_ms)).ok_or(Reason::NoPin))
        })?;
        let Some((stored, encoding, modified_ms)) = found else { return Ok(None) };
        let (info, runs, bytes) = if let Some(encoding) = encoding.plain() {
            let mut info = ObjectInfo::plain(stored.version(), stored.len() as u64, encoding);
            info.modified_ms = modified_ms;
            (info, Vec::new(), stored.len())
        } else {
            let (bytes, trailer) = split(&stored)?;
            (trailer.info(stored.version()), trailer.runs(), bytes)
        };
        if runs.iter().fold(bytes as u64, |sum, run| sum.saturating_add(run.bytes)) != info.size {
            return Err(Reason::Contended);
        }
        Ok(Some(Described { info, runs, data: PinnedData { stored, bytes } }))
    }
}
