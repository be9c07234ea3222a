//! Measures a bucket by a scan. That finds what no gateway has counted: native writes, restores, expiry, and a gateway's crash.

use std::time::Duration;

use star_core::Clock;
use tracing::warn;

use super::{Usage, UsageRecord, ledger::REPORT_EVERY};
use crate::{
    error::Result,
    store::{Bucket, Object, Records, Store, listing::PAGE_ENTRIES},
};

const INTERVAL_MIN: Duration = Duration::from_secs(60);
/// The time between two scans of a bucket, as a multiple of the time that one takes.
const INTERVAL_FACTOR: u32 = 100;
/// After this time, another gateway repeats a measurement that has not ended.
const CLAIMED_FOR: Duration = Duration::from_mins(15);

impl Store {
    /// Scans a bucket. Changes during the scan may count or not.
    pub(crate) async fn measure(&self, bucket: &Bucket) -> Result<Usage> {
        let name = &bucket.name;
        // A recorded version counts by its content.
        let unless_recorded = |object: Object| match object.meta.content_id {
            Some(_) if bucket.is_versioned() => Usage::default(),
            _ => Usage::object(object.info.size),
        };
        Ok(self.sum(&format!("{name}/"), unless_recorded).await?
            + self.sum(&Records::Versions.key(name, ""), |content| Usage::object(content.info.size)).await?
            + self.sum(&Records::Parts.key(name, ""), |part| Usage::part(part.info.size)).await?)
    }

    async fn sum(&self, prefix: &str, usage_of: impl Fn(Object) -> Usage) -> Result<Usage> {
        let mut sum = Usage::default();
        let mut after = None;
        loop {
            let page = self.client.scan(prefix, "", after.as_deref(), PAGE_ENTRIES).await?;
            for entry in page.entries {
                sum = entry.object.map_or(sum, |info| sum + usage_of(Object::new(&entry.key, info)));
                after = Some(entry.key);
            }
            if !page.more {
                return Ok(sum);
            }
        }
    }

    /// Measures a bucket with a quota, corrects its record, and returns the usage.
    pub(crate) async fn reconcile_usage(&self, name: &str) -> Result<Usage> {
        let before = self.usage_record(name).await?.1.changes;
        let start = Clock.now();
        let scanned = self.measure(&*self.bucket(name).await?).await?;
        let interval = (Clock.now().since(start) * INTERVAL_FACTOR).max(INTERVAL_MIN);
        // The gateways report the changes that the scan may have seen.
        tokio::time::sleep(REPORT_EVERY * 3 / 2).await;
        let now_ms = self.time().await?.now_ms;
        let correct = |record: &mut UsageRecord| {
            // The scan has seen an unknown part of these changes. A count that is possible stays as it is.
            let during = record.changes.minus(before);
            let at_least = record.used.combine(scanned - during.removed, u64::max);
            record.used = at_least.combine(scanned + during.added, u64::min);
            record.due_ms = now_ms + interval.as_millis() as u64;
            true
        };
        let used = self.update_usage(name, correct).await?.used;
        // The gateways read the corrected record.
        tokio::time::sleep(REPORT_EVERY * 3 / 2).await;
        Ok(used)
    }

    /// Measures each bucket with a quota when that is due. One gateway does each measurement.
    pub(crate) async fn keep_measuring(&self) {
        loop {
            tokio::time::sleep(INTERVAL_MIN).await;
            for name in self.bucket_names().await.unwrap_or_default() {
                if let Err(error) = self.measure_if_due(&name).await {
                    warn!(bucket = name, %error, "cannot measure the bucket's usage; the next scan tries again");
                }
            }
        }
    }

    async fn measure_if_due(&self, name: &str) -> Result<()> {
        if self.find_bucket(name).await?.is_none_or(|bucket| bucket.quota.is_none()) {
            return Ok(());
        }
        let now_ms = self.time().await?.now_ms;
        let mut is_claimed = false;
        let claim = |record: &mut UsageRecord| {
            is_claimed = record.due_ms <= now_ms;
            record.due_ms = now_ms + CLAIMED_FOR.as_millis() as u64;
            is_claimed
        };
        self.update_usage(name, claim).await?;
        if is_claimed && let Err(error) = self.reconcile_usage(name).await {
            let release = |record: &mut UsageRecord| std::mem::take(&mut record.due_ms) > 0;
            return self.update_usage(name, release).await.and(Err(error));
        }
        Ok(())
    }
}
