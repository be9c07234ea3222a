//! Delivers one feed: in order for each key, and in parallel for different keys.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet, VecDeque},
    convert::Infallible,
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use star_client::{Change, Condition, Cursor, Event as FeedEvent, Subscription};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};
use tracing::{debug, error};

use super::{Target, event::Event, feeds, sender::Sender};
use crate::{
    error::{Code, Result},
    store::{Bucket, History, Outcome, Records, Store},
};

/// The most events in memory. The others wait in the feed.
const OPEN_MAX: usize = 1024;
const BATCH_MAX: usize = 256;
const ACKNOWLEDGE_EVERY: Duration = Duration::from_millis(200);
/// After this long, a change of versions that is still in progress has probably lost its gateway.
const COMPLETE_AFTER: Duration = Duration::from_secs(2);

/// The messages that are not delivered yet.
struct Queue {
    sender: Sender,
    /// Each key's messages with their numbers. A key is listed while a task sends them.
    by_key: RefCell<BTreeMap<String, VecDeque<(u64, Bytes)>>>,
    /// The numbers of the messages, and of the changes in progress. The acknowledged position must not pass any.
    open: watch::Sender<BTreeSet<u64>>,
    next_number: Cell<u64>,
}

impl Queue {
    fn open(&self) -> u64 {
        let number = self.next_number.replace(self.next_number.get() + 1);
        self.open.send_modify(|open| _ = open.insert(number));
        number
    }

    fn close(&self, number: u64) {
        self.open.send_modify(|open| _ = open.remove(&number));
    }

    async fn wait_until(&self, holds: impl Fn(&BTreeSet<u64>) -> bool) {
        self.open.subscribe().wait_for(holds).await.ok();
    }

    fn push(self: &Rc<Self>, key: String, message: String, tasks: &mut JoinSet<()>) {
        let mut by_key = self.by_key.borrow_mut();
        if !by_key.contains_key(&key) {
            tasks.spawn_local(Rc::clone(self).send_all(key.clone()));
        }
        by_key.entry(key).or_default().push_back((self.open(), message.into()));
    }

    async fn send_all(self: Rc<Self>, key: String) {
        let next = || self.by_key.borrow_mut().get_mut(&key)?.pop_front();
        while let Some((number, message)) = next() {
            self.sender.send(message).await;
            self.close(number);
        }
        self.by_key.borrow_mut().remove(&key);
    }
}

struct Delivery<'a> {
    store: &'a Store,
    bucket: &'a str,
    target: &'a str,
    region: &'a str,
    feed: String,
    queue: Rc<Queue>,
    /// The position after the last change that is in the queue.
    position: watch::Sender<Cursor>,
    /// The heads whose last write has left an intent, each with its number in the queue and its time of arrival.
    intents: RefCell<BTreeMap<String, (u64, Instant)>>,
}

/// Sends a bucket's events to a target, from the acknowledged position on. It ends only with an error of the cluster.
pub(super) async fn run(store: &Store, bucket: &str, target: &Target, region: &str) -> Result<Infallible> {
    let client = &store.cluster.client;
    let queue = Queue {
        sender: Sender::new(target.clone())?,
        by_key: RefCell::default(),
        open: watch::Sender::default(),
        next_number: Cell::default(),
    };
    let feed = feeds::name(bucket, target.name());
    let changes = client.read_feed(&feed).await?;
    let delivery = Delivery {
        store,
        bucket,
        target: target.name(),
        region,
        feed,
        queue: Rc::new(queue),
        position: watch::Sender::new(changes.cursor()),
        intents: RefCell::default(),
    };
    tokio::select! {
        failed = delivery.read(changes) => failed,
        failed = delivery.acknowledge() => failed,
        never = delivery.complete_intents() => match never {},
    }
}

