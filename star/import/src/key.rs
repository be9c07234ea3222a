//! Imports the versions of one key.

use futures_util::future::{join_all, try_join_all};
use star_s3::import::{Cursor, Description, Prepared, Refreshed, Slot, State, Version};

use crate::{
    Failure, Result, Setting,
    bucket::BucketImport,
    job::{Job, Reason},
    source::Listing,
};

/// The most versions that are compared with Star at once.
const COMPARED_VERSIONS_MAX: usize = 1000;
/// The limits of the versions that become visible in one step. An interrupted run downloads an unfinished batch again.
const BATCH_VERSIONS_MAX: usize = 100;
const BATCH_BYTES: u64 = 64 << 20;
/// How often an object without versions is read while it keeps changing.
const ATTEMPTS_MAX: u32 = 3;

/// What has become of a listed version.
enum Outcome {
    /// It is downloaded, and not visible yet.
    Ready(Box<Prepared>),
    Copied,
    Unchanged,
    Updated,
    Vanished,
    Reported,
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
    pub(crate) async fn run_job(&self, mut job: Job) -> Result<()> {
        let start = match &mut job.newer {
            Some(receiver) => receiver.await.ok(),
            None => Some(Cursor::START),
        };
        // Without a start, the job with the newer versions has reported why it failed.
        if let Some(start) = start {
            match self.import_key(&mut job, start).await {
                Ok(next) => {
                    if let Some(sender) = job.older {
                        sender.send(next).ok();
                    }
                    return Ok(());
                }
                Err(failure) => self.report_failure(Some(&job.key), None, failure)?,
            }
        }
        self.import.count(|summary| summary.reported += job.pending);
        Ok(())
    }

    /// Returns where older versions continue.
    async fn import_key(&self, job: &mut Job, start: Cursor) -> Result<Cursor> {
        match job.reason {
            Reason::Directory => Box::pin(self.check_directory(job)).await?,
            Reason::Named | Reason::Gap => Box::pin(self.look_up(job)).await?,
            Reason::InStar => Box::pin(self.look_up_imported(job)).await?,
            Reason::Listed => {}
        }
        if job.reason == Reason::Listed && self.is_versioned.get() && job.newer.is_none() && !job.begins_with_current()
        {
            let served = Box::pin(self.import.source.stat(self.name, &job.key, None)).await?;
            if !job.make_current(served.as_ref()) {
                return Err(Failure::NoCurrent);
            }
        }
        let mut next = start;
        for first in (0..job.rows.len()).step_by(COMPARED_VERSIONS_MAX) {
            let versions =
                job.rows[first..].iter().take(COMPARED_VERSIONS_MAX).map(|row| row.version.clone()).collect();
            next = self.copy_versions(job, versions, next).await?;
        }
        if job.has_others {
            let end = if job.older.is_some() { next } else { Cursor::END };
            Box::pin(self.find_deleted(job, start, end)).await?;
        }
        Ok(next)
    }

