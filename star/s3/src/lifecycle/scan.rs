//! Applies lifecycle rules periodically. Every delete is conditional, so scans may overlap with each other and with clients.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use star_client::{CasOutcome, Condition, Expiry, WriteOptions};
use tokio::sync::OnceCell;
use tracing::warn;

use super::rules::{self, Rule, after_days};
use crate::{
    error::{Result, ensure},
    http::text::DAY_MS,
    store::{
        Bucket, Change, Entry, History, Listed, Name, Object, Position, Query, REMOVALS_MAX, Records, Space, Store,
    },
};

const SCANS_PER_DAY: u32 = 24;
const INTERVAL_MIN: Duration = Duration::from_millis(250);
const DELETES_IN_FLIGHT: usize = 16;
/// How long the record of a first scan outlasts the objects that it dates.
const FIRST_SCAN_KEPT_MS: u64 = 7 * DAY_MS;

const PAGE_ENTRIES: usize = 1000;

pub(crate) async fn run(store: &Store, day: Duration) {
    let interval = (day / SCANS_PER_DAY).max(INTERVAL_MIN);
    loop {
        for name in store
            .buckets()
            .names()
            .await
            .inspect_err(|error| warn!(%error, "cannot list the buckets"))
            .unwrap_or_default()
        {
            if let Err(error) = scan_bucket(store, &name, day, interval).await {
                warn!(bucket = name, %error, "the lifecycle rules are not applied yet; the next scan tries again");
            }
        }
        tokio::time::sleep(interval).await;
    }
}

async fn scan_bucket(store: &Store, name: &str, day: Duration, interval: Duration) -> Result<()> {
    let Some(bucket) = store.buckets().find(name).await? else { return Ok(()) };
    let Some(configuration) = &bucket.lifecycle else { return Ok(()) };
    // One gateway scans in each interval.
    let key = Records::Expiry.key(name, "");
    let time = store.cluster.time().await?;
    let interval_ms = interval.as_millis() as u64;
    // A claim that lasts longer has come from clocks that were ahead.
    let claim = store.cluster.client.stat(&key).await?.unwrap_or_default();
    if claim.expires_ms.is_some_and(|end_ms| end_ms <= time.now_ms + interval_ms + DAY_MS / u64::from(SCANS_PER_DAY)) {
        return Ok(());
    }
    let options = Space::Reserve.apply(WriteOptions::default().ttl(interval * 9 / 10));
    let claimed = store.cluster.client.put(&key, "", options, Condition::IfVersion(claim.version)).await?;
    let CasOutcome::Written(_) = claimed else { return Ok(()) };
    let now_ms = time.reached_ms;
    let day_ms = (day.as_millis() as u64).max(1);
    for rule in &rules::parse(configuration)? {
        Scan { store, bucket: &bucket, rule, now_ms, day_ms }.apply().await?;
    }
    Ok(())
}

/// One rule at one time.
struct Scan<'a> {
    store: &'a Store,
    bucket: &'a Bucket,
    rule: &'a Rule,
    /// What a majority of the clocks has reached.
    now_ms: u64,
    day_ms: u64,
}

