//! Reports a store's memory to the budget of its process.

use std::time::Duration;

use star_core::{
    Time,
    memory::{Consumer, Gauge},
};

use super::MappedStore;

const UPDATE_EVERY: Duration = Duration::from_millis(100);

pub(super) struct Gauges {
    store: Gauge,
    keys: Gauge,
    disk_reads: Gauge,
    next_update: Time,
}

impl Default for Gauges {
    fn default() -> Self {
        let [store, keys, disk_reads] = [Consumer::Store, Consumer::Keys, Consumer::DiskReads].map(Gauge::new);
        Self { store, keys, disk_reads, next_update: Time::ZERO }
    }
}

impl MappedStore {
    #[inline]
    pub(super) fn update_gauges(&mut self, now: Time) {
        if now >= self.gauges.next_update {
            self.gauges.next_update = now + UPDATE_EVERY;
            self.gauges.store.set(self.reserved_bytes());
            self.gauges.keys.set(self.key_heap_bytes + self.cold.heap_bytes());
            self.gauges.disk_reads.set(self.tiering.heap_bytes());
        }
    }
}
