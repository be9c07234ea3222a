//! The trailer that follows the bytes of a [`StoredEncoding::Extended`](crate::store::StoredEncoding::Extended) value.
//!
//! ```text
//! data | attributes and runs (postcard) | fence (0 or 16) | size (8) | modified (8) | expires (8)
//!      | length of the postcard and the fence (4) | encoding (1) | has runs (1) | has a fence (1) | update (1)
//! ```
//!
//! The last byte is 0 in every object. Otherwise the value is the input of an [`Update`].

use super::{Attributes, ObjectInfo, Run, RunId};
use crate::{
    ids::Version,
    message::{Update, from_postcard, to_postcard},
    store::{Encoding, Modified},
};

const FIXED_BYTES: usize = 32;

/// A run's id, bytes and chunk size. [`Run`] and [`Attributes`] are also parts of messages, which must be free to change.
type StoredRun = (u128, u64, u32);

/// The contents of a trailer that is being written.
#[derive(Clone, Debug, Default)]
pub struct NewTrailer {
    /// The object's description. Its version is not stored.
    pub info: ObjectInfo,
    /// The runs that it references.
    pub runs: Vec<Run>,
    /// The hold that must exist when the write is ordered.
    pub fence: Option<RunId>,
    /// The update whose input the value is.
    pub update: Option<Update>,
}

impl NewTrailer {
    /// Creates the contents.
    pub fn new(info: ObjectInfo, runs: Vec<Run>) -> Self {
        Self { info, runs, fence: None, update: None }
    }

    /// Returns the stored value: `data`, then this trailer.
    pub fn append_to(&self, data: &[u8]) -> Vec<u8> {
        let info = &self.info;
        let mut variable = Vec::new();
        let Attributes { content_type, metadata } = &info.attributes;
        let runs: Vec<StoredRun> = self.runs.iter().map(|run| (run.id.into(), run.bytes, run.chunk_bytes)).collect();
        to_postcard(&(content_type, metadata, runs), &mut variable);
        variable.extend(self.fence.iter().flat_map(|fence| u128::from(*fence).to_le_bytes()));
        let numbers = [info.size, info.modified_ms.unwrap_or(0), info.expires_ms.unwrap_or(0)].map(u64::to_le_bytes);
        let flags = [
            u8::from(info.encoding == Encoding::Json),
            u8::from(!self.runs.is_empty()),
            u8::from(self.fence.is_some()),
            self.update.map_or(0, |update| update as u8),
        ];
        [data, &variable, numbers.as_flattened(), &(variable.len() as u32).to_le_bytes(), &flags].concat()
    }
}

/// An encoded trailer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trailer<'a>(&'a [u8]);

impl<'a> Trailer<'a> {
    /// Splits a stored value into its data and its trailer. Returns `None` if it is too short.
    pub fn split(value: &'a [u8]) -> Option<(&'a [u8], Self)> {
        let fixed: &[u8; FIXED_BYTES] = value.last_chunk()?;
        let variable_bytes = u32::from_le_bytes(*fixed[24..].first_chunk()?) as usize;
        let (data, trailer) = value.split_at(value.len().checked_sub(FIXED_BYTES + variable_bytes)?);
        Some((data, Self(trailer)))
    }

    /// Returns the trailer with which a snapshot stores the time of a plain value. It is the only trailer without a postcard.
    #[inline]
    pub fn for_plain(encoding: Encoding, size: usize, modified: Modified) -> [u8; FIXED_BYTES] {
        let mut bytes = [0; FIXED_BYTES];
        bytes[..8].copy_from_slice(&(size as u64).to_le_bytes());
        bytes[8..16].copy_from_slice(&modified.to_bytes());
        bytes[28] = u8::from(encoding == Encoding::Json);
        bytes
    }

    /// If a value ends with the result of [`Self::for_plain`], returns the plain value, its encoding and its encoded time.
    pub fn split_plain(value: &'a [u8]) -> Option<(&'a [u8], Encoding, &'a [u8])> {
        let (data, trailer) = Self::split(value).filter(|(_, trailer)| trailer.as_bytes().len() == FIXED_BYTES)?;
        Some((data, trailer.encoding(), &trailer.as_bytes()[8..16]))
    }

