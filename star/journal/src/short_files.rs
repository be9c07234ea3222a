//! Decides whether the snapshots still reference the missing end of a value file.
//!
//! A key index records only the greatest length that its values in a file have ever needed. Those at the end may be repaired or deleted.

use std::collections::{BTreeMap, BTreeSet};

use crate::{journal::Access, snapshot::SnapshotFile};

/// Returns the existing files whose missing end a snapshot needs.
///
/// A tool reads the indexes for that. A server returns only what their totals prove, and checks the keys in the background.
pub(crate) fn short_files(snapshots: &[SnapshotFile], lengths: &BTreeMap<u32, u64>, access: Access) -> BTreeSet<u32> {
    let mut short = BTreeSet::new();
    let mut live_bytes = BTreeMap::<u32, u64>::new();
    for snapshot in snapshots {
        let length_if_short =
            |(file, end): (&u32, &u64)| Some((*file, *lengths.get(file).filter(|length| *length < end)?));
        let mut suspects: BTreeMap<u32, u64> = snapshot.value_ends.iter().filter_map(length_if_short).collect();
        let Some(index) = &snapshot.index else {
            short.extend(suspects.into_keys());
            continue;
        };
        for (file, (bytes, _)) in index.tree.totals().files {
            let sum = live_bytes.entry(file).or_default();
            *sum = sum.saturating_add(bytes);
        }
        if access == Access::Read {
            suspects.retain(|file, _| !short.contains(file));
            short.extend(index.tree.files_needed_beyond(suspects));
        }
    }
    live_bytes.retain(|file, bytes| lengths.get(file).is_some_and(|length| *length < *bytes));
    short.extend(live_bytes.into_keys());
    short
}
