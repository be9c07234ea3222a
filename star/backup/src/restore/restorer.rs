//! Runs the passes of a restore, and decides how each key is restored.

use std::rc::Rc;

use bytes::Bytes;
use star_client::{ObjectInfo, StarClient};
use star_core::Version;
use star_s3::restore::{
    CurrentOutcome, CurrentStatus, MergeOptions, Merged, Merger, MissingObjects, Role, VersionOutcome, VersionStatus,
    classify, detach, is_part_of_bucket, remove_receipt,
};
use tokio::task::LocalSet;

use super::{
    Options, Outcome, Pass, Source, Status, Totals, Value,
    object::{Rule, Target, Wanted},
    replaces_history,
    scheduler::Scheduler,
};
use crate::{Error, cluster_state, file::ObjectHeader};

/// The limits of a batch of version records.
const VERSION_RECORDS_MAX: usize = 256;
const VERSION_BYTES_MAX: u64 = 4 << 20;

/// One restore. Its futures are not `Send`.
pub struct Restorer<'a> {
    options: &'a Options,
    target: Rc<Target>,
    pub(super) pass: Pass,
    scheduler: Scheduler,
    /// The next batch of version records, and the size of their values.
    versions: Vec<Record>,
    versions_bytes: u64,
    /// Whether the source is a backup that has every key that existed throughout its run.
    is_complete_backup: bool,
    totals: Totals,
    on_outcome: &'a mut dyn FnMut(&Outcome),
}

impl<'a> Restorer<'a> {
    /// Prepares a restore of objects whose versions are at most `highest`.
    ///
    /// Their new versions also exceed those that the old cluster assigned after the backup.
    pub async fn new(
        client: &StarClient,
        options: &'a Options,
        highest: Version,
        on_outcome: &'a mut dyn FnMut(&Outcome),
    ) -> Result<Self, Error> {
        let generation = highest.after_loss().generation();
        if generation > Version::GENERATION_MAX {
            return Err(Error::VersionTooHigh(highest));
        }
        let state = cluster_state::current(client, options.timeout).await?;
        let Options { revert, all_settings, dry_run, .. } = *options;
        let overwrite = options.overwrite || all_settings;
        let make_current = options.make_current || revert;
        let keeps_settings = is_part_of_bucket(&options.prefix) || options.is_one_key || revert && !overwrite;
        let merge_options = MergeOptions { overwrite, all_settings, keeps_settings, make_current, dry_run };
        let merges = !options.only_damaged && !replaces_history();
        let target = Rc::new(Target {
            client: client.clone(),
            merger: merges.then(|| Merger::new(client, merge_options)),
            is_dry_run: options.dry_run,
            makes_copies: options.new_name.is_some(),
            generation,
            began_ms: client.time().await?.reached_ms,
            stars: state.stars.len().max(1) as u16,
            value_bytes_max: client.value_bytes_max() as u64,
        });
        Ok(Self {
            options,
            scheduler: Scheduler::new(Rc::clone(&target)),
            target,
            pass: Pass::Contents,
            versions: Vec::new(),
            versions_bytes: 0,
            is_complete_backup: false,
            totals: Totals::default(),
            on_outcome,
        })
    }

    /// Returns the totals so far, also after [`Self::run`] has failed or was dropped.
    pub fn totals(&self) -> Totals {
        self.totals
    }

    /// Restores the selected objects of `source`. After an interruption, a new restore writes the rest.
    pub async fn run(&mut self, source: &mut impl Source) -> Result<(), Error> {
        let passes = async {
            for pass in Pass::ALL {
                self.pass = pass;
                source.supply(self).await?;
                self.finish_writes().await?;
                self.merge_versions().await?;
            }
            self.settle_current().await
        };
        LocalSet::new().run_until(Box::pin(passes)).await
    }

    /// Completes the writes in flight, and lets the runtime deliver signals.
    ///
    /// A source must call this before it blocks for long. The writes run on its thread, so they would time out.
    pub async fn finish_writes(&mut self) -> Result<(), Error> {
        self.scheduler.finish().await?;
        self.report_finished_writes();
        tokio::task::yield_now().await;
        Ok(())
    }

    /// Returns whether the current call of [`Source::supply`] should add this key's object.
    pub fn wants(&self, key: &str) -> bool {
        self.options.pass_of(key) == Some(self.pass)
    }

