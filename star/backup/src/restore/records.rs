//! Merges the records of buckets and versions with those in the cluster.

use bytes::Bytes;
use star_client::ObjectInfo;
use star_s3::restore::{Merged, Merger, VersionOutcome, VersionStatus};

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
    let status = match merger.bucket(key, value).await {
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

/// Replaces the cluster's record if it is damaged and has the same version. Returns `None` if it is not damaged.
async fn repair(target: &Target, (key, info, value): &Record) -> Result<Option<Status>, Error> {
    let wanted = Wanted { key: key.clone(), info: info.clone(), rule: Rule::RepairRecord, noncurrent: None };
    let repaired = async { target.put(&wanted, value, target.compare(&wanted, value).await?).await };
    repaired.await.map_err(|error| wanted.failed(error))
}

fn outcome(version: VersionOutcome) -> Outcome {
    let status = match version.status {
        VersionStatus::Restored => Status::Restored,
        VersionStatus::Unchanged => Status::Unchanged,
        _ => Status::ContentMissing,
    };
    Outcome { key: version.object, version_id: Some(version.version_id), status }
}
