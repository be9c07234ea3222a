//! Records which versions of a key were removed, so that a rollback does not mistake an older one for the current one of its time.

use serde::{Deserialize, Serialize};
use star_client::{Condition, Expiry, Version};

use super::{Change, History};
use crate::{
    error::{Result, S3Error},
    http::text::DAY_MS,
    store::{
        Backoff, Cluster, FormatTwo, NULL_VERSION, Name, Position, Records, Space, encode, format::check_format,
        listing::PAGE_ENTRIES, object::is_default, written,
    },
};

/// How long the record stays after its key has lost its last version.
pub(crate) const REMOVALS_KEPT_DAYS: u64 = 30;
/// A record with more removals merges those that are closest in time.
const LISTED_MAX: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(in crate::store) enum Removed {
    Version,
    Marker,
    /// Any number of entries, whose own times are no longer known.
    Several,
}

/// An entry that existed from `from_ms` until just before `until_ms`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::store) struct Removal {
    pub(in crate::store) kind: Removed,
    /// Of several entries, the highest.
    pub(in crate::store) position: Position,
    pub(in crate::store) from_ms: u64,
    pub(in crate::store) until_ms: u64,
    /// Whether the entry, or the lowest of several, was written without versioning.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(in crate::store) is_null: bool,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RemovalsRecord {
    format: FormatTwo,
    /// In ascending order of their positions.
    removals: Vec<Removal>,
}

/// What one attempt of a change must record.
#[derive(Debug, Default)]
pub(super) struct Pending {
    removals: Vec<Removal>,
    leaves_no_entry: bool,
}

impl Pending {
    pub(super) fn of(history: &History<'_>, change: &Change) -> Self {
        if change.removed.is_empty() || change.is_undo {
            return Self::default();
        }
        // A restore discards an object that is only a copy of a version, and an import replaces a version under its id.
        let is_copy = history.object.as_ref().is_some_and(|object| object.meta.content_id.is_some());
        let lost = change.removed.iter().filter(|old| {
            let is_replaced = old.id != NULL_VERSION && change.added.iter().any(|new| new.id == old.id);
            !(is_replaced || is_copy && history.unrecorded.as_ref() == Some(*old))
        });
        let until_ms = history.time.now_ms;
        let removals = lost.map(|old| Removal {
            kind: if old.content.is_some() { Removed::Version } else { Removed::Marker },
            position: old.position,
            from_ms: old.time_ms(),
            until_ms,
            is_null: old.id == NULL_VERSION,
        });
        // An object that stays unrecorded does not count, because a native delete would leave the record behind.
        let has_unrecorded_object =
            history.unrecorded.as_ref().is_some_and(|entry| entry.content.is_some() && !change.removed.contains(entry));
        let gone = change.removed.len() as u64 + u64::from(has_unrecorded_object);
        Self { removals: removals.collect(), leaves_no_entry: change.added.is_empty() && history.count() <= gone }
    }

    /// Returns whether it has nothing that an `earlier` attempt has not recorded.
    pub(super) fn is_covered_by(&self, earlier: &Self) -> bool {
        let position = |removal: &Removal| removal.position;
        self.removals.is_empty()
            || self.leaves_no_entry == earlier.leaves_no_entry
                && self.removals.iter().map(position).eq(earlier.removals.iter().map(position))
    }
}

/// Returns the version of a key's record, and its removals. An unreadable record may have listed any.
pub(in crate::store) async fn read_removals(cluster: &Cluster, name: &Name) -> Result<(Version, Vec<Removal>)> {
    let key = name.removals();
    let version = match cluster.client.get(&key).await.map_err(S3Error::from) {
        Ok(None) => return Ok((Version(0), Vec::new())),
        Ok(Some(found)) => match serde_json::from_slice::<RemovalsRecord>(&found.value) {
            Ok(record) => return Ok((found.version, record.removals)),
            Err(_) => check_format(&key, &found.value).map(|()| found.version)?,
        },
        Err(error) if error.is_damaged => cluster.client.stat(&key).await?.unwrap_or_default().version,
        Err(error) => return Err(error),
    };
    let until_ms = cluster.time().await?.now_ms;
    let any = Removal { kind: Removed::Several, position: Position::MAX, from_ms: 0, until_ms, is_null: false };
    Ok((version, vec![any]))
}

/// Records removals before they are decided. If the change then fails, its entries still exist, and readers prefer those.
pub(super) async fn record_removals(cluster: &Cluster, name: &Name, pending: &Pending) -> Result<()> {
    let key = name.removals();
    let mut backoff = Backoff::default();
    loop {
        backoff.wait().await?;
        let (version, listed) = read_removals(cluster, name).await?;
        let record = RemovalsRecord { format: FormatTwo, removals: with_added(listed, &pending.removals) };
        let mut options = Space::Reserve.record_options();
        if pending.leaves_no_entry {
            options.expiry = Expiry::AtMs(cluster.time().await?.now_ms + REMOVALS_KEPT_DAYS * DAY_MS);
        }
        if written(cluster.client.put(&key, encode(&record), options, Condition::IfVersion(version)).await?).is_some() {
            return Ok(());
        }
    }
}

/// Deletes the records of an empty bucket in pages, because each of its former keys may have one.
pub(in crate::store) async fn forget_removals(cluster: &Cluster, bucket: &str) -> Result<()> {
    let prefix = Records::Removals.key(bucket, "");
    let mut after = None;
    loop {
        let mut page = cluster.client.list(&prefix, after.as_deref(), PAGE_ENTRIES).await?;
        if !page.keys.is_empty() {
            cluster.client.delete_many(&page.keys).await?;
        }
        if !page.more {
            return Ok(());
        }
        after = page.keys.pop();
    }
}

/// Returns a bounded list that covers at least the times and positions of both arguments.
fn with_added(mut removals: Vec<Removal>, added: &[Removal]) -> Vec<Removal> {
    removals.retain(|old| old.kind == Removed::Several || added.iter().all(|new| new.position != old.position));
    removals.extend_from_slice(added);
    removals.sort_by_key(|removal| removal.position);
    while removals.len() > LISTED_MAX {
        let distance = |index: &usize| removals[*index].from_ms.abs_diff(removals[*index - 1].from_ms);
        let index = (1..removals.len()).min_by_key(distance).unwrap_or(1);
        let upper = removals.remove(index);
        let lower = &mut removals[index - 1];
        lower.kind = Removed::Several;
        lower.position = upper.position;
        lower.from_ms = lower.from_ms.min(upper.from_ms);
        lower.until_ms = lower.until_ms.max(upper.until_ms);
    }
    removals
}