    /// Says which objects the source has lost, so that their keys get their newest versions instead of delete markers.
    pub fn set_missing(&self, missing: &MissingObjects) {
        self.target.merger.iter().for_each(|merger| merger.set_missing(missing.clone()));
    }

    /// Says when a backup began, when the last of its version records was written, and whether it has no flaws.
    pub(super) fn describe_backup(&mut self, started_ms: Option<u64>, last_record_ms: u64, is_complete: bool) {
        self.is_complete_backup = is_complete;
        if let Some(merger) = &self.target.merger {
            merger.set_started_ms(started_ms);
            merger.set_last_record_ms(last_record_ms);
        }
    }

    /// Restores an object, now or in a later batch.
    pub async fn add(&mut self, header: ObjectHeader, value: &impl Value) -> Result<(), Error> {
        let ObjectHeader { mut key, mut info } = header;
        remove_receipt(&mut info.attributes);
        if let Some(name) = &self.options.new_name {
            if let Some(bucket) = classify(&key).bucket {
                return self.create_bucket(name, bucket + "/").await;
            }
            detach(&key, &mut info);
            key.replace_range(..self.options.prefix.len(), name);
        }
        if info.expires_ms.is_some_and(|deadline| deadline <= self.target.began_ms) {
            self.target.merger.iter().for_each(|merger| merger.skip_object(&key));
            self.report(&Outcome::new(key, Status::Expired));
            return Ok(());
        }
        let target = Rc::clone(&self.target);
        match (classify(&key).role, &target.merger) {
            // If the bucket's record cannot be read, the merge reports that.
            (_, Some(merger)) if merger.needs_versioning(&key).await.unwrap_or(false) => {}
            (Role::Bucket, Some(merger)) => {
                let bytes = value.read_all(info.size)?;
                self.report(&merge_bucket(&target, merger, &(key, info, bytes)).await?);
            }
            (Role::Versions, Some(_)) => {
                let bytes = value.read_all(info.size)?;
                self.versions_bytes += info.size;
                self.versions.push((key, info, bytes));
                if self.versions.len() >= VERSION_RECORDS_MAX || self.versions_bytes >= VERSION_BYTES_MAX {
                    self.merge_versions().await?;
                }
            }
            (role, _) => {
                self.scheduler.add(Wanted::new(key, info, self.rule(role)), value).await?;
                self.report_finished_writes();
            }
        }
        Ok(())
    }

    /// Creates the bucket into which `new_name` moves the selected objects of the bucket `folder`.
    async fn create_bucket(&mut self, new_name: &str, folder: String) -> Result<(), Error> {
        let Some(merger) = &self.target.merger else { return Ok(()) };
        let prefix = [new_name, folder.get(self.options.prefix.len()..).unwrap_or_default()].concat();
        match merger.create_bucket(&prefix).await {
            Ok(None) => {}
            Ok(Some(key)) => self.report(&Outcome::new(key, Status::Restored)),
            Err(error) => self.report(&Outcome::new(prefix, Status::NotMerged(error))),
        }
        Ok(())
    }

    fn rule(&self, role: Role) -> Rule {
        let Options { overwrite, revert, only_damaged, .. } = *self.options;
        match role {
            Role::Removals | Role::Versions | Role::Transient if only_damaged => Rule::RepairRecord,
            _ if only_damaged && overwrite => Rule::RepairAnyVersion,
            _ if only_damaged => Rule::Repair,
            Role::Content => Rule::Immutable,
            // The cluster's own record is newer, so a difference is no conflict.
            Role::Removals => Rule::FillContent,
            Role::Object if revert => Rule::Overwrite,
            _ if overwrite => Rule::Overwrite,
            _ => Rule::Add,
        }
    }

    async fn merge_versions(&mut self) -> Result<(), Error> {
        let batch = std::mem::take(&mut self.versions);
        self.versions_bytes = 0;
        let Some(merger) = self.target.merger.as_ref().filter(|_| !batch.is_empty()) else { return Ok(()) };
        let mut outcomes = merge_versions(&self.target, merger, &batch).await?;
        // A backup reads entries before contents.
        for outcome in &mut outcomes {
            if self.is_complete_backup && matches!(outcome.status, Status::ContentMissing) {
                outcome.status = Status::DeletedDuringBackup;
            }
        }
        for assumed in merger.take_assumed_settings() {
            outcomes
                .push(Outcome::new(assumed.key, Status::SettingsAssumed { has_object_lock: assumed.has_object_lock }));
        }
        outcomes.iter().for_each(|outcome| self.report(outcome));
        Ok(())
    }

