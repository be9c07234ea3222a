//! Encodes the modification times in a catch-up reply: one for each entry, after all values.
//!
//! Only servers of level 4 get them. The journal records them with the values, and release 0.1.2 ignores them in a replay.

use star_core::store::{Modified, Store};

use crate::{journal::CopiedValues, message::Changed};

/// Appends the times of a reply's objects to their values, unless none has a time.
pub(super) fn append(store: &impl Store, objects: &[Changed], values: &mut Vec<u8>) {
    let time_of = |changed: &Changed| {
        changed.object.filter(|object| !object.is_kept || object.value_bytes > 0)?;
        Some(store.header_of(&changed.key)?.modified)
    };
    let times: Vec<Modified> = objects.iter().map(|changed| time_of(changed).unwrap_or_default()).collect();
    if times.iter().any(|time| *time != Modified::NONE) {
        values.extend(times.into_iter().flat_map(Modified::to_bytes));
    }
}

/// Returns the time of each entry of a reply, whose `values` lack the `referenced` ones. The iterator does not end.
pub(super) fn read<'v>(
    objects: &[Changed],
    values: &'v [u8],
    referenced: &CopiedValues,
) -> impl Iterator<Item = Modified> + use<'v> {
    let included = (0..).zip(objects).filter(|(index, _)| !referenced.contains_key(index));
    let start: usize = included.filter_map(|(_, changed)| Some(changed.object?.value_bytes as usize)).sum();
    let times = values.get(start..).unwrap_or_default().chunks(Modified::BYTES);
    times.map(Modified::from_bytes).chain(std::iter::repeat(Modified::NONE))
}
