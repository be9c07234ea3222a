//! Runs one delivery for each target of each bucket, while this gateway holds the lease.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    rc::Rc,
    time::Duration,
};

use star_client::StarClient;
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep},
};
use tracing::{debug, info, warn};

use super::{Target, delivery, feeds, lease::Lease};
use crate::{
    error::{Code, Result},
    store::Store,
};

const POLL_EVERY: Duration = Duration::from_millis(500);
const RETRY_AFTER: Duration = Duration::from_secs(1);
const CREATED_WITHIN: Duration = Duration::from_secs(3);
const WARN_EVERY: Duration = Duration::from_secs(60);
/// A gateway may have stopped between its writes of a bucket's record, of the feeds and of the signal.
const RECONCILE_EVERY: Duration = Duration::from_secs(60);

/// The target of each feed, by the names of its bucket and its target.
type Routes = BTreeMap<(String, String), Target>;

/// Returns once the cluster has had a target. Until then, a gateway needs no client for notifications.
pub(crate) async fn wait_until_used(client: &StarClient) {
    let key = feeds::signal_key();
    while !matches!(client.stat(&key).await, Ok(Some(_))) {
        sleep(RETRY_AFTER).await;
    }
}

/// Takes this gateway's part in the delivery of notifications, until `stopping` ends.
pub(crate) async fn run(client: StarClient, region: &str, stopping: impl Future<Output = ()>) {
    let store = Rc::new(Store::new(client));
    let routes = watch::Sender::default();
    let mut lease = Lease::new(&store.cluster.client);
    let deliver = async {
        let mut routes = routes.subscribe();
        loop {
            routes.wait_for(|routes: &Routes| !routes.is_empty()).await.ok();
            lease.acquire().await;
            info!("this gateway delivers the buckets' notifications");
            tokio::select! {
                () = lease.hold() => info!("this gateway has lost its lease, and stops delivering notifications"),
                () = deliver_all(&store, region, &mut routes) => {}
            }
        }
    };
    tokio::select! {
        never = Box::pin(keep_current(&store, &routes)) => match never {},
        () = Box::pin(deliver) => {}
        () = stopping => {}
    }
    lease.release().await;
}

/// Reads the routes again after each signal, and periodically.
async fn keep_current(store: &Store, routes: &watch::Sender<Routes>) -> Infallible {
    let key = feeds::signal_key();
    let mut last: Option<(_, Instant)> = None;
    loop {
        if let Ok(signal) = store.cluster.client.stat(&key).await {
            let version = signal.unwrap_or_default().version;
            if last.is_none_or(|(seen, at)| seen != version || at.elapsed() >= RECONCILE_EVERY) {
                match reconcile(store).await {
                    Ok(found) => {
                        routes.send_replace(found);
                        last = Some((version, Instant::now()));
                    }
                    Err(error) => debug!(%error, "cannot read the notification configurations"),
                }
            }
        }
        sleep(POLL_EVERY).await;
    }
}

/// Returns the routes, and deletes the feeds without a rule. A delivery replaces a missing feed.
async fn reconcile(store: &Store) -> Result<Routes> {
    let feeds = store.cluster.client.feeds().await?;
    let existing: BTreeSet<_> = feeds.iter().filter_map(feeds::route_of).collect();
    let mut names = BTreeSet::from_iter(store.buckets().names().await?);
    names.extend(existing.iter().map(|(bucket, _)| (*bucket).to_owned()));
    let mut routes = Routes::new();
    for name in &names {
        let mut add_routes = async || -> Result<()> {
            let targets = store.buckets().find(name).await?.map_or_default(|bucket| bucket.notified_targets());
            for webhook in &targets {
                match Target::read(&store.cluster, webhook).await? {
                    Some(target) => drop(routes.insert((name.clone(), webhook.clone()), target)),
                    None => warn!(
                        bucket = name,
                        webhook, "the webhook is missing, so its events wait. Run `star webhook add`"
                    ),
                }
            }
            let mut own = existing.iter().filter(|(bucket, _)| bucket == name).map(|(_, target)| *target);
            if own.any(|target| !targets.contains(target))
                && let Err(error) = store.buckets().align_feeds(name).await
            {
                warn!(bucket = name, %error, "cannot repair the feeds of a bucket; the gateway tries again");
            }
            Ok(())
        };
        match add_routes().await {
            Err(error) if error.code == Code::SlowDown => return Err(error),
            // One damaged record must not stop the other buckets.
            Err(error) => warn!(bucket = name, %error, "cannot check the notifications of a bucket"),
            Ok(()) => {}
        }
    }
    Ok(routes)
}

/// Starts and stops deliveries as the routes change. Returns when there are none.
async fn deliver_all(store: &Rc<Store>, region: &str, routes: &mut watch::Receiver<Routes>) {
    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::<_, (Target, AbortHandle)>::new();
    loop {
        let wanted = routes.borrow_and_update().clone();
        if wanted.is_empty() {
            return;
        }
        let outdated = running.extract_if(.., |route, (target, _)| wanted.get(route) != Some(target));
        outdated.for_each(|(_, (_, task))| task.abort());
        for (route, target) in wanted {
            running.entry(route).or_insert_with_key(|(bucket, _)| {
                let deliver = keep_delivering(Rc::clone(store), bucket.clone(), target.clone(), region.to_owned());
                (target, tasks.spawn_local(deliver))
            });
        }
        while tasks.try_join_next().is_some() {}
        routes.changed().await.ok();
    }
}

async fn keep_delivering(store: Rc<Store>, bucket: String, target: Target, region: String) {
    let client = &store.cluster.client;
    let webhook = target.name();
    let is_configured = async || -> Result<bool> {
        Ok(store.buckets().find(&bucket).await?.is_some_and(|found| found.notified_targets().contains(webhook)))
    };
    let deliver = async || -> Result<()> {
        if feeds::is_missing(client, &bucket, webhook).await? {
            // The request that has added the rule may still be creating it.
            sleep(CREATED_WITHIN).await;
            if is_configured().await? && feeds::is_missing(client, &bucket, webhook).await? {
                feeds::replace(client, &bucket, webhook).await?;
                // The rule may have been removed meanwhile.
                store.buckets().align_feeds(&bucket).await?;
            }
        }
        if is_configured().await? {
            Box::pin(delivery::run(&store, &bucket, &target, &region)).await?;
        }
        Ok(())
    };
    let mut warned_at: Option<Instant> = None;
    loop {
        if let Err(error) = deliver().await
            && warned_at.is_none_or(|at| at.elapsed() >= WARN_EVERY)
            && is_configured().await.unwrap_or(true)
        {
            warned_at = Some(Instant::now());
            warn!(bucket, webhook, %error, "the delivery of notifications has stopped; the gateway starts it again");
        }
        sleep(RETRY_AFTER).await;
    }
}
