//! Quotas. A bucket that has one also has a record of its usage, to which each gateway adds its changes once a second.

mod ledger;
mod measure;

use std::ops::{Add, Sub};

use serde::{Deserialize, Serialize};
use star_client::Version;

pub(crate) use self::ledger::{Ledger, Reservation};
use super::{Backoff, Bucket, Entry, Name, Object, Records, Space, Store, Versioning};
use crate::error::{Result, ensure};

/// The limits of a bucket. `None` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Quota {
    /// The most bytes of all versions, and of the parts of unfinished uploads.
    pub bytes: Option<u64>,
    /// The most objects. Each version counts, and no delete marker does.
    pub objects: Option<u64>,
}

/// What a [`Quota`] counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The bytes of all versions, and of the parts of unfinished uploads.
    pub bytes: u64,
    /// The objects and their older versions.
    pub objects: u64,
}

impl Usage {
    pub(crate) fn object(bytes: u64) -> Self {
        Self { bytes, objects: 1 }
    }

    pub(crate) fn part(bytes: u64) -> Self {
        Self { bytes, objects: 0 }
    }

    pub(super) fn of(object: Option<&Object>) -> Self {
        object.map_or(Self::default(), |object| Self::object(object.info.size))
    }

    pub(super) fn of_entries(entries: &[Entry]) -> Self {
        let contents = entries.iter().filter_map(|entry| entry.content.as_ref());
        contents.fold(Self::default(), |sum, content| sum + Self::object(content.size))
    }

    fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self { bytes: operation(self.bytes, other.bytes), objects: operation(self.objects, other.objects) }
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }
}

impl Sub for Usage {
    type Output = Self;

    /// Stops at zero.
    fn sub(self, other: Self) -> Self {
        self.combine(other, u64::saturating_sub)
    }
}

/// The sums of what was added and removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Changes {
    pub(crate) added: Usage,
    pub(crate) removed: Usage,
}

impl Changes {
    pub(super) fn removal(removed: Usage) -> Self {
        Self { added: Usage::default(), removed }
    }

    fn applied_to(self, usage: Usage) -> Usage {
        usage + self.added - self.removed
    }

    fn plus(self, other: Self) -> Self {
        Self { added: self.added + other.added, removed: self.removed + other.removed }
    }

    fn minus(self, other: Self) -> Self {
        Self { added: self.added - other.added, removed: self.removed - other.removed }
    }
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct UsageRecord {
    used: Usage,
    /// All changes that gateways have reported. A measurement compares them before and after its scan.
    changes: Changes,
    /// When the next measurement should begin, in milliseconds since 1970.
    due_ms: u64,
}

impl Quota {
    /// Fails if `growth` would take `used` beyond a limit. What does not grow is always accepted.
    fn check(self, bucket: &str, used: Usage, growth: Usage) -> Result<()> {
        let limits =
            [("bytes", self.bytes, used.bytes, growth.bytes), ("objects", self.objects, used.objects, growth.objects)];
        for (unit, limit, used, growth) in limits {
            let limit = limit.unwrap_or(u64::MAX);
            ensure!(
                growth == 0 || used.saturating_add(growth) <= limit,
                QuotaExceeded,
                "the bucket {bucket} has {used} of its {limit} {unit}, and this write needs {growth} more. \
                 Delete objects, old versions or unfinished uploads, or raise the quota with `star s3 quota`"
            );
        }
        Ok(())
    }
}

impl Store {
    /// Reserves the space for an object of `bytes` under `name`, less that of the object which it replaces.
    pub(crate) async fn reserve_object(&self, bucket: &Bucket, name: &Name, bytes: u64) -> Result<Option<Reservation>> {
        if bucket.quota.is_none() {
            return Ok(None);
        }
        let find_replaced = async {
            let replaced = match bucket.versioning {
                Versioning::Enabled => Usage::default(),
                Versioning::Never => Usage::of(self.stat(name.as_str()).await?.as_ref()),
                Versioning::Suspended => {
                    Usage::of_entries(self.history(name).await?.find(super::NULL_VERSION).await?.as_slice())
                }
            };
            self.reserve(bucket, Usage::object(bytes) - replaced).await
        };
        Box::pin(find_replaced).await
    }

    /// Returns the recorded usage of a bucket with a quota.
    pub(crate) async fn usage(&self, bucket: &str) -> Result<Usage> {
        let recorded = self.usage_record(bucket).await?.1.used;
        Ok(self.ledger.as_ref().and_then(|ledger| ledger.usage(bucket)).unwrap_or(recorded))
    }

    /// Sets or removes a bucket's quota. Returns the usage, which it measures first if there is a quota.
    pub(crate) async fn set_quota(&self, name: &str, quota: Option<Quota>) -> Result<Option<Usage>> {
        let before = self.bucket(name).await?;
        if quota.is_some() && before.quota.is_none() {
            // The quota applies from its first moment. The scan below finds what is written meanwhile.
            let used = self.measure(&before).await?;
            let start = |record: &mut UsageRecord| std::mem::replace(&mut record.used, used) != used;
            self.update_usage(name, start).await?;
        }
        self.configure_bucket(name, |bucket| bucket.quota = quota).await?;
        if quota.is_some() {
            return self.reconcile_usage(name).await.map(Some);
        }
        self.client.delete(&Records::Usage.key(name, ""), star_client::Condition::Always).await?;
        Ok(None)
    }

    /// Removes the usage of a bucket that does not exist, so that the next one of its name starts at zero.
    ///
    /// The bucket's delete and each writer of the record end with this, so one of them sees the other. Returns whether the bucket is gone.
    pub(super) async fn remove_orphaned_usage(&self, bucket: &str) -> Result<bool> {
        let record = self.key_with_version(Records::Usage.key(bucket, "")).await?;
        let is_gone = self.find_bucket(bucket).await?.is_none();
        if is_gone {
            self.delete_versions(record.as_slice()).await?;
        }
        Ok(is_gone)
    }

    async fn usage_record(&self, bucket: &str) -> Result<(Version, UsageRecord)> {
        Ok(self.read_record(&Records::Usage.key(bucket, "")).await?.unwrap_or_default())
    }

    /// Changes the record, unless `change` returns `false`. Returns the record afterwards.
    async fn update_usage(
        &self,
        bucket: &str,
        mut change: impl FnMut(&mut UsageRecord) -> bool,
    ) -> Result<UsageRecord> {
        let key = Records::Usage.key(bucket, "");
        let mut backoff = Backoff::default();
        loop {
            backoff.wait().await?;
            let (version, mut record) = self.usage_record(bucket).await?;
            if !change(&mut record) {
                return Ok(record);
            }
            if self.write_record(&key, &record, version, Space::Reserve).await?.is_some() {
                // The changes are recorded, and an error would make the caller report them twice.
                let is_gone = self.remove_orphaned_usage(bucket).await.unwrap_or(false);
                return Ok(if is_gone { UsageRecord::default() } else { record });
            }
        }
    }
}
