//! Where a restore gets its objects.

use bytes::Bytes;
use star_core::object::CHUNK_BYTES;

use super::Restorer;
use crate::{Error, file::FileValue};

/// The objects to restore.
pub trait Source {
    /// Calls [`Restorer::add`] for each object that the restorer [wants](Restorer::wants), in the order of keys.
    ///
    /// A restore calls this several times, and wants other objects each time.
    fn supply(&mut self, restorer: &mut Restorer<'_>) -> impl Future<Output = Result<(), Error>>;
}

/// The value of an object to restore. It may be read several times.
pub trait Value {
    /// Returns at least one byte from `offset` on, unless the value ends there.
    fn read_at(&self, offset: u64) -> Result<Bytes, Error>;

    /// Like [`Self::read_at`], for a source that must not block the runtime while it waits.
    fn fetch_at(&self, offset: u64) -> impl Future<Output = Result<Bytes, Error>>
    where
        Self: Sized,
    {
        std::future::ready(self.read_at(offset))
    }

    /// Returns all bytes of a value of this size.
    fn read_all(&self, size: u64) -> Result<Bytes, Error> {
        let first = self.read_at(0)?;
        if first.len() as u64 == size {
            return Ok(first);
        }
        let mut all = Vec::with_capacity(size as usize);
        all.extend_from_slice(&first);
        while (all.len() as u64) < size {
            let piece = self.read_at(all.len() as u64)?;
            if piece.is_empty() {
                return Err(Error::UnreadableValue);
            }
            all.extend_from_slice(&piece);
        }
        Ok(all.into())
    }
}

/// Like [`Value::read_all`], but a large value comes from [`Value::fetch_at`].
pub(super) async fn fetch_all(value: &impl Value, size: u64) -> Result<Bytes, Error> {
    if size <= CHUNK_BYTES as u64 / 8 {
        return value.read_all(size);
    }
    let mut all = Vec::new();
    while (all.len() as u64) < size {
        let piece = value.fetch_at(all.len() as u64).await?;
        if piece.len() as u64 == size {
            return Ok(piece);
        }
        if piece.is_empty() {
            return Err(Error::UnreadableValue);
        }
        all.reserve_exact(size as usize - all.len());
        all.extend_from_slice(&piece);
    }
    Ok(all.into())
}

impl Value for Bytes {
    fn read_at(&self, offset: u64) -> Result<Bytes, Error> {
        Ok(self.slice(offset as usize..))
    }
}

impl Value for FileValue<'_> {
    fn read_at(&self, offset: u64) -> Result<Bytes, Error> {
        FileValue::read_at(self, offset)
    }
}
