//! The slow path of copies and pins. It handles contention, values with trailers, and shared pins.

use star_core::{
    Clock, KeyRef, Version,
    object::Trailer,
    store::{Encoding, StoredEncoding},
};

use super::{
    Answer, Candidate, Reader, Reason, Ref,
    look::{Live, Surroundings, again},
    shared::{Body, SHARED_BYTES_MIN, SharedObject},
};
use crate::{block::Block, pins::Holder};

/// Only the server can say whether an object that is due has been deleted.
fn check_deadline(expires_ms: Option<u64>) -> Result<(), Reason> {
    if expires_ms.is_some_and(|deadline| deadline <= Clock.unix_ms()) { Err(Reason::Dirty) } else { Ok(()) }
}

/// Splits a value that a confirmed read has returned.
pub(super) fn split(value: &[u8]) -> Result<(usize, Trailer<'_>), Reason> {
    let (data, trailer) = Trailer::split(value).ok_or(Reason::Contended)?;
    check_deadline(trailer.expires_ms())?;
    Ok((data.len(), trailer))
}

impl Reader {
    /// Like [`Self::get`], but leaves objects in chunks and values above `bytes_max` to the server.
    pub fn get_short<'k>(&self, key: impl Into<KeyRef<'k>>, bytes_max: usize, buffer: &mut Vec<u8>) -> Answer {
        self.copy_again(key.into(), Some(bytes_max), buffer, &mut Live(&self.clock))
    }

    /// Reads a key until its bucket is stable. Returns what `take` made of its object in the read that counts.
    pub(super) fn read<S: Surroundings, T>(
        &self,
        key: KeyRef<'_>,
        surroundings: &mut S,
        mut take: impl FnMut(Candidate<'_>) -> Option<Result<T, Reason>>,
    ) -> Result<Option<T>, Reason> {
        again(|| {
            let mut taken = None;
            let found = self.look(key, surroundings, |found| Some(take(found)?.map(|value| taken = Some(value))))?;
            Some(found.map(|_| taken))
        })
        .unwrap_or(Err(Reason::Contended))
    }

    #[cold]
    #[inline(never)]
    pub(super) fn contains_again(&self, key: KeyRef<'_>) -> Result<bool, Reason> {
        let mut buffer = Vec::new();
        let found = self.read(key, &mut Live(&self.clock), |found| {
            Some(Ok(found.block.copy_trailer(found.memory, &mut buffer).and_then(Trailer::expires_ms)))
        })?;
        check_deadline(found.flatten()).map(|()| found.is_some())
    }

    #[cold]
    #[inline(never)]
    pub(super) fn copy_again<S: Surroundings>(
        &self,
        key: KeyRef<'_>,
        bytes_max: Option<usize>,
        buffer: &mut Vec<u8>,
        surroundings: &mut S,
    ) -> Answer {
        let answer = match self.copy_object(key, bytes_max, buffer, surroundings) {
            Ok(Some((version, encoding))) => return Answer::Found { version, encoding },
            Ok(None) => Answer::NotFound,
            Err(reason) => Answer::Ask(reason),
        };
        buffer.clear();
        answer
    }

    fn copy_object<S: Surroundings>(
        &self,
        key: KeyRef<'_>,
        bytes_max: Option<usize>,
        buffer: &mut Vec<u8>,
        surroundings: &mut S,
    ) -> Result<Option<(Version, Encoding)>, Reason> {
        let found = self.read(key, surroundings, |found| {
            let header = (found.block.version(found.memory), found.block.unmarked_encoding()?);
            if bytes_max.is_some_and(|limit| found.bytes() > limit) {
                return Some(Err(Reason::Contended));
            }
            found.copy_into(buffer).then_some(Ok(header))
        })?;
        let Some((version, encoding)) = found else { return Ok(None) };
        if let Some(encoding) = encoding.plain() {
            return Ok(Some((version, encoding)));
        }
        let (data_bytes, trailer) = split(buffer)?;
        let encoding = trailer.encoding();
        if data_bytes as u64 == trailer.size() {
            buffer.truncate(data_bytes);
        } else if bytes_max.is_none() {
            *buffer = self.copy_chunks(key, trailer)?;
        } else {
            return Err(Reason::Contended);
        }
        Ok(Some((version, encoding)))
    }

    #[cold]
    #[inline(never)]
    pub(super) fn pin_again<S: Surroundings>(
        &self,
        key: KeyRef<'_>,
        surroundings: &mut S,
    ) -> Result<Option<Ref>, Reason> {
        let holder = self.holder.as_ref().ok_or(Reason::NoPin)?;
        let Some((stored, block)) = self.pin_block(holder, key, surroundings)? else { return Ok(None) };
        if let Some(shared) = stored.shared() {
            return check_deadline(shared.expires_ms).map(|()| Some(stored));
        }
        let object = if block.told_encoding() == StoredEncoding::Extended {
            let (bytes, trailer) = split(&stored)?;
            let is_inline = bytes as u64 == trailer.size();
            let body = if is_inline { Body::Inline { bytes } } else { self.map_chunks(holder, key, trailer)? };
            SharedObject { body, encoding: trailer.encoding(), expires_ms: trailer.expires_ms(), stored }
        } else if stored.len() >= SHARED_BYTES_MIN {
            SharedObject::plain(stored)
        } else {
            return Ok(Some(stored));
        };
        Ok(Some(holder.records().shared.insert(block.at, object)))
    }

    /// Returns the key's shared object if this reader holds it, and otherwise a new pin of its stored value.
    pub(super) fn pin_block<S: Surroundings>(
        &self,
        holder: &Holder,
        key: KeyRef<'_>,
        surroundings: &mut S,
    ) -> Result<Option<(Ref, Block)>, Reason> {
        self.read(key, surroundings, |found| {
            let block = found.block;
            let may_be_shared = block.unmarked_encoding()?.plain().is_none() || found.bytes() >= SHARED_BYTES_MIN;
            let shared = may_be_shared.then(|| holder.records().shared.get(block.at)).flatten();
            let object = shared.or_else(|| Some(Ref::new(holder.pin(block.at)?, found.head())));
            Some(object.map(|object| (object, block)).ok_or(Reason::NoPin))
        })
    }
}
