//! The lines that describe a server's key index and its compaction.

use star_core::storage::KeyIndexStatus;

use crate::format;

/// An index is described as having space to free from this size on.
const RECLAIMABLE_BYTES_MIN: u64 = 1 << 20;

/// Describes the index of one write thread.
pub fn lines(name: &str, index: &KeyIndexStatus) -> Vec<String> {
    let [cold, all] = [index.cold_keys, index.cold_keys + index.resident_keys].map(format::count);
    let size = format!("{name}: {cold} of {all} keys are only on disk, in an index of {}", format::bytes(index.bytes));
    [size].into_iter().chain(compaction_line(name, index)).collect()
}

/// Describes what compaction is doing or could do, if that is anything.
pub fn compaction_line(name: &str, index: &KeyIndexStatus) -> Option<String> {
    let compaction = index.compaction.as_ref()?;
    let [reclaimable, remaining] = [compaction.reclaimable_bytes, compaction.remaining_bytes].map(format::bytes);
    if !compaction.error.is_empty() {
        Some(format!("{name}: the key index cannot be compacted now: {}", compaction.error))
    } else if compaction.remaining_bytes > 0 {
        Some(format!(
            "{name}: the key index is being compacted, with {remaining} left to pass and about {reclaimable} to free"
        ))
    } else if compaction.reclaimable_bytes >= RECLAIMABLE_BYTES_MIN {
        Some(format!(
            "{name}: deleted and replaced objects take about {reclaimable} of it; `star index compact` frees that now"
        ))
    } else {
        None
    }
}