    /// Returns its encoded form.
    pub fn as_bytes(self) -> &'a [u8] {
        self.0
    }

    fn fixed(self) -> &'a [u8] {
        &self.0[self.0.len() - FIXED_BYTES..]
    }

    fn number(self, index: usize) -> u64 {
        u64::from_le_bytes(self.fixed().as_chunks().0[index])
    }

    /// Returns the object's length, including its chunks.
    pub fn size(self) -> u64 {
        self.number(0)
    }

    /// Returns the time at which the object expires, in milliseconds since 1970.
    pub fn expires_ms(self) -> Option<u64> {
        Some(self.number(2)).filter(|time| *time > 0)
    }

    /// Returns whether the object was written as raw bytes or as JSON.
    pub fn encoding(self) -> Encoding {
        if self.fixed()[28] == 0 { Encoding::Raw } else { Encoding::Json }
    }

    /// Returns whether it references runs. The value then has no data of its own.
    pub fn has_runs(self) -> bool {
        self.fixed()[29] != 0
    }

    /// Returns the update whose input the value is.
    pub fn update(self) -> Option<Update> {
        [Update::Value, Update::Increment, Update::Lifetime].into_iter().find(|one| *one as u8 == self.fixed()[31])
    }

    /// Only servers write trailers, and checksums cover them. An undecodable one has no runs, so its reads fail on the size.
    fn variable(self) -> (Attributes, Vec<Run>) {
        let (content_type, metadata, runs): (_, _, Vec<StoredRun>) =
            from_postcard(self.postcard_and_fence().0).unwrap_or_default();
        let runs = runs.into_iter().map(|(id, bytes, chunk_bytes)| Run::new(id.into(), bytes, chunk_bytes));
        (Attributes { content_type, metadata }, runs.collect())
    }

    fn postcard_and_fence(self) -> (&'a [u8], Option<RunId>) {
        let both = &self.0[..self.0.len() - FIXED_BYTES];
        match both.split_last_chunk().filter(|_| self.fixed()[30] != 0) {
            Some((postcard, fence)) => (postcard, Some(u128::from_le_bytes(*fence).into())),
            None => (both, None),
        }
    }

    /// Returns the hold that must exist when the write is ordered. It has no meaning afterwards.
    pub fn fence(self) -> Option<RunId> {
        self.postcard_and_fence().1
    }

    /// Returns the runs that it references, in the order of their bytes.
    pub fn runs(self) -> Vec<Run> {
        if self.has_runs() { self.variable().1 } else { Vec::new() }
    }

    /// Returns the description of its object, which has this version.
    pub fn info(self, version: Version) -> ObjectInfo {
        ObjectInfo {
            modified_ms: Some(self.number(1)).filter(|time| *time > 0),
            expires_ms: self.expires_ms(),
            attributes: self.variable().0,
            ..ObjectInfo::plain(version, self.size(), self.encoding())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_stable() {
        let attributes = Attributes { content_type: Some("a/b".into()), metadata: [("n".into(), "v".into())].into() };
        let plain = ObjectInfo::plain(Version(9), 5, Encoding::Json);
        let info = ObjectInfo { modified_ms: Some(6), expires_ms: Some(7), attributes, ..plain };
        let runs = vec![Run::new(1.into(), 5, 4)];
        let value = NewTrailer::new(info.clone(), runs.clone()).append_to(b"data");
        let fixed = b"\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x0e\0\0\0\x01\x01\0\0";
        assert_eq!(value, [&b"data\x01\x03a/b\x01\x01n\x01v\x01\x01\x05\x04"[..], fixed].concat());
        let (data, trailer) = Trailer::split(&value).expect("a trailer");
        assert_eq!((data, trailer.info(Version(9)), trailer.runs()), (&b"data"[..], info, runs));
        assert!((5..value.len()).all(|start| Trailer::split(&value[start..]).is_none()));
    }

    #[test]
    fn the_trailer_of_a_plain_value_is_valid_and_differs_from_all_others() {
        let info = ObjectInfo { modified_ms: Some(6), ..ObjectInfo::plain(Version(9), 4, Encoding::Json) };
        let modified = Modified::from_bits(6);
        let value = [&b"data"[..], &Trailer::for_plain(Encoding::Json, 4, modified)].concat();
        assert_eq!(Trailer::split_plain(&value), Some((&b"data"[..], Encoding::Json, &modified.to_bytes()[..])));
        assert_eq!(Trailer::split(&value).map(|(_, trailer)| trailer.info(Version(9))), Some(info.clone()));
        assert_eq!(Trailer::split_plain(&NewTrailer::new(info, Vec::new()).append_to(b"data")), None);
    }
}
