//! Sparse files as one short input. Each part is an extent: a file's index, an offset of three bytes, and data.

use std::{collections::BTreeMap, ops::Range};

use crate::parts;

const UNIT_BYTES: usize = 16;

/// Encodes files without their runs of zeros. A last, empty extent gives each file's length.
pub(crate) fn encode<'a>(files: impl IntoIterator<Item = (u8, &'a [u8])>) -> Vec<u8> {
    let mut extents = Vec::new();
    for (index, file) in files {
        let head = |at: usize| [&[index], &at.to_le_bytes()[..3]].concat();
        let mut is_in_extent = false;
        for (number, unit) in file.chunks(UNIT_BYTES).enumerate() {
            let has_data = unit.iter().any(|byte| *byte != 0);
            if has_data && !is_in_extent {
                extents.push(head(number * UNIT_BYTES));
            }
            if let Some(extent) = extents.last_mut().filter(|_| has_data) {
                extent.extend_from_slice(unit);
            }
            is_in_extent = has_data;
        }
        extents.push(head(file.len()));
    }
    parts::join(extents)
}

#[derive(Default)]
pub(crate) struct File {
    pub(crate) bytes: Vec<u8>,
    pub(crate) extents: Vec<Range<usize>>,
}

/// Returns the files whose index is below `count`. It omits extents that start after `offset_max`.
pub(crate) fn decode(input: &[u8], count: usize, offset_max: usize) -> BTreeMap<usize, File> {
    let mut extents = BTreeMap::<usize, Vec<(usize, &[u8])>>::new();
    for (&[index, low, middle, high], data) in parts::split(input).filter_map(<[u8]>::split_first_chunk) {
        let at = u32::from_le_bytes([low, middle, high, 0]) as usize;
        if usize::from(index) < count && at <= offset_max {
            extents.entry(index.into()).or_default().push((at, data));
        }
    }
    let file = |extents: &[(usize, &[u8])]| {
        let ranges: Vec<_> = extents.iter().map(|(at, data)| *at..at + data.len()).collect();
        let mut bytes = vec![0; ranges.iter().map(|range| range.end).max().unwrap_or(0)];
        ranges.iter().zip(extents).for_each(|(range, (_, data))| bytes[range.clone()].copy_from_slice(data));
        File { bytes, extents: ranges }
    };
    extents.iter().map(|(index, extents)| (*index, file(extents))).collect()
}

impl File {
    /// Returns the offsets in the extents that are multiples of `alignment`, in order.
    pub(crate) fn offsets(&self, alignment: usize) -> Vec<usize> {
        let of_extent =
            |extent: &Range<usize>| (extent.start.next_multiple_of(alignment)..extent.end).step_by(alignment);
        let mut offsets: Vec<_> = self.extents.iter().flat_map(of_extent).collect();
        offsets.sort_unstable();
        offsets.dedup();
        offsets
    }

    pub(crate) fn slice(&self, at: usize, length: u64) -> Option<&[u8]> {
        self.bytes.get(at..)?.get(..length as usize)
    }

    pub(crate) fn word(&self, at: usize) -> Option<u64> {
        Some(u64::from_le_bytes(*self.bytes.get(at..)?.first_chunk()?))
    }

    pub(crate) fn set_word(&mut self, at: usize, word: u64) -> Option<()> {
        *self.bytes.get_mut(at..)?.first_chunk_mut()? = word.to_le_bytes();
        Some(())
    }
}
