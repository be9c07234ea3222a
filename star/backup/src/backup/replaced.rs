//! Finds what would be lost if a new backup replaced a file.

use std::fs::File;

use futures_util::future::join_all;
use star_client::{ErrorCode, StarClient};
use star_core::object::{SYSTEM_PREFIX, is_system};
use star_s3::restore::{is_match, is_selected, last_backup_prefix};

use super::{Options, Summary};
use crate::{
    Error, cluster_state, describe,
    file::{Item, Origin, Reader},
};

const KEYS_IN_FLIGHT: usize = 256;

/// A reason to keep a file. The message follows "because".
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Loss {
    #[error("it cannot be compared with the new backup: {0}")]
    Unknown(#[from] Error),
    #[error("it has {}, which the new backup does not select", describe(.0))]
    Unselected(String),
    #[error("it has S3 buckets, whose settings and versions the client key may not read")]
    ForbiddenBuckets,
    #[error("it has {}, which the client key may not read", describe(.0))]
    Forbidden(String),
    #[error("it is the backup of another cluster, and this one lacks {0} of its objects")]
    OtherCluster(u64),
    #[error("the cluster lacks {0} of its {1} objects")]
    MostlyMissing(u64, u64),
    #[error("the new backup would have only {0} objects instead of {1}")]
    MuchSmaller(u64, u64),
}

/// What an earlier backup has.
#[derive(Debug, Default)]
pub struct Replaced {
    /// The number of users' objects that have not expired.
    objects: u64,
    has_matches: bool,
}

impl Replaced {
    /// Reads a whole file. Fails unless it is a backup whose objects a new one with these `options` would have too, or deletes have removed.
    pub async fn check(client: &StarClient, options: &Options, file: &File, name: &str) -> Result<Self, Loss> {
        let mut reader = Reader::without_search(file, name)?;
        let cluster = Origin::hash_of(&cluster_state::current(client, options.timeout).await?.cluster);
        // The backup itself reports any other error.
        let is_narrow = client.list(SYSTEM_PREFIX, None, 1).await.is_err_and(|it| it.has_code(ErrorCode::Forbidden));
        let reached_ms = client.time().await.map_err(Error::from)?.reached_ms;
        let mut found = Self::default();
        let mut unchecked = Vec::new();
        let mut missing = 0;
        while let Some(item) = reader.next_item()? {
            let Item::Object(record) = item else { continue };
            let key = record.header.key;
            if !is_selected(&key, &options.prefix) && !key.starts_with(&last_backup_prefix()) {
                return Err(Loss::Unselected(key));
            }
            if is_narrow && is_system(&key) {
                return Err(Loss::ForbiddenBuckets);
            }
            found.has_matches |= is_match(&key, &options.prefix);
            if is_system(&key) || record.header.info.expires_ms.is_some_and(|time_ms| time_ms <= reached_ms) {
                continue;
            }
            found.objects += 1;
            if is_narrow || saved_cluster(&reader) != Some(cluster) {
                unchecked.push(key);
            }
            if unchecked.len() == KEYS_IN_FLIGHT {
                missing += count_missing(client, std::mem::take(&mut unchecked)).await?;
            }
        }
        missing += count_missing(client, unchecked).await?;
        match saved_cluster(&reader) {
            Some(saved) if saved != cluster && missing > 0 => Err(Loss::OtherCluster(missing)),
            None if missing > 0 && 2 * missing >= found.objects => Err(Loss::MostlyMissing(missing, found.objects)),
            _ => Ok(found),
        }
    }

    /// Fails if the new backup has nothing, or less than half as many objects.
    pub fn check_size(&self, new: Summary) -> Result<(), Loss> {
        if self.has_matches && !new.has_matches || 2 * new.user_objects < self.objects {
            return Err(Loss::MuchSmaller(new.user_objects, self.objects));
        }
        Ok(())
    }
}

fn saved_cluster(reader: &Reader<'_>) -> Option<u64> {
    reader.origin()?.cluster
}

/// Returns how many of the keys have no object. Fails if the client's key may not read one.
async fn count_missing(client: &StarClient, keys: Vec<String>) -> Result<u64, Loss> {
    let infos = join_all(keys.iter().map(|key| client.stat(key))).await;
    let mut missing = 0;
    for (key, info) in keys.into_iter().zip(infos) {
        match info {
            Ok(info) => missing += u64::from(info.is_none()),
            Err(error) if error.has_code(ErrorCode::Forbidden) => return Err(Loss::Forbidden(key)),
            // The new backup is then incomplete, and replaces no file.
            Err(error) if error.has_code(ErrorCode::Damaged) => {}
            Err(error) => return Err(Error::from(error).into()),
        }
    }
    Ok(missing)
}
