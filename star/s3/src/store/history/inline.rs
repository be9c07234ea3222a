//! Entries that a head holds itself, because records of their own need space that a full cluster does not have.

use serde::{Deserialize, Serialize};

use super::change::Plan;
use crate::store::{Entry, Position, object::is_default};

/// All entries of a key, or none. Removing an entry makes it shorter, and needs no other record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Packed", into = "Packed")]
pub(in crate::store) struct Inline {
    /// The oldest first.
    entries: Vec<Entry>,
    /// The foreign ids that were deleted, with their positions. They stand in for aliases.
    retired: Vec<(String, Position)>,
}

/// The stored form of [`Inline`]. An entry has no position if [`Position::next_for`] derives it from the previous one.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Packed {
    entries: Vec<Entry>,
    #[serde(default, skip_serializing_if = "is_default")]
    retired: Vec<(String, Position)>,
}

impl From<Packed> for Inline {
    fn from(Packed { entries, retired }: Packed) -> Self {
        Self { retired, ..Self::of(entries) }
    }
}

impl From<Inline> for Packed {
    fn from(Inline { mut entries, retired }: Inline) -> Self {
        let mut previous = Position::MIN;
        for entry in &mut entries {
            let derived = previous.next_for(&entry.id, entry.added_ms);
            previous = entry.position;
            if entry.position == derived {
                entry.position = Position::MIN;
            }
        }
        Self { entries, retired }
    }
}

impl Inline {
    /// Takes entries in ascending order, and derives the positions that they lack.
    pub(in crate::store) fn of(mut entries: Vec<Entry>) -> Self {
        let mut previous = Position::MIN;
        for entry in &mut entries {
            if entry.position == Position::MIN {
                entry.position = previous.next_for(&entry.id, entry.added_ms);
            }
            previous = entry.position;
        }
        Self { entries, retired: Vec::new() }
    }

    pub(in crate::store) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(in crate::store) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    pub(super) fn retired(&self) -> &[(String, Position)] {
        &self.retired
    }

    /// Returns the entries after a change.
    pub(super) fn after(&self, plan: &Plan) -> Self {
        let is_replaced = |old: &Entry| plan.removed.iter().chain(&plan.updated).any(|it| it.position == old.position);
        let kept = self.entries.iter().filter(|old| !is_replaced(old));
        let mut entries: Vec<_> = kept.chain(&plan.updated).chain(&plan.added).cloned().collect();
        entries.sort_by_key(|entry| entry.position);
        // An id has one alias, and `null` can return.
        let is_changed = |id: &str| plan.added.iter().chain(plan.deleted()).any(|entry| entry.id == id);
        let earlier = self.retired.iter().filter(|(id, _)| !is_changed(id)).cloned();
        let deleted = plan.deleted().filter(|entry| entry.has_foreign_id());
        Self { entries, retired: earlier.chain(deleted.map(|entry| (entry.id.clone(), entry.position))).collect() }
    }
}
