//! Merges the records of buckets and versions with those in the cluster.

use bytes::Bytes;
use star_client::ObjectInfo;
use star_s3::restore::{CurrentOutcome, CurrentStatus, Merged, Merger, VersionOutcome, VersionStatus};

use super::{
    Outcome, Status,
    object::{Rule, Target, Wanted},
};
use crate::Error;

/// A record's key, description and value.
pub(super) type Record = (String, ObjectInfo, Bytes);

/// Merges a bucket's settings.
pub(super) async fn merge_bucket(target: &Target, merger: &Merger, record: &Record) -> Result<Outcome, Error> {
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
pub(super) async fn merge_versions(target: &Target, merger: &Merger, batch: &[Record]) -> Result<Vec<Outcome>, Error> {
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
pub(super) async fn current_outcome(target: &Target, current: CurrentOutcome) -> Result<Outcome, Error> {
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
