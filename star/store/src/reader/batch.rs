//! Runs several reads from the shared-memory store as a batch, which reads the clock only once to check that the server's lease is valid.

use star_core::{KeyRef, Time, Version, store::Encoding};

use super::{
    Candidate, Reader,
    look::{Live, Step, Surroundings},
};

/// Reads whose leases are compared with the clock once, after the last read. See [`Reader::batch`].
#[derive(Debug)]
pub struct Batch<'a> {
    reader: &'a Reader,
    lease: EarliestLease,
}

impl Reader {
    /// Runs several reads and then reads the clock once, which saves about 10 ns for each read.
    ///
    /// Returns `None` if a lease has ended meanwhile. The caller must then discard everything that the batch has read.
    /// Otherwise each read is as linearizable as [`Self::get`].
    #[inline(always)]
    pub fn batch<T>(&self, reads: impl FnOnce(&mut Batch<'_>) -> T) -> Option<T> {
        self.batch_in(&mut Live(&self.clock), reads)
    }

    #[inline(always)]
    pub(super) fn batch_in<S: Surroundings, T>(
        &self,
        surroundings: &mut S,
        reads: impl FnOnce(&mut Batch<'_>) -> T,
    ) -> Option<T> {
        let mut batch = Batch { reader: self, lease: EarliestLease(None) };
        let read = reads(&mut batch);
        surroundings.at(Step::Checked);
        batch.lease.0.is_none_or(|until| surroundings.in_time(until)).then_some(read)
    }
}

impl Batch<'_> {
    /// Reads a key like [`Reader::try_get`]. The result counts only if [`Reader::batch`] returns `Some`.
    #[inline(always)]
    pub fn try_get<'k, T>(
        &mut self,
        key: impl Into<KeyRef<'k>>,
        take: impl FnOnce(Candidate<'_>) -> Option<T>,
    ) -> Option<(T, Version, Encoding)> {
        self.reader.take_at_once(key.into(), &mut self.lease, take)
    }
}

/// The end of the earliest lease that a read of the batch relies on.
#[derive(Debug)]
struct EarliestLease(Option<Time>);

impl Surroundings for EarliestLease {
    #[inline]
    fn at(&mut self, _: Step) {}

    #[inline]
    fn in_time(&mut self, until: Time) -> bool {
        self.0 = Some(self.0.map_or(until, |earlier| earlier.min(until)));
        true
    }
}
