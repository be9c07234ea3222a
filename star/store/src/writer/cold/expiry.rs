//! Reads the cold keys whose objects are due, so that the leader finds them in the catalog.

use std::{sync::Arc, time::Duration};

use star_core::{
    Clock, StarId, Time,
    object::{Catalog, Trailer},
    store::Header,
};
use star_journal::IndexJob;

use super::{
    ColdKeys,
    eviction::{Occupancy, THROTTLED_FROM},
};

/// The pause after a read that has found nothing.
const PAUSE: Duration = Duration::from_millis(500);

/// No more are loaded while the catalog has this many due keys.
const DUE_KEYS_MAX: usize = 1024;

/// A position among the deadlines of one index.
#[derive(Debug, Default)]
pub(super) struct DueScan {
    /// No cold key before this position is due. It begins with a time.
    position: Vec<u8>,
    /// Whether the position has moved back since the read in flight began.
    is_rewound: bool,
    /// The time up to which the read in flight looks.
    in_flight_ms: Option<u64>,
    next_read: Time,
}

impl DueScan {
    /// Moves back to the deadline of an object that becomes cold.
    pub(super) fn on_eviction(&mut self, header: &Header<'_>) {
        let Some(deadline) = header.trailer.and_then(Trailer::expires_ms) else { return };
        self.is_rewound |= self.in_flight_ms.is_some_and(|until_ms| deadline <= until_ms);
        if deadline.to_be_bytes()[..] < self.position[..] {
            self.position = deadline.to_be_bytes().into();
        }
    }
}

impl ColdKeys {
    pub(crate) fn read_due_keys(&mut self, now: Time, occupancy: Occupancy, catalogs: &[Catalog]) {
        let has_space = occupancy.load() < THROTTLED_FROM;
        let Some(reader) = self.reader.as_ref().filter(|_| has_space) else { return };
        for (star, index) in self.stars.iter_mut().filter(|(_, index)| index.cold.deadlines > 0) {
            let due = &mut index.due;
            let Some(tree) = index.tree.as_ref().filter(|_| due.in_flight_ms.is_none() && now >= due.next_read) else {
                continue;
            };
            let now_ms = self.expiry_time_ms.unwrap_or_else(|| Clock.unix_ms());
            if catalogs[usize::from(star.0)].due(now_ms).nth(DUE_KEYS_MAX).is_some() {
                due.next_read = now + PAUSE / 50;
                continue;
            }
            due.in_flight_ms = Some(now_ms);
            reader.submit(self.generation, IndexJob::Due(Arc::clone(tree), due.position.clone(), now_ms));
        }
    }

    /// Ends a read that has reached `position`. `is_complete`: none of the keys that it has found is cold any more.
    pub(crate) fn end_due_read(&mut self, star: StarId, position: Vec<u8>, is_complete: bool) {
        let Some(index) = self.stars.get_mut(&star) else { return };
        let due = &mut index.due;
        due.in_flight_ms = None;
        if !is_complete || position == due.position {
            due.next_read = Clock.now() + PAUSE;
        }
        if !std::mem::take(&mut due.is_rewound) && is_complete {
            due.position = position;
        }
    }
}
