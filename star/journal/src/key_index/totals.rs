//! Sums over a set of objects, so that a start need not visit them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use star_core::{
    object::{Trailer, is_internal},
    store::Header,
};

use crate::Stored;

/// About what a block in the mapped store takes besides its key and its value.
const BLOCK_OVERHEAD_BYTES: usize = 40;

/// The sums. They are too high, and never too low, after a replaced object could not be read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// The number of objects, including chunks and holds.
    pub objects: u64,
    /// About the memory that they would take in a mapped store, without the values in the value log.
    pub bytes: u64,
    /// The number of chunks and holds.
    pub internal_keys: u64,
    /// The number of objects with a trailer.
    pub trailers: u64,
    /// The number of objects that expire.
    pub deadlines: u64,
    /// For each value file that they reference: the bytes of their records, and the length that the file must have.
    pub files: BTreeMap<u32, (u64, u64)>,
}

impl Totals {
    /// Counts an object. `stored` is the location of a value that is in the value log.
    pub fn add(&mut self, key: &str, header: &Header<'_>, stored: Option<Stored>) {
        self.count(key, header, stored, u64::saturating_add);
    }

    /// Undoes [`Self::add`].
    pub fn remove(&mut self, key: &str, header: &Header<'_>, stored: Option<Stored>) {
        self.count(key, header, stored, u64::saturating_sub);
    }

    fn count(&mut self, key: &str, header: &Header<'_>, stored: Option<Stored>, apply: fn(u64, u64) -> u64) {
        let trailer_bytes = header.trailer.map_or(0, |trailer| trailer.as_bytes().len());
        let body_bytes = if stored.is_some() { Stored::BYTES + trailer_bytes } else { header.value_bytes };
        self.objects = apply(self.objects, 1);
        self.bytes = apply(self.bytes, (BLOCK_OVERHEAD_BYTES + key.len() + body_bytes) as u64);
        self.internal_keys = apply(self.internal_keys, is_internal(key).into());
        self.trailers = apply(self.trailers, header.trailer.is_some().into());
        self.deadlines = apply(self.deadlines, header.trailer.and_then(Trailer::expires_ms).is_some().into());
        if let Some(stored) = stored {
            let (live_bytes, end) = self.files.entry(stored.spot.file).or_default();
            *live_bytes = apply(*live_bytes, stored.record_bytes(key.len()) as u64);
            *end = stored.end(key.len()).max(*end);
            if *live_bytes == 0 {
                self.files.remove(&stored.spot.file);
            }
        }
    }
}
