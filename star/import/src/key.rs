//! Imports the versions of one key.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use star_s3::import::{Cursor, Prepared, Refreshed, Slot, State, Version};
use tokio::sync::oneshot;

use crate::{Failure, ProblemKind, Result, Setting, bucket::BucketImport, source::Listing};

/// The limits of the versions that become visible in one step. An interrupted run downloads an unfinished batch again.
const BATCH_VERSIONS_MAX: usize = 100;
const BATCH_BYTES: u64 = 64 << 20;
/// How often an object without versions is read while it keeps changing.
const ATTEMPTS_MAX: u32 = 3;
const KEPT: &str = "the source no longer has it, and Star keeps it. Pass --delete to remove it";

/// Consecutive versions of one key, the newest first. A key with many versions has a chain of jobs.
pub(crate) struct Job {
    pub(crate) key: String,
    pub(crate) versions: Vec<Version>,
    /// Where the job with the newer versions has ended.
    pub(crate) newer: Option<oneshot::Receiver<Cursor>>,
    /// Set unless these are the oldest versions.
    pub(crate) older: Option<oneshot::Sender<Cursor>>,
}

impl Job {
    pub(crate) fn new(key: String) -> Self {
        Self { key, versions: Vec::new(), newer: None, older: None }
    }
}

/// Splits off the first batch. A delete marker stays with the version below it, because lifecycle rules remove one that is alone.
fn split_batch(slots: &[Slot]) -> (&[Slot], &[Slot]) {
    let mut bytes = 0_u64;
    let fits = |slot: &&Slot| {
        let has_space = bytes < BATCH_BYTES;
        bytes = bytes.saturating_add(if slot.state == State::Present { 0 } else { slot.version.size });
        has_space
    };
    slots.split_at(slots.iter().take(BATCH_VERSIONS_MAX).take_while(fits).count())
}

