//! Replays the records of one star (shard) from a write-ahead log in which damage may have left gaps.
//!
//! Records are applied up to the first gap in which the star has lost one. Later writes are kept as
//! [salvaged entries](super::salvaged_entries), for a repair.

mod earlier_changes;

use star_types::{ids::Incarnation, store::prelude::*, view::Replayed};

use self::earlier_changes::EarlierChanges;
use super::{
    Change, JournalBug, RecoverError, migrate, position::Position, redo, salvaged_entries::Collector,
    snapshot::SnapshotId,
};
use crate::{
    catch_up::changes_retained,
    changes::Retention,
    context::{Context, Io},
    repair,
    replica::Replica,
};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Mode {
    /// No record is missing so far.
    #[default]
    Applying,
    /// The records up to this snapshot's marker are already in the snapshot.
    Skipping(SnapshotId),
    /// After a gap. The next position tells whether the star had records in it.
    Unsure,
    /// Records are missing.
    Collecting,
}

/// How far the replay of one star has come.
#[derive(Debug, Default)]
pub(super) struct StarReplay<'b> {
    mode: Mode,
    /// The count of records that the state includes.
    records: u64,
    /// Whether a position has confirmed that count.
    is_counted: bool,
    /// The latest position, unless a gap has followed it.
    end: Option<Position>,
    /// The records since the last position that are not applied.
    pending: Vec<(Change<'b>, &'b [u8])>,
    collector: Collector,
    earlier: EarlierChanges,
}

impl<'b> StarReplay<'b> {
    /// Continues after a snapshot. `position`: the one that the snapshot has.
    pub(super) fn after_snapshot(snapshot: SnapshotId, position: Option<Position>) -> Self {
        let records = position.map_or(migrate::RECORDS_WITHOUT_POSITION, |position| position.records);
        Self { mode: Mode::Skipping(snapshot), records, is_counted: position.is_some(), ..Self::default() }
    }

    /// Handles a gap: one or more batches are missing at this point.
    pub(super) fn take_gap(&mut self) {
        self.end = None;
        self.collector.take_gap();
        self.mode = match self.mode {
            Mode::Applying => Mode::Unsure,
            Mode::Unsure if !self.pending.is_empty() => Mode::Collecting,
            mode => mode,
        };
        self.pending.clear();
        self.earlier = EarlierChanges::default();
    }

    /// Passes over the pending records, which are already in the snapshot.
    fn skip_pending(&mut self, retention: Retention) {
        self.pending.drain(..).for_each(|(change, _)| self.earlier.take_change(&change, retention));
    }

    pub(super) fn take_change(
        &mut self,
        replica: &mut Replica,
        cx: &mut Context<'_, impl Io>,
        change: Change<'b>,
        value: &'b [u8],
    ) {
        match (self.mode, &change) {
            (Mode::Skipping(snapshot), Change::Snapshot(here)) if *here == snapshot => {
                self.mode = Mode::Applying;
                let retention = changes_retained(cx.config, &replica.view, false);
                self.skip_pending(retention);
                std::mem::take(&mut self.earlier).restore(replica, retention);
            }
            (Mode::Skipping(_), _) if !self.is_counted => {}
            (Mode::Skipping(_) | Mode::Unsure, _) => self.pending.push((change, value)),
            (Mode::Applying | Mode::Collecting, Change::Detached) => {
                self.mode = Mode::Collecting;
                self.end = None;
                self.collector.take_gap();
            }
            (Mode::Collecting, _) => self.collector.take_change(change, value),
            (Mode::Applying, _) if migrate::lacks_kept_object(cx.store, cx.config, &change) => {
                cx.shared.lacks_kept_objects = true;
                if cx.config.requires_kept_objects {
                    self.mode = Mode::Collecting;
                    self.end = None;
                } else {
                    // Otherwise each later start would find the same record.
                    cx.store.request_snapshot(replica.star);
                    self.records += 1;
                    redo::redo(replica, cx, change, value);
                }
            }
            (Mode::Applying, _) => {
                self.records += 1;
                redo::redo(replica, cx, change, value);
            }
        }
    }

    /// Checks the count of replayed records against a position. Fails if records are missing although the log shows no gap.
    pub(super) fn take_position(
        &mut self,
        replica: &mut Replica,
        cx: &mut Context<'_, impl Io>,
        (incarnation, position): (Incarnation, Position),
    ) -> Result<(), RecoverError> {
        let is_complete = self.records + self.pending.len() as u64 == position.records;
        match self.mode {
            // Counts do not compare with those of an earlier incarnation: the snapshot's may have lost the end of the log.
            Mode::Skipping(snapshot)
                if self.is_counted && (incarnation < snapshot.run || position.records < self.records) =>
            {
                if incarnation == snapshot.run {
                    self.skip_pending(changes_retained(cx.config, &replica.view, false));
                } else {
                    self.pending.clear();
                    self.earlier = EarlierChanges::default();
                }
                return Ok(());
            }
            // The batch in which the snapshot was taken is lost.
            Mode::Skipping(_) if self.is_counted && position.records == self.records => self.mode = Mode::Applying,
            Mode::Unsure if is_complete || cx.config.has_bug(JournalBug::GapIgnored) => self.mode = Mode::Applying,
            Mode::Skipping(_) | Mode::Unsure => self.mode = Mode::Collecting,
            Mode::Applying if self.is_counted && !is_complete && cx.config.planted_journal_bug().is_none() => {
                return Err(RecoverError::SnapshotMissing(position.star));
            }
            Mode::Applying | Mode::Collecting => {}
        }
        let mut pending = std::mem::take(&mut self.pending);
        pending.drain(..).for_each(|(change, value)| self.take_change(replica, cx, change, value));
        self.pending = pending;
        if self.mode == Mode::Applying {
            self.records = position.records;
            self.is_counted = true;
            replica.journal.restore_log_epoch(position.end.epoch);
            replica.commit_to(cx, position.end.committed);
        } else {
            self.collector.take_position(position.end);
        }
        self.end = Some(position);
        Ok(())
    }

    /// Reads the referenced values of writes that may be uncommitted, because other servers may have to fetch them from here. If one
    /// is damaged, the star has lost that record as if in a gap.
    pub(super) fn load_uncommitted(
        &mut self,
        replica: &mut Replica,
        cx: &mut Context<'_, impl Io>,
    ) -> Result<(), RecoverError> {
        if !redo::load_referenced(replica, cx)? {
            repair::add_tail(replica, cx.store, &mut self.collector.salvaged);
            replica.discard_after(cx, replica.order.committed());
            self.mode = Mode::Collecting;
        }
        self.collector.salvaged.load_uncommitted(cx.store)
    }

    /// Finishes the replay at the end of the log. A star that has lost records is detached.
    pub(super) fn finish(self, replica: &mut Replica, cx: &mut Context<'_, impl Io>) -> Replayed {
        replica.journal.restore_records(self.records);
        if self.mode == Mode::Applying {
            return Replayed::Intact(replica.log_end());
        }
        replica.journal.detach_at(cx, self.end);
        repair::begin_log_repair(replica, cx.store, self.collector.salvaged);
        Replayed::Damaged { prefix: replica.log_end(), end: self.end.map(|position| position.end) }
    }
}
