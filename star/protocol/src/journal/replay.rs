//! The replay of one star's records from a log that may have gaps.
//!
//! Records are applied up to the first gap in which the star has lost one. What follows becomes [fragments](super::fragments).

use star_core::{ids::Incarnation, protocol::Effects, store::Store, view::Replayed};

use super::{
    Attachment, Change, JournalBug,
    fragments::Collector,
    position::{DISCONTINUITY, Position},
    snapshot::Moment,
};
use crate::{context::Context, message::Message, replica::Replica};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Mode {
    /// No record is missing so far.
    #[default]
    Applying,
    /// The records up to this moment are in the star's snapshot.
    Skipping(Moment),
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
    /// Whether a position has confirmed that count. Journals of released versions have none.
    is_counted: bool,
    /// The latest position, unless a gap has followed it.
    end: Option<Position>,
    /// The records since the last position that are not applied.
    pending: Vec<(Change<'b>, &'b [u8])>,
    collector: Collector,
}

impl<'b> StarReplay<'b> {
    /// Continues after a snapshot. `position`: the one that the snapshot has.
    pub(super) fn after_snapshot(moment: Moment, position: Option<Position>) -> Self {
        let records = position.map_or(DISCONTINUITY, |position| position.records);
        Self { mode: Mode::Skipping(moment), records, is_counted: position.is_some(), ..Self::default() }
    }

    /// One or more batches are missing here.
    pub(super) fn take_gap(&mut self) {
        self.end = None;
        self.collector.take_gap();
        self.mode = match self.mode {
            Mode::Applying => Mode::Unsure,
            Mode::Unsure if !self.pending.is_empty() => Mode::Collecting,
            mode => mode,
        };
        self.pending.clear();
    }

    pub(super) fn take_change<S: Store, E: Effects<Message>>(
        &mut self,
        replica: &mut Replica,
        cx: &mut Context<'_, S, E>,
        change: Change<'b>,
        value: &'b [u8],
    ) {
        match (self.mode, &change) {
            (Mode::Skipping(moment), Change::Snapshot(here)) if *here == moment => {
                self.mode = Mode::Applying;
                self.pending.clear();
            }
            (Mode::Skipping(_), _) if !self.is_counted => {}
            (Mode::Skipping(_) | Mode::Unsure, _) => self.pending.push((change, value)),
            (Mode::Applying | Mode::Collecting, Change::Detached) => {
                (self.mode, self.end) = (Mode::Collecting, None);
                self.collector.take_gap();
            }
            (Mode::Collecting, _) => self.collector.take_change(change, value),
            (Mode::Applying, _) => {
                self.records += 1;
                replica.redo(cx, change, value);
            }
        }
    }

    /// The error says that records are missing where the log shows no gap.
    pub(super) fn take_position<S: Store, E: Effects<Message>>(
        &mut self,
        replica: &mut Replica,
        cx: &mut Context<'_, S, E>,
        (run, position): (Incarnation, Position),
    ) -> Result<(), String> {
        let is_complete = self.records + self.pending.len() as u64 == position.records;
        match self.mode {
            // Counts do not compare with those of an earlier incarnation: the snapshot's may have lost the end of the log.
            Mode::Skipping(moment) if self.is_counted && (run < moment.run || position.records < self.records) => {
                self.pending.clear();
                return Ok(());
            }
            // The batch in which the snapshot was taken is lost.
            Mode::Skipping(_) if self.is_counted && position.records == self.records => self.mode = Mode::Applying,
            Mode::Unsure if is_complete || cx.config.slips(JournalBug::GapIgnored) => self.mode = Mode::Applying,
            Mode::Skipping(_) | Mode::Unsure => self.mode = Mode::Collecting,
            Mode::Applying if self.is_counted && !is_complete && cx.config.journal_bug.is_none() => {
                let star = position.star;
                return Err(format!(
                    "its log lacks records of star {star} that only a lost snapshot had. Move it away"
                ));
            }
            Mode::Applying | Mode::Collecting => {}
        }
        let mut pending = std::mem::take(&mut self.pending);
        pending.drain(..).for_each(|(change, value)| self.take_change(replica, cx, change, value));
        self.pending = pending;
        if self.mode == Mode::Applying {
            (self.records, self.is_counted) = (position.records, true);
            replica.tally.order = position.end.epoch;
            replica.commit_to(cx, position.end.committed);
        } else {
            self.collector.take_position(position.end);
        }
        self.end = Some(position);
        Ok(())
    }

    /// The log ends. A star that has lost records is detached.
    pub(super) fn finish<S: Store, E: Effects<Message>>(
        self,
        replica: &mut Replica,
        cx: &mut Context<'_, S, E>,
    ) -> Replayed {
        replica.tally.records = self.records;
        if self.mode == Mode::Applying {
            return Replayed::Intact(replica.log_end());
        }
        replica.attachment = Attachment::Detached(self.end);
        cx.store.suspend_snapshots(replica.star);
        replica.begin_log_repair(cx, self.collector.fragments);
        Replayed::Damaged { prefix: replica.log_end(), end: self.end.map(|position| position.end) }
    }
}
