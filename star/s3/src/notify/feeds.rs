//! The feeds of buckets: one for each target that a bucket's configuration names.

use std::{collections::BTreeSet, time::Duration};

use star_client::{Condition, ErrorCode, FeedConfig, FeedStatus, StarClient, WriteOptions};
use star_core::object::SYSTEM_PREFIX;
use tokio::time::{Instant, sleep};

use super::{event::watched_prefixes, rules::Rule};
use crate::{
    error::{Result, ensure},
    store::{Bucket, Space},
};

/// How long the removal of a rule waits for the events that it has selected.
const DELIVER_WITHIN: Duration = Duration::from_secs(5);
const POLL_EVERY: Duration = Duration::from_millis(100);

/// Returns the key of a record by which gateways share the work. Backups omit these.
pub(crate) fn coordination_key(name: &str) -> String {
    [SYSTEM_PREFIX, "#notify/", name].concat()
}

/// Returns the key whose version changes with any target or feed.
pub(super) fn signal_key() -> String {
    coordination_key("signal")
}

/// Makes all gateways read the targets and configurations again.
pub(super) async fn signal_change(client: &StarClient) -> Result<()> {
    client.put(&signal_key(), "", Space::Reserve.apply(WriteOptions::default()), Condition::Always).await?;
    Ok(())
}

pub(super) fn name(bucket: &str, target: &str) -> String {
    format!("s3:{bucket}:{target}")
}

/// Returns the bucket and the target of a feed that a gateway has created.
pub(super) fn route_of(feed: &FeedStatus) -> Option<(&str, &str)> {
    let (bucket, target) = feed.name.strip_prefix("s3:")?.split_once(':')?;
    let heads = &watched_prefixes(bucket, "")[1];
    feed.config.prefixes.iter().any(|prefix| prefix == heads).then_some((bucket, target))
}

/// Creates a feed in every shard that lacks it. It keeps the limits that it has in `existing`.
async fn create(client: &StarClient, bucket: &str, target: &str, existing: &[FeedStatus]) -> Result<()> {
    let prefixes = watched_prefixes(bucket, "").iter().map(Into::into).collect();
    let config = match existing.iter().find(|feed| route_of(feed) == Some((bucket, target))) {
        Some(feed) => feed.config.clone(),
        None => FeedConfig { prefixes, ..FeedConfig::new("") },
    };
    Ok(client.create_feed(&name(bucket, target), config).await?)
}

/// Returns whether some shard lacks a feed.
pub(super) async fn is_missing(client: &StarClient, bucket: &str, target: &str) -> Result<bool> {
    match client.read_feed(&name(bucket, target)).await {
        Err(error) if error.has_code(ErrorCode::BadRequest) => Ok(true),
        read => Ok(read.map(|_| false)?),
    }
}

/// Returns the key that exists until a target knows that its feed was missing.
pub(super) fn gap_key(bucket: &str, target: &str) -> String {
    coordination_key(&format!("gap/{}", name(bucket, target)))
}

/// Creates a missing feed again, and records the gap first.
pub(super) async fn replace(client: &StarClient, bucket: &str, target: &str) -> Result<()> {
    let options = Space::Reserve.apply(WriteOptions::default());
    client.put(&gap_key(bucket, target), "", options, Condition::Always).await?;
    create(client, bucket, target, &client.feeds().await?).await
}

/// Gives a bucket a feed for each of `targets`, and deletes its other feeds.
pub(crate) async fn set(client: &StarClient, bucket: &str, targets: &BTreeSet<String>) -> Result<()> {
    let existing = client.feeds().await?;
    let own = existing.iter().filter_map(route_of).filter(|(owner, _)| *owner == bucket);
    let unused: Vec<_> = own.filter(|(_, target)| !targets.contains(*target)).collect();
    for (_, target) in &unused {
        client.delete_feed(&name(bucket, target)).await?;
    }
    for target in targets {
        create(client, bucket, target, &existing).await?;
    }
    if targets.is_empty() && unused.is_empty() { Ok(()) } else { signal_change(client).await }
}

/// Fails if the cluster cannot have the feeds that these rules need.
pub(crate) async fn check_count(client: &StarClient, bucket: &str, rules: &[Rule]) -> Result<()> {
    let needed = rules.iter().map(Rule::target).collect::<BTreeSet<_>>().len();
    let feeds = client.feeds().await?;
    let others = feeds.iter().filter(|feed| route_of(feed).is_none_or(|(owner, _)| owner != bucket)).count();
    ensure!(
        needed == 0 || others + needed <= FeedConfig::FEEDS_MAX,
        InvalidRequest,
        "each target of each bucket needs a feed, and a cluster may have {}. Remove other notifications or feeds first",
        FeedConfig::FEEDS_MAX
    );
    Ok(())
}

/// Waits until the bucket's targets have the events of all earlier changes, but only for a few seconds.
pub(crate) async fn wait_for_delivery(client: &StarClient, bucket: &Bucket) -> Result<()> {
    let start = Instant::now();
    while !bucket.notifications.is_empty() && start.elapsed() < DELIVER_WITHIN {
        let waited_ms = start.elapsed().as_millis() as u64;
        let is_behind = |feed: &FeedStatus| {
            feed.pending > 0 && feed.lag_ms >= waited_ms && route_of(feed).is_some_and(|(own, _)| own == bucket.name)
        };
        if !client.feeds().await?.iter().any(is_behind) {
            break;
        }
        sleep(POLL_EVERY).await;
    }
    Ok(())
}
