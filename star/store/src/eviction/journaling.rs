//! A store's connection to its journal: it forwards the server's log records, and knows whether a restart would recover from them.

use std::collections::BTreeSet;

use star_core::{StarId, Time};
use star_journal::{Engine, Spot};

/// The snapshot bytes to copy for each byte written to the log, so that the log does not outgrow the snapshots.
pub(super) const COPIED_PER_WRITTEN: u64 = 4;

/// The journal of a store, before and after its start.
#[derive(Default)]
pub(crate) struct JournalState {
    /// The journal of the server, if it keeps one.
    pub(crate) running: Option<Journaling>,
    /// Until there is one: the value files that the snapshot and the log of each star reference.
    pub(crate) referenced_files: Vec<BTreeSet<u32>>,
}

impl JournalState {
    /// Returns the engine of the running journal, also if that is idle.
    #[inline]
    pub(crate) fn engine(&self) -> Option<&Engine> {
        self.running.as_ref().map(|journaling| &journaling.engine)
    }

    /// Returns the running journal, unless it is idle.
    #[inline]
    pub(crate) fn in_use(&self) -> Option<&Journaling> {
        self.running.as_ref().filter(|journaling| !journaling.is_idle)
    }

    /// Returns since when the journal's disk has been degraded.
    pub(crate) fn degraded_since(&self) -> Option<Time> {
        self.in_use()?.engine.degraded_since()
    }

    /// Returns whether a restart would recover from the journal.
    pub(super) fn recovers_from_journal(&self) -> bool {
        self.in_use().is_some_and(|journaling| !journaling.engine.is_incomplete())
    }

    /// Makes the server end another turn soon, so that background work continues on an idle server.
    pub(crate) fn request_turn(&self) {
        if let Some(journaling) = &self.running {
            (journaling.request_turn)();
        }
    }

    pub(crate) fn usable_disk_bytes(&self) -> u64 {
        self.engine().map_or(u64::MAX, Engine::usable_bytes)
    }

    /// Hands the records of a turn to the log.
    #[inline]
    pub(crate) fn write_records(&mut self, number: u64, records: &mut Vec<u8>, count: usize) {
        if let Some(journaling) = self.running.as_mut().filter(|journaling| !journaling.is_idle) {
            journaling.owed_bytes = journaling.owed_bytes.saturating_add(records.len() as u64 * COPIED_PER_WRITTEN);
            journaling.last_turn = number;
            let last_value = journaling.logged.iter().map(|(_, spot)| *spot).max();
            journaling.logged.clear();
            journaling.engine.write_after(last_value, number, records, count);
        }
        records.clear();
    }

    /// Returns those of the value files that neither the log nor a snapshot references, including snapshots in flight.
    pub(super) fn unreferenced_value_files(&self, files: Vec<u32>, in_snapshot: Option<&BTreeSet<u32>>) -> Vec<u32> {
        let Some(Journaling { engine, referenced_files, .. }) = &self.running else { return Vec::new() };
        let is_referenced =
            |file: &u32| referenced_files.contains(file) || in_snapshot.is_some_and(|files| files.contains(file));
        engine.unreferenced(files.into_iter().filter(|file| !is_referenced(file)))
    }
}

/// The running journal of a store.
pub(crate) struct Journaling {
    /// Makes the server end another turn soon, also if it is idle.
    pub(crate) request_turn: Box<dyn Fn() + Send + Sync>,
    pub(crate) engine: Engine,
    pub(crate) last_turn: u64,
    /// Another server has no journal, so this one is not written either, and a restart recovers from the store file.
    pub(crate) is_idle: bool,
    /// The bytes that the current snapshot must still copy to keep pace with the log.
    pub(crate) owed_bytes: u64,
    /// The value files that the last snapshot references. That snapshot may not be on disk yet.
    pub(crate) referenced_files: BTreeSet<u32>,
    /// The values that the records of the current turn reference.
    pub(crate) logged: Vec<(StarId, Spot)>,
    /// While the disk is nearly full: the bytes of all objects when that began.
    pub(crate) bytes_when_full: Option<u64>,
}

impl Journaling {
    pub(crate) fn has_space(&self) -> bool {
        self.is_idle || self.engine.has_space()
    }
}
