//! Applies lifecycle rules periodically. Every delete is conditional, so scans may overlap with each other and with clients.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use star_client::{CasOutcome, Condition, WriteOptions};
use star_core::Clock;
use tracing::warn;

use super::rules::{self, Rule, after_days};
use crate::{
    error::{Result, ensure},
    store::{Bucket, Listed, Name, Object, Query, Records, Space, Store},
};

const SCANS_PER_DAY: u32 = 24;
const INTERVAL_MIN: Duration = Duration::from_millis(250);
const DELETES_IN_FLIGHT: usize = 16;

pub(crate) async fn run(store: &Store, day: Duration) {
    let interval = (day / SCANS_PER_DAY).max(INTERVAL_MIN);
    loop {
        for name in
            store.bucket_names().await.inspect_err(|error| warn!(%error, "cannot list the buckets")).unwrap_or_default()
        {
            if let Err(error) = scan_bucket(store, &name, day, interval).await {
                warn!(bucket = name, %error, "the lifecycle rules are not applied yet; the next scan tries again");
            }
        }
        tokio::time::sleep(interval).await;
    }
}

async fn scan_bucket(store: &Store, name: &str, day: Duration, interval: Duration) -> Result<()> {
    let Some(bucket) = store.find_bucket(name).await? else { return Ok(()) };
    let Some(configuration) = &bucket.lifecycle else { return Ok(()) };
    // One gateway scans in each interval. The record's time is the servers', so that a gateway's wrong clock deletes nothing early.
    let key = Records::Expiry.key(name, "");
    let options = Space::Reserve.apply(WriteOptions::default().ttl(interval * 9 / 10));
    let CasOutcome::Written(_) = store.client.put(&key, "", options, Condition::IfAbsent).await? else { return Ok(()) };
    let Some(cluster_ms) = store.client.stat(&key).await?.and_then(|info| info.modified_ms) else { return Ok(()) };
    let now_ms = cluster_ms.min(Clock.unix_ms());
    let day_ms = (day.as_millis() as u64).max(1);
    for rule in &rules::parse(configuration)? {
        Scan { store, bucket: &bucket, rule, now_ms, day_ms }.apply().await?;
    }
    Ok(())
}

/// One rule at one time.
pub(super) struct Scan<'a> {
    pub(super) store: &'a Store,
    pub(super) bucket: &'a Bucket,
    pub(super) rule: &'a Rule,
    pub(super) now_ms: u64,
    pub(super) day_ms: u64,
}

impl Scan<'_> {
    async fn apply(&self) -> Result<()> {
        let Self { store, bucket, rule, now_ms, day_ms } = *self;
        if rule.expires_objects() {
            let expire = async |name: &Name, object: Object| match rule.deadline_ms(name.key(), &object, day_ms) {
                Some(deadline) if deadline <= now_ms => store.expire(bucket, name, &object).await,
                _ => Ok(()),
            };
            self.for_each(async |query| store.list_objects(query).await, expire).await?;
        }
        if rule.expires_versions() && bucket.is_versioned() {
            let prune = async |name: &Name, _| Box::pin(self.prune(name)).await;
            self.for_each(async |query| store.list_histories(query).await, prune).await?;
        }
        if let Some(days) = rule.upload_days {
            let abort = async |name: &Name, (id, began_ms): (String, u64)| {
                if after_days(began_ms, days, day_ms) <= now_ms { store.abort_upload(name, &id).await } else { Ok(()) }
            };
            self.for_each(async |query| store.list_uploads(query, None).await, abort).await?;
        }
        Ok(())
    }

    async fn for_each<T>(
        &self,
        next_page: impl AsyncFn(Query<'_>) -> Result<Vec<Listed<T>>>,
        visit: impl AsyncFn(&Name, T) -> Result<()>,
    ) -> Result<()> {
        let mut after = String::new();
        loop {
            let page = next_page(Query::all(self.bucket, &self.rule.prefix, &after)).await?;
            let Some((last, _)) = page.last() else { return Ok(()) };
            after.clone_from(last);
            let is_current = self.store.bucket(&self.bucket.name).await?.version == self.bucket.version;
            ensure!(is_current, OperationAborted, "the bucket's settings changed during the scan");
            let one = async |(key, item): Listed<T>| {
                let name = Name::listed(&self.bucket.name, &key);
                if let Some(item) = item
                    && let Err(error) = visit(&name, item).await
                {
                    warn!(key = name.as_str(), %error, "cannot apply a lifecycle rule");
                }
            };
            stream::iter(page).for_each_concurrent(DELETES_IN_FLIGHT, one).await;
        }
    }
}
