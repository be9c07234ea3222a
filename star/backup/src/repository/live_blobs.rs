//! Finds the blobs that some runs need, with one bit of memory for each.

use std::collections::{BTreeMap, BTreeSet};

use star_core::{collections::Set, planted::is_planted};

use super::{
    Result,
    format::{Blob, Digest, PACK_BLOBS_MAX, PackId, RunRecord},
    packs::Packs,
};

/// A set of the blobs of one pack.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct BlobSet {
    bits: Vec<u64>,
    pub(super) count: u32,
    /// The sum of their digests, by which a whole pack can be compared with the manifests.
    digest_sum: u128,
}

impl BlobSet {
    pub(super) fn contains(&self, number: u32) -> bool {
        self.bits.get(number as usize / 64).is_some_and(|word| word >> (number % 64) & 1 == 1)
    }

    pub(super) fn insert(&mut self, number: u32, digest: Digest) {
        if number < PACK_BLOBS_MAX && !self.contains(number) {
            let word = number as usize / 64;
            self.bits.resize(self.bits.len().max(word + 1), 0);
            self.bits[word] |= 1 << (number % 64);
            self.count += 1;
            self.digest_sum = self.digest_sum.wrapping_add(u128::from_le_bytes(digest));
        }
    }
}

#[derive(Default)]
pub(super) struct LiveBlobs {
    pub(super) packs: BTreeMap<PackId, BlobSet>,
    /// The packs of runs with an unreadable segment, which may need any of their blobs.
    pub(super) whole: BTreeSet<PackId>,
    /// The segments that were read, by their base and patch. Runs share most of them.
    segments: Set<(Blob, Option<Blob>)>,
}

impl LiveBlobs {
    pub(super) fn add_run(&mut self, record: &RunRecord, packs: &Packs) -> Result<()> {
        for segment in &record.segments {
            let patch = segment.patch.filter(|_| !is_planted("prune-ignores-patches"));
            let id = (segment.base[0], patch.map(|copies| copies[0]));
            segment.blobs().for_each(|blob| self.add(blob));
            if self.segments.contains(&id) {
                continue;
            }
            match segment.read(packs)? {
                Some(entries) => {
                    entries.iter().flat_map(|(_, content)| content.blobs()).for_each(|blob| self.add(blob));
                    self.segments.insert(id);
                }
                None => self.whole.extend(record.packs.iter().map(|(pack, ..)| *pack)),
            }
        }
        Ok(())
    }

    fn add(&mut self, blob: &Blob) {
        self.packs.entry(blob.pack).or_default().insert(blob.number, blob.digest);
    }
}
