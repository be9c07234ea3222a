//! The order of a key's versions.

use serde::{Deserialize, Serialize};
use star_core::session::random_number;

/// The distance between imported versions with equal times. A later import may have to put one between them.
const IMPORT_GAP: u64 = 1 << 20;

/// A version's place among those of its key. Newer versions have higher positions.
///
/// The high half is a time in microseconds, so that a restore can merge two histories. The low half keeps positions distinct.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Position(u128);

impl Position {
    /// Below every version.
    pub(crate) const MIN: Self = Self(0);
    /// Above every version.
    pub(super) const MAX: Self = Self(u128::MAX);

    fn new(micros: u64, low: u64) -> Self {
        Self(u128::from(micros) << 64 | u128::from(low))
    }

    fn micros(self) -> u64 {
        (self.0 >> 64) as u64
    }

    /// Returns a new position above this one, even if the clock is behind.
    pub(super) fn next(self, now_ms: u64) -> Self {
        Self::new(now_ms.saturating_mul(1000).max(self.micros().saturating_add(1)), random_number())
    }

    /// Returns a position above this one for a version that has none. The same arguments give the same result.
    pub(super) fn next_for(self, id: &str, added_ms: u64) -> Self {
        let derived = || Self::new(added_ms.saturating_mul(1000).max(self.micros().saturating_add(1)), hash(id) as u64);
        Self::of_id(id).filter(|own| *own > self).unwrap_or_else(derived)
    }

    /// Returns the position for an imported version. Of those with equal times, a later import's are higher.
    pub(super) fn imported(modified_ms: u64, imported_ms: u64) -> Self {
        Self::new(modified_ms.saturating_mul(1000), imported_ms.saturating_mul(IMPORT_GAP))
    }

    /// Returns the nearest position between `floor` and `ceiling` that leaves space for `older` more versions above `floor`.
    pub(super) fn fit_between(self, floor: Self, ceiling: Self, older: usize) -> Self {
        let older = older as u128;
        match (ceiling.0.saturating_sub(floor.0) / (older + 2)).min(IMPORT_GAP.into()) {
            0 => self.min(ceiling.just_below()),
            gap => Self(self.0.clamp(floor.0 + gap * (older + 1), ceiling.0 - gap)),
        }
    }

    pub(super) fn just_above(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    pub(super) fn just_below(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// Returns the version id that names this position.
    pub(super) fn id(self) -> String {
        format!("v{:032x}", self.0)
    }

    /// Returns the position that an id names. Foreign ids name none: `null`, and random ones, and those of other stores.
    pub(super) fn of_id(id: &str) -> Option<Self> {
        Self::parse(id.strip_prefix('v')?)
    }

    /// Returns the text for a record's key, which sorts the newest first.
    pub(super) fn sort_key(self) -> String {
        format!("{:032x}", !self.0)
    }

    fn parse(digits: &str) -> Option<Self> {
        let is_valid = digits.len() == 32 && digits.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
        u128::from_str_radix(digits, 16).ok().filter(|_| is_valid).map(Self)
    }
}

/// Maps an id of any length to a number. Stored keys depend on it.
pub(crate) fn hash(id: &str) -> u128 {
    u128::from_be_bytes(fast_md5::digest(id.as_bytes()))
}

impl TryFrom<String> for Position {
    type Error = &'static str;

    fn try_from(digits: String) -> Result<Self, Self::Error> {
        Self::parse(&digits).ok_or("a position has 32 hexadecimal digits")
    }
}

impl From<Position> for String {
    fn from(position: Position) -> Self {
        format!("{:032x}", position.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_and_their_ids_grow_although_the_clock_is_behind() {
        let future = Position::new(u64::MAX / 2, u64::MAX);
        let next = future.next(1);
        assert!(next > future && next.id() > future.id() && next.sort_key() < future.sort_key());
        assert_eq!(Position::of_id(&next.id()), Some(next));
        assert!(next.next_for("foreign", 1) > next && next.next_for(&future.id(), 1) > next);
    }

    #[test]
    fn foreign_ids_name_no_position() {
        for id in ["null", &"a".repeat(32), &format!("v+{}", "a".repeat(31)), &format!("v{}", "A".repeat(32)), "v1"] {
            assert_eq!(Position::of_id(id), None, "{id}");
        }
    }
}