impl Scan<'_> {
    async fn apply(&self) -> Result<()> {
        let Self { store, bucket, rule, now_ms, day_ms } = *self;
        if rule.expires_objects() {
            let first_scan = OnceCell::new();
            let expire = async |name: &Name, object: Object| {
                let mut deadline_ms = rule.deadline_ms(name.key(), &object, day_ms);
                if let Some(days) = rule.days_of_undated(name.key(), &object) {
                    let since_ms = *first_scan.get_or_try_init(|| self.first_scan_ms(days)).await?;
                    let own_ms = object.info.modified_ms.filter(|own_ms| *own_ms <= now_ms);
                    let since_ms = since_ms.max(own_ms.unwrap_or(0)).max(object.meta.restored_ms);
                    deadline_ms = Some(after_days(since_ms, days, day_ms));
                }
                match deadline_ms {
                    Some(deadline_ms) if deadline_ms <= now_ms => store.objects().expire(bucket, name, &object).await,
                    _ => Ok(()),
                }
            };
            self.for_each(async |query| store.listings().list_objects(query).await, expire).await?;
        }
        if rule.expires_versions() && bucket.is_versioned() {
            let prune = async |name: &Name, _| Box::pin(self.prune(name)).await;
            self.for_each(async |query| store.listings().list_histories(query).await, prune).await?;
        }
        if let Some(days) = rule.upload_days {
            let abort = async |name: &Name, (id, began_ms): (String, u64)| {
                if after_days(began_ms, days, day_ms) <= now_ms {
                    store.uploads().abort(name, &id).await
                } else {
                    Ok(())
                }
            };
            self.for_each(async |query| store.uploads().list(query, None).await, abort).await?;
        }
        Ok(())
    }

    /// Returns when a scan first met a native object under the bucket's present settings. Servers have refused native writes since.
    async fn first_scan_ms(&self, days: u64) -> Result<u64> {
        let Self { store, bucket, day_ms, .. } = *self;
        let key = Records::Expiry.key(&bucket.name, &format!("{}-{days}", bucket.version.0));
        let now_ms = store.cluster.time().await?.now_ms;
        let mut options = Space::Reserve.apply(WriteOptions::default());
        options.expiry = Expiry::AtMs(after_days(now_ms, days, day_ms).saturating_add(FIRST_SCAN_KEPT_MS));
        store.cluster.client.put(&key, "", options, Condition::IfAbsent).await?;
        Ok(store.cluster.client.stat(&key).await?.and_then(|info| info.modified_ms).unwrap_or(now_ms))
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
            let is_current = self.store.buckets().get(&self.bucket.name).await?.version == self.bucket.version;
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

    /// Removes the noncurrent versions that have expired, and then a delete marker that is alone.
    async fn prune(&self, name: &Name) -> Result<()> {
        let mut history = self.store.versions().dated_history(self.bucket, name).await?;
        if self.rule.expires_noncurrent() && history.count() > 1 {
            history.date_native_write().await?;
            self.prune_noncurrent(name, &history).await?;
        }
        if history.newest().is_some_and(|newest| self.is_expired_marker(name, newest)) {
            let remove = async |history: &History<'_>| {
                let mut change = Change::freeing_space();
                let alone = history.newest().filter(|_| history.count() == 1);
                change.removed.extend(alone.filter(|marker| self.is_expired_marker(name, marker)).cloned());
                Ok((change, ()))
            };
            self.store.versions().change(self.bucket, name, remove).await?;
        }
        Ok(())
    }

    fn is_expired_marker(&self, name: &Name, entry: &Entry) -> bool {
        self.rule.removes_lone_marker(name.key(), entry, self.now_ms, self.day_ms)
    }

    async fn prune_noncurrent(&self, name: &Name, history: &History<'_>) -> Result<()> {
        let Some(mut successor) = self.oldest_retained(history).await? else { return Ok(()) };
        loop {
            let page = history.below(successor.position, PAGE_ENTRIES).await?;
            let is_last = page.len() < PAGE_ENTRIES;
            let mut expired = Vec::new();
            for entry in page {
                let is_old =
                    |since_ms| self.rule.removes_noncurrent(name.key(), &entry, since_ms, self.now_ms, self.day_ms);
                if is_old(successor.added_ms) && is_old(history.restored_ms(&entry).await?) {
                    expired.push(entry.clone());
                }
                successor = entry;
            }
            for batch in expired.chunks(REMOVALS_MAX) {
                self.remove(name, batch).await?;
            }
            if is_last {
                return Ok(());
            }
        }
    }

    /// Removes those entries that clients have neither changed nor made recent meanwhile.
    async fn remove(&self, name: &Name, expired: &[Entry]) -> Result<()> {
        let remove = async |history: &History<'_>| {
            let mut change = Change::freeing_space();
            let bound = self.oldest_retained(history).await?.map_or(Position::MIN, |entry| entry.position);
            for old in expired {
                let is_unchanged = |entry: &Entry| entry.content == old.content && entry.labels == old.labels;
                let entry = history.find(&old.id).await?;
                change.removed.extend(entry.filter(|entry| entry.position < bound && is_unchanged(entry)));
            }
            Ok((change, ()))
        };
        self.store.versions().change(self.bucket, name, remove).await
    }

    /// Returns the oldest entry that stays at any age: the current one, or the last of the rule's newer versions. `None` if all stay.
    async fn oldest_retained(&self, history: &History<'_>) -> Result<Option<Entry>> {
        let Some(mut oldest) = history.newest().cloned() else { return Ok(None) };
        let mut missing = self.rule.newer_versions;
        while missing > 0 {
            let mut page = history.below(oldest.position, missing.min(PAGE_ENTRIES as u64) as usize).await?;
            missing -= page.iter().filter(|entry| entry.content.is_some()).count() as u64;
            let Some(last) = page.pop() else { return Ok(None) };
            oldest = last;
        }
        Ok(Some(oldest))
    }
}