    /// Returns where older versions continue.
    async fn copy_versions(&self, job: &mut Job, mut versions: Vec<Version>, start: Cursor) -> Result<Cursor> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let comparison = self.target.compare(&job.key, versions, start).await?;
            job.has_others |= comparison.has_others;
            let may_retry = !self.is_versioned.get() && attempts < ATTEMPTS_MAX && comparison.slots.len() == 1;
            let mut is_changed = false;
            let mut rest = &comparison.slots[..];
            while !rest.is_empty() {
                let (batch, later) = split_batch(rest);
                is_changed |= self.copy_batch(job, batch, may_retry).await?;
                rest = later;
            }
            if !is_changed {
                return Ok(comparison.next);
            }
            // Only a listing has the time in milliseconds.
            let current = match self.list_key(&job.key).await?.pop() {
                Some(row) => Some(row.version),
                None => self.served(&job.key, None).await?,
            };
            let Some(current) = current else {
                self.settle(job, &comparison.slots[0].version, &Outcome::Vanished);
                return Ok(comparison.next);
            };
            versions = vec![current];
        }
    }

    /// Returns whether a version has changed at the source, if it `may_retry`. Otherwise that is a problem.
    async fn copy_batch(&self, job: &mut Job, slots: &[Slot], may_retry: bool) -> Result<bool> {
        let results = join_all(slots.iter().map(|slot| self.prepare(&job.key, slot))).await;
        let (mut prepared, mut copied) = (Vec::new(), Vec::new());
        let mut listed_again = None;
        let mut is_changed = false;
        for (Slot { version, .. }, mut result) in slots.iter().zip(results) {
            if result.as_ref().is_err_and(Failure::is_vanished) {
                if listed_again.is_none() {
                    listed_again = Some(Box::pin(self.list_again(job, version)).await?);
                }
                result = match listed_again.iter().flatten().find(|it| it.id == version.id) {
                    Some(listed) if listed == version => Err(Failure::Unreadable),
                    Some(_) => Err(Failure::Changed),
                    None => Ok(Outcome::Vanished),
                };
            }
            match result {
                Ok(Outcome::Ready(ready)) => {
                    prepared.push(*ready);
                    copied.push(version);
                }
                Ok(outcome) => self.settle(job, version, &outcome),
                Err(Failure::Changed) if may_retry => is_changed = true,
                Err(failure) => {
                    self.report_failure(Some(&job.key), Some(&version.id), failure)?;
                    self.settle(job, version, &Outcome::Reported);
                }
            }
        }
        self.target.add(&prepared).await?;
        try_join_all(copied.iter().map(|version| self.target.record_copied(&job.key, version))).await?;
        copied.into_iter().for_each(|version| self.settle(job, version, &Outcome::Copied));
        Ok(is_changed)
    }

    /// Returns the versions that the source lists for a key now. `missing` is one that it has not served.
    async fn list_again(&self, job: &Job, missing: &Version) -> Result<Vec<Version>> {
        let mut rows = self.list_key(&job.key).await?;
        if rows.is_empty() && job.rows.iter().all(|row| row.page.is_empty()) {
            // No listing has shown this key.
            return Ok(Vec::from_iter(self.served(&job.key, None).await?));
        }
        // A key that the source cannot read may match no prefix either.
        let row = job.rows.iter().find(|row| row.version.id == missing.id && !row.page.is_empty());
        if let Some(row) = row.filter(|_| rows.iter().all(|it| it.version.id != missing.id)) {
            rows.extend(Listing::page_of(&self.import.source, self.name, row, self.is_versioned.get()).await?);
        }
        Ok(rows.into_iter().filter(|row| row.key == job.key).map(|row| row.version).collect())
    }

    /// Accounts for a listed version.
    fn settle(&self, job: &mut Job, version: &Version, outcome: &Outcome) {
        job.pending = job.pending.saturating_sub(1);
        if matches!(outcome, Outcome::Vanished) {
            // An earlier run may have imported it.
            job.ids.remove(&version.id);
            job.has_others = true;
        }
        self.import.count(|summary| match outcome {
            Outcome::Ready(_) | Outcome::Copied => {
                summary.copied += 1;
                summary.copied_bytes = summary.copied_bytes.saturating_add(version.size);
            }
            Outcome::Unchanged => summary.unchanged += 1,
            Outcome::Updated => summary.updated += 1,
            Outcome::Vanished => summary.vanished += 1,
            Outcome::Reported => summary.reported += 1,
        });
    }

    /// Updates a version that Star has, or returns it ready to be added.
    async fn prepare(&self, key: &str, slot: &Slot) -> Result<Outcome> {
        let options = &self.import.options;
        let version = &slot.version;
        let _permit = self.import.transfers.acquire().await;
        match &slot.state {
            State::Conflict(why) => return Err(Failure::Conflict(why.clone())),
            State::Deleted if self.is_skipped(Setting::DeletedVersions) => return Ok(Outcome::Unchanged),
            State::Deleted if !options.delete => {
                self.report_kept(key, &version.id);
                return Ok(Outcome::Reported);
            }
            State::Missing if !options.copy_deleted && self.target.was_copied(key, version).await? => {
                let is_listed = self.report_deleted_in_star(Some(key), Some(&version.id));
                return Ok(if is_listed { Outcome::Reported } else { Outcome::Unchanged });
            }
            State::Present => {
                // An interrupted run or an earlier release has left no record.
                self.target.record_copied(key, version).await?;
                if let Some(outcome) = Box::pin(self.refresh(key, slot)).await? {
                    return Ok(outcome);
                }
            }
            _ => {}
        }
        Ok(if options.dry_run {
            Outcome::Copied
        } else if version.is_marker {
            Outcome::Ready(Box::new(self.target.prepare_marker(slot)))
        } else {
            Outcome::Ready(Box::new(Box::pin(self.download(key, slot)).await?))
        })
    }

    /// Returns `None` if the version must be copied again.
    async fn refresh(&self, key: &str, slot: &Slot) -> Result<Option<Outcome>> {
        let public_acl = slot.imported_public_acl();
        // Even a quick run must notice that the source has made an object private.
        if slot.version.is_marker || self.import.options.quick && public_acl.is_none() {
            return Ok(Some(Outcome::Unchanged));
        }
        let object = self.object(key, &slot.version);
        let headers = object.head().await?;
        let mut description = Description::from_headers(&headers)?;
        // Tags or a lock that could not be read must not be removed.
        if !self.add_labels(&object, &headers, &mut description).await? {
            return Ok(Some(Outcome::Reported));
        }
        if self.is_skipped(Setting::Acl) {
            description.keep_acl(slot);
            if let Some(name) = public_acl {
                self.check_kept_acl(&object, name).await?;
            }
        }
        Ok(match self.target.refresh(slot, &description).await? {
            Refreshed::Outdated => None,
            Refreshed::Updated => Some(Outcome::Updated),
            Refreshed::Unchanged => Some(Outcome::Unchanged),
        })
    }
}
