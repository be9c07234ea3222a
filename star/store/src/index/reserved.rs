//! The part of the index that has memory. In a sparse file it grows with the number of keys.

use super::{Index, KEYS_PER_BUCKET, Table};

/// The first buckets of each kind, by their numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Buckets {
    /// Buckets that keys hash to.
    pub(crate) homes: u64,
    pub(crate) overflow: u64,
}

impl Buckets {
    pub(crate) fn max(self, other: Self) -> Self {
        Self { homes: self.homes.max(other.homes), overflow: self.overflow.max(other.overflow) }
    }
}

impl Table {
    pub(crate) fn all(&self) -> Buckets {
        Buckets { homes: self.buckets, overflow: self.overflow }
    }

    /// Returns `wanted` with enough overflow buckets for its home buckets, as far as the table has them.
    pub(crate) fn at_least(&self, wanted: Buckets) -> Buckets {
        if wanted.homes >= self.buckets {
            return self.all();
        }
        Buckets { homes: wanted.homes, overflow: wanted.overflow.max(wanted.homes / 4).min(self.overflow) }
    }
}

impl Index {
    pub(crate) fn reserved(&self) -> Buckets {
        self.reserved
    }

    /// Returns whether some buckets have no memory yet.
    pub(crate) fn can_grow(&self) -> bool {
        self.reserved != self.table.all()
    }

    /// Returns how many overflow buckets are in no chain, with those that have no memory yet. Each placed value may need one.
    #[inline]
    pub(crate) fn unused_overflow(&self) -> u64 {
        self.free.len() as u64 + self.table.overflow - self.reserved.overflow
    }

    /// Takes further buckets into use, which are reserved and zero.
    pub(crate) fn extend_to(&mut self, reserved: Buckets) {
        self.free.extend((self.reserved.overflow as u32..reserved.overflow as u32).rev());
        self.reserved = reserved;
        let entries = if reserved.homes < self.table.buckets { reserved.homes * KEYS_PER_BUCKET } else { u64::MAX };
        self.entries_max = self.entries_limit.min(entries);
    }
}