    /// Reports the keys whose current version is not the backup's, or makes that current.
    async fn settle_current(&mut self) -> Result<(), Error> {
        let target = Rc::clone(&self.target);
        let Some(merger) = &target.merger else { return Ok(()) };
        self.totals.unchecked = merger.unchecked_keys();
        self.totals.count_returned(merger.returned_keys());
        while let Some(batch) = merger.settle_current().await {
            for current in batch {
                self.report(&current_outcome(&target, current).await?);
            }
        }
        Ok(())
    }

    fn report_finished_writes(&mut self) {
        self.scheduler.take_outcomes().iter().for_each(|outcome| self.report(outcome));
    }

    fn report(&mut self, outcome: &Outcome) {
        self.totals.count(outcome);
        (self.on_outcome)(outcome);
    }
}

/// A record's key, description and value.
pub(super) type Record = (String, ObjectInfo, Bytes);

/// Merges a bucket's settings.
async fn merge_bucket(target: &Target, merger: &Merger, record: &Record) -> Result<Outcome, Error> {
    let (key, _, value) = record;
    let result = merger.bucket(key, value).await;
    let withheld = merger.take_withheld_settings();
    let status = match result {
        Ok(_) if !withheld.is_empty() => Status::SettingsWithheld(withheld),
        Ok(Merged::Restored) => Status::Restored,
        Ok(Merged::Unchanged) => Status::Unchanged,
        Ok(_) => Status::Conflict { version: target.version_of(key).await?, is_damaged: false, is_replaceable: true },
        Err(error) => repair(target, record).await?.unwrap_or(Status::NotMerged(error)),
    };
    Ok(Outcome::new(key.clone(), status))
}

/// Merges a batch of version records. One that cannot be merged does not stop the others.
async fn merge_versions(target: &Target, merger: &Merger, batch: &[Record]) -> Result<Vec<Outcome>, Error> {
    if let Ok(versions) = merger.versions(batch).await {
        return Ok(versions.into_iter().map(outcome).collect());
    }
    let mut outcomes = Vec::new();
    let mut readable = Vec::new();
    for record in batch {
        let status = repair(target, record).await?;
        if status.is_none() || matches!(status, Some(Status::Restored)) && !target.is_dry_run {
            readable.push(record);
        }
        outcomes.extend(status.map(|status| Outcome::new(record.0.clone(), status)));
    }
    for record in readable {
        match merger.versions(std::slice::from_ref(record)).await {
            Ok(versions) => outcomes.extend(versions.into_iter().map(outcome)),
            Err(error) => outcomes.push(Outcome::new(record.0.clone(), target.not_merged(&record.0, error).await?)),
        }
    }
    Ok(outcomes)
}

/// Describes a key whose current version was not the backup's.
async fn current_outcome(target: &Target, current: CurrentOutcome) -> Result<Outcome, Error> {
    let CurrentOutcome { object: key, status, .. } = current;
    let (version_id, status) = match status {
        Ok(CurrentStatus::MadeCurrent { is_deleted }) => (None, Status::MadeCurrent { is_deleted }),
        Ok(CurrentStatus::NotCurrent { version_id, is_deleted, is_deleted_in_backup }) => {
            (version_id, Status::NotCurrent { is_deleted, is_deleted_in_backup })
        }
        Err(error) => (None, target.not_merged(&key, error).await?),
    };
    Ok(Outcome { key, version_id, status })
}

/// Replaces the cluster's record if it is damaged and has the same version. Returns `None` if it is not damaged.
async fn repair(target: &Target, (key, info, value): &Record) -> Result<Option<Status>, Error> {
    let wanted = Wanted::new(key.clone(), info.clone(), Rule::RepairRecord);
    let repaired = async { target.put(&wanted, value, target.compare(&wanted, value).await?).await };
    repaired.await.map_err(|error| wanted.failed(error))
}

fn outcome(version: VersionOutcome) -> Outcome {
    let status = match version.status {
        VersionStatus::Restored => Status::Restored,
        VersionStatus::Unchanged => Status::Unchanged,
        VersionStatus::ContentMissing => Status::ContentMissing,
    };
    Outcome { key: version.object, version_id: Some(version.version_id), status }
}
