//! The output of a running backup: its packs, its checkpoints and its events.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use star_core::{Clock, Time};

use super::{BackupEvent, BackupOptions};
use crate::{
    Flaw,
    repository::{
        Repository, RepositoryError, Result, RunId,
        format::{Content, Digest, Note, Totals},
        names::RunFile,
        pack_writer::PackWriter,
    },
};

/// A checkpoint also shows a prune that the run is alive.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);
/// Bounds the memory of the notes.
const NOTES_WEIGHT_MAX: usize = 8 << 20;

pub(super) struct Session<'a> {
    repository: &'a Repository,
    pub(super) id: RunId,
    pub(super) options: &'a BackupOptions,
    pub(super) writer: PackWriter,
    /// Without the bytes of packs.
    pub(super) totals: Totals,
    on_event: &'a mut dyn FnMut(BackupEvent<'_>),
    /// What was stored since the last checkpoint.
    notes: Vec<Note>,
    notes_weight: usize,
    checkpoints: u32,
    last_checkpoint: Time,
    read_bytes_at_checkpoint: u64,
}

impl<'a> Session<'a> {
    pub(super) fn new(
        repository: &'a Repository,
        id: RunId,
        options: &'a BackupOptions,
        on_event: &'a mut dyn FnMut(BackupEvent<'_>),
    ) -> Self {
        Self {
            repository,
            id,
            options,
            writer: PackWriter::new(repository.clone(), id),
            totals: Totals::default(),
            on_event,
            notes: Vec::new(),
            notes_weight: 0,
            checkpoints: 0,
            last_checkpoint: Clock.now(),
            read_bytes_at_checkpoint: 0,
        }
    }

    pub(super) fn totals(&self) -> Totals {
        Totals { sent_bytes: self.totals.sent_bytes + self.writer.sent_bytes, ..self.totals }
    }

    pub(super) fn report(&mut self, event: BackupEvent<'_>) {
        (self.on_event)(event);
    }

    pub(super) fn add_gap(&mut self, gaps: &mut Vec<String>, reason: String) {
        self.report(BackupEvent::Flaw(&Flaw::Gap(reason.clone())));
        gaps.push(reason);
    }

    pub(super) fn note(&mut self, note: Note) {
        self.notes_weight += 512;
        if let Note::Entry(entry) = &note
            && let Content::Saved { info, .. } = &entry.content
        {
            self.notes_weight += entry.key.len() + 2 * info.attributes.bytes();
        }
        self.notes.push(note);
    }

    /// Reports progress, and writes a checkpoint if one is due. Fails if the run must stop.
    pub(super) fn tick(&mut self) -> Result<()> {
        self.report(BackupEvent::Progress(self.totals()));
        if self.options.stop.load(Relaxed) {
            return Err(RepositoryError::Interrupted);
        }
        if self.totals.read_bytes - self.read_bytes_at_checkpoint >= self.options.checkpoint_bytes
            || self.notes_weight >= NOTES_WEIGHT_MAX
            || Clock.now().since(self.last_checkpoint) >= CHECKPOINT_INTERVAL
        {
            self.checkpoint()?;
        }
        Ok(())
    }

    /// Ends the run without a record, so that the next one resumes it, and a prune need not wait for it.
    pub(super) fn abandon(mut self) -> Result<()> {
        let saved = if self.notes.is_empty() { Ok(()) } else { self.checkpoint() };
        self.repository.cancel(self.id).and(saved)
    }

    fn checkpoint(&mut self) -> Result<()> {
        if self.writer.flush_values()? {
            self.checkpoints += 1;
            let notes = std::mem::take(&mut self.notes);
            self.totals.sent_bytes +=
                self.repository.write_run_file(self.id, RunFile::Checkpoint(self.checkpoints), &notes)?;
        }
        self.notes_weight = 0;
        self.last_checkpoint = Clock.now();
        self.read_bytes_at_checkpoint = self.totals.read_bytes;
        Ok(())
    }

    pub(super) fn digest(&self, bytes: &[u8]) -> Digest {
        self.repository.cipher.digest(bytes)
    }
}