impl Delivery<'_> {
    async fn read(&self, mut changes: Subscription) -> Result<Infallible> {
        let client = &self.store.cluster.client;
        let mut tasks = JoinSet::new();
        let gap_key = feeds::gap_key(self.bucket, self.target);
        if let Some(gap) = client.stat(&gap_key).await? {
            self.enqueue_gap(&*self.store.buckets().get(self.bucket).await?, &mut tasks).await?;
            self.queue.wait_until(BTreeSet::is_empty).await;
            client.delete(&gap_key, Condition::IfVersion(gap.version)).await?;
        }
        loop {
            self.queue.wait_until(|open| open.len() < OPEN_MAX).await;
            let mut next = Some(changes.next().await?);
            let mut batch = Vec::new();
            while let Some(item) = next {
                let history = match &item {
                    FeedEvent::Changed(change) => changes.cursor().get(client.star_of(&change.key)?),
                    FeedEvent::Missed => None,
                };
                batch.push((item, history.unwrap_or_default().history));
                next = if batch.len() < BATCH_MAX { changes.try_next() } else { None };
            }
            let bucket = self.store.buckets().get(self.bucket).await?;
            while tasks.try_join_next().is_some() {}
            for (item, history) in batch {
                match item {
                    FeedEvent::Changed(change) => {
                        self.track_intent(&change);
                        for event in Event::of_change(&bucket, &change, history) {
                            self.enqueue(&bucket, event, &mut tasks);
                        }
                    }
                    FeedEvent::Missed => self.enqueue_gap(&bucket, &mut tasks).await?,
                }
            }
            self.position.send_replace(changes.cursor());
        }
    }

    async fn enqueue_gap(&self, bucket: &Bucket, tasks: &mut JoinSet<()>) -> Result<()> {
        error!(
            bucket = self.bucket,
            webhook = self.target,
            "notifications were lost: they exceeded their feed's limits, the feed was deleted, or a shard has lost writes. \
             The receiver gets s3:EventsMissed, and must list the bucket"
        );
        let gap = Event::gap(self.store.cluster.time().await?.now_ms);
        self.queue.push(String::new(), gap.message(bucket, self.region, self.target), tasks);
        Ok(())
    }

    /// Adds one message for an event, however many of the target's rules select it.
    fn enqueue(&self, bucket: &Bucket, event: Event, tasks: &mut JoinSet<()>) {
        let rules = &bucket.notifications;
        let Some(rule) = rules.iter().find(|rule| rule.selects(&event) && rule.target() == self.target) else { return };
        let message = event.message(bucket, self.region, if rule.id.is_empty() { self.target } else { &rule.id });
        self.queue.push(event.key, message, tasks);
    }

    fn track_intent(&self, change: &Change) {
        let mut intents = self.intents.borrow_mut();
        if let Some((number, _)) = intents.remove(change.key.as_str()) {
            self.queue.close(number);
        }
        if change.s3_entry.as_deref() == Some(Outcome::PENDING) {
            intents.insert(change.key.to_string(), (self.queue.open(), Instant::now()));
        }
    }

    /// Completes the changes that a stopped gateway has left. Their objects may be visible, and their events need the last step.
    async fn complete_intents(&self) -> Infallible {
        let mut position = self.position.subscribe();
        loop {
            if self.intents.borrow().is_empty() {
                position.changed().await.ok();
            }
            sleep(COMPLETE_AFTER / 2).await;
            let intents = self.intents.borrow().clone();
            for (key, intent) in intents.into_iter().filter(|(_, (_, since))| since.elapsed() >= COMPLETE_AFTER) {
                if let Some(name) = Records::parse(&key).and_then(|record| record.name)
                    && let Err(error) = Box::pin(History::read(&self.store.cluster, &name)).await
                {
                    debug!(key = name.as_str(), %error, "cannot complete a change of versions");
                    // A damaged record must not hold up the feed.
                    if error.code == Code::SlowDown {
                        continue;
                    }
                }
                let mut intents = self.intents.borrow_mut();
                if intents.get(&key) == Some(&intent) {
                    intents.remove(&key);
                    self.queue.close(intent.0);
                }
            }
        }
    }

    /// Acknowledges each position once all messages before it are delivered.
    async fn acknowledge(&self) -> Result<Infallible> {
        let mut position = self.position.subscribe();
        let mut acknowledged = Cursor::default();
        loop {
            position.changed().await.ok();
            sleep(ACKNOWLEDGE_EVERY).await;
            let cursor = position.borrow_and_update().clone();
            let end = self.queue.next_number.get();
            self.queue.wait_until(|open| open.first().is_none_or(|first| *first >= end)).await;
            let mut moved = Cursor::new(cursor.cluster());
            let positions = cursor.positions().iter();
            positions.filter(|new| acknowledged.get(new.star) != Some(**new)).for_each(|new| moved.set(*new));
            self.store.cluster.client.acknowledge(&self.feed, &moved).await?;
            acknowledged = cursor;
        }
    }
}