impl BucketImport<'_> {
    /// Fails only if the run must end.
    pub(crate) async fn run_job(&self, Job { key, mut versions, newer, older }: Job) -> Result<()> {
        let start = match newer {
            Some(receiver) => receiver.await.ok(),
            None => Some(Cursor::START),
        };
        // The earlier job has reported why it failed.
        let Some(start) = start else { return Ok(()) };
        let mut ids = BTreeSet::new();
        versions.retain(|version| ids.insert(version.id.clone()));
        let work = async {
            let (next, has_others) = if versions.is_empty() {
                (Cursor::END, true)
            } else {
                self.copy_versions(&key, versions, start).await?
            };
            if has_others {
                let end = if older.is_some() { next } else { Cursor::END };
                Box::pin(self.find_deleted(&key, &ids, start, end)).await?;
            }
            Ok(next)
        };
        match work.await {
            Ok(next) => {
                if let Some(sender) = older {
                    sender.send(next).ok();
                }
                Ok(())
            }
            Err(failure) => self.tolerate(&key, None, failure),
        }
    }

    /// Returns where older versions continue, and whether Star has other versions of the key.
    async fn copy_versions(&self, key: &str, mut versions: Vec<Version>, start: Cursor) -> Result<(Cursor, bool)> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let comparison = self.target.compare(key, versions, start).await?;
            let may_retry = !self.is_versioned.get() && attempts < ATTEMPTS_MAX;
            let mut is_changed = false;
            let mut rest = &comparison.slots[..];
            while !rest.is_empty() {
                let (batch, later) = split_batch(rest);
                is_changed |= self.copy_batch(key, batch, may_retry).await?;
                rest = later;
            }
            if !is_changed {
                return Ok((comparison.next, comparison.has_others));
            }
            // Only a listing has the time in milliseconds.
            versions = Vec::from_iter(Listing::current(&self.import.source, self.name, key).await?);
            if versions.is_empty() {
                self.import.count(|summary| summary.vanished += 1);
            }
        }
    }

    /// Returns whether a version has changed at the source, if it `may_retry`. Otherwise that is a problem.
    async fn copy_batch(&self, key: &str, slots: &[Slot], may_retry: bool) -> Result<bool> {
        let results = join_all(slots.iter().map(|slot| self.prepare(key, slot))).await;
        let mut prepared = Vec::new();
        let mut bytes = 0;
        let mut is_changed = false;
        for (slot, result) in slots.iter().zip(results) {
            match result {
                Ok(Some(version)) => {
                    bytes += slot.version.size;
                    prepared.push(version);
                }
                Ok(None) => {}
                Err(Failure::Changed) if may_retry => is_changed = true,
                Err(failure) if failure.is_vanished() => self.import.count(|summary| summary.vanished += 1),
                Err(failure) => self.tolerate(key, Some(&slot.version.id), failure)?,
            }
        }
        self.target.add(&prepared).await?;
        self.count_copied(prepared.len() as u64, bytes);
        Ok(is_changed)
    }

    fn count_copied(&self, versions: u64, bytes: u64) {
        self.import.count(|summary| {
            summary.copied += versions;
            summary.copied_bytes = summary.copied_bytes.saturating_add(bytes);
        });
    }

    /// Updates a version that Star has, or returns it ready to be added.
    async fn prepare(&self, key: &str, slot: &Slot) -> Result<Option<Prepared>> {
        let options = &self.import.options;
        let version = &slot.version;
        let _permit = self.import.transfers.acquire().await;
        match &slot.state {
            State::Conflict(why) => return Err(Failure::Conflict(why.clone())),
            State::Deleted if !options.delete => {
                self.report(Some(key), Some(&version.id), ProblemKind::DeletedAtSource, KEPT.to_owned());
                return Ok(None);
            }
            State::Present => match Box::pin(self.refresh(key, slot)).await? {
                Refreshed::Outdated => {}
                refreshed => {
                    let is_updated = refreshed == Refreshed::Updated;
                    self.import.count(|it| *(if is_updated { &mut it.updated } else { &mut it.unchanged }) += 1);
                    return Ok(None);
                }
            },
            _ => {}
        }
        if options.dry_run {
            self.count_copied(1, version.size);
            Ok(None)
        } else if version.is_marker {
            Ok(Some(self.target.prepare_marker(slot)))
        } else {
            Box::pin(self.download(key, slot)).await.map(Some)
        }
    }

    async fn refresh(&self, key: &str, slot: &Slot) -> Result<Refreshed> {
        if slot.version.is_marker || self.import.options.quick {
            return Ok(Refreshed::Unchanged);
        }
        let object = self.object(key, &slot.version);
        let (mut description, is_complete) = self.describe(&object, &object.head().await?).await?;
        if self.import.options.skipped.contains(&Setting::Acl) {
            description.keep_acl(slot);
        }
        // Tags or a lock that could not be read must not be removed.
        Ok(if is_complete { self.target.refresh(slot, &description).await? } else { Refreshed::Unchanged })
    }

    /// Reports or removes the imported versions between two cursors that the source no longer has.
    async fn find_deleted(&self, key: &str, listed: &BTreeSet<String>, start: Cursor, end: Cursor) -> Result<()> {
        let mut cursor = Some(start);
        while let Some(after) = cursor {
            let (versions, next) = self.target.imported(key, after, end).await?;
            for version in versions.iter().filter(|version| !listed.contains(&version.id)) {
                if let Err(failure) = self.handle_unlisted(key, version).await {
                    self.tolerate(key, Some(&version.id), failure)?;
                }
            }
            cursor = next;
        }
        Ok(())
    }

    async fn handle_unlisted(&self, key: &str, version: &Version) -> Result<()> {
        // A listing is no snapshot, and may be incomplete.
        if self.object(key, version).exists().await? {
            return Ok(());
        }
        if self.import.options.delete {
            self.target.remove(key, version).await?;
            self.import.count(|summary| summary.deleted += 1);
        } else {
            self.report(Some(key), Some(&version.id), ProblemKind::DeletedAtSource, KEPT.to_owned());
        }
        Ok(())
    }
}
