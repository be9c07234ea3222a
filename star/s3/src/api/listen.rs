//! `MinIO`'s listen call: a response that has one line of JSON for each event of a bucket.
//!
//! The protocol cannot resume, and its clients reconnect silently after a complete response. So a stream only ends with an error.

use std::{rc::Rc, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use serde_json::json;
use star_client::{Change, Event as WatchEvent, Subscription};
use star_core::{Clock, Epoch};
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{Instant, sleep_until},
};
use tracing::warn;

use super::Call;
use crate::{
    auth::{self, Identity},
    error::{Code, Result, ensure},
    http::{Request, Response, text::parse_query},
    notify::event::{self, Event},
    policy::Action,
    store::{Bucket, Name},
};

/// The most listeners of a gateway. They leave it at least half of its connections.
pub(crate) const LISTENERS_MAX: usize = 128;
/// An anonymous caller is refused once there are so many, so that such callers cannot keep out those with a key.
const ANONYMOUS_BELOW: usize = 32;

const EVENTS_MAX: usize = 64;
const BATCH_MAX: usize = 100;
/// Only a write shows that the client has left, so no request can make the pings rarer.
const PING_SECONDS_MAX: u64 = 10;
const PING: &str = "{\"Records\":null}\n";

/// The beginnings of the names of events that `mc watch` asks for, and that Star never has.
const NEVER_SENT: [&str; 8] = [
    "s3:BucketCreated",
    "s3:BucketRemoved",
    "s3:LifecycleDelMarkerExpiration:",
    "s3:ObjectAccessed:",
    "s3:ObjectRestore:",
    "s3:ObjectTransition:",
    "s3:Replication:",
    "s3:Scanner:",
];

/// What a request asks for.
#[derive(Default)]
struct Filter {
    events: Vec<String>,
    prefix: String,
    suffix: String,
    ping_every: Duration,
}

impl Filter {
    /// Reads the URL, because `events` is repeated.
    fn of(request: &Request) -> Result<Self> {
        let mut filter = Self { ping_every: Duration::from_secs(PING_SECONDS_MAX), ..Self::default() };
        request.parameter("prefix").unwrap_or_default().clone_into(&mut filter.prefix);
        for (name, value) in parse_query(request.uri.query().unwrap_or_default())? {
            match name.as_str() {
                "events" => {
                    ensure!(
                        event::is_sent(&value) || NEVER_SENT.iter().any(|start| value.starts_with(start)),
                        InvalidArgument,
                        "Star does not send the event {value:?}. Use s3:ObjectCreated:* or s3:ObjectRemoved:*"
                    );
                    filter.events.push(value);
                }
                "suffix" => {
                    ensure!(filter.suffix.is_empty(), InvalidArgument, "a listener may have one suffix");
                    filter.suffix = value;
                }
                "ping" => {
                    let seconds = value.parse::<u64>().unwrap_or(0);
                    ensure!(seconds > 0, InvalidArgument, "ping must be a positive number of seconds");
                    filter.ping_every = Duration::from_secs(seconds.min(PING_SECONDS_MAX));
                }
                _ => {}
            }
        }
        ensure!(filter.events.len() <= EVENTS_MAX, InvalidArgument, "a listener may name {EVENTS_MAX} events");
        Ok(filter)
    }
}

/// Begins the stream. It has the events of all changes that follow its first line.
pub(super) async fn start(call: &Call, bucket: &Bucket) -> Result<Response> {
    let filter = Filter::of(&call.request)?;
    if !filter.prefix.is_empty() {
        Name::new(&bucket.name, &filter.prefix)?;
    }
    let slots = &call.worker.shared.listeners;
    let is_admitted = call.key_id().is_some() || LISTENERS_MAX - slots.available_permits() < ANONYMOUS_BELOW;
    let slot = Arc::clone(slots).try_acquire_owned().ok().filter(|_| is_admitted);
    let slot = slot.ok_or_else(|| {
        Code::SlowDown.because("the gateway has too many listeners. Use another gateway, or a webhook")
    })?;
    let client = &call.store().cluster.client;
    let [objects, heads] = event::watched_prefixes(&bucket.name, &filter.prefix);
    let (objects, heads) = tokio::try_join!(client.subscribe(&objects), client.subscribe(&heads))?;
    let identity = Identity { key: call.identity.key.clone(), chain: None };
    let listener = Listener {
        call: Call::new(&call.worker, call.request.clone(), identity, call.record.clone()),
        next_ping: Instant::now() + filter.ping_every,
        filter,
        objects,
        heads,
        has_gap: false,
        _slot: slot,
    };
    let lines = stream::try_unfold(Box::new(listener), async |mut listener| {
        let worker = Rc::clone(&listener.call.worker);
        let lines = tokio::select! {
            lines = listener.next_lines() => lines?,
            () = worker.shared.stopping() => return Err(Code::SlowDown.because("the gateway stops")),
        };
        Ok(Some((lines, listener)))
    });
    let mut response = Response::default();
    response.body.first = PING.into();
    response.body.rest = Some(lines.boxed_local());
    // The last header makes nginx pass each line on at once.
    Ok(response
        .with("content-type", "text/event-stream")
        .with("cache-control", "no-cache")
        .with("x-accel-buffering", "no"))
}

struct Listener {
    call: Call,
    filter: Filter,
    /// The changes of the objects' own keys.
    objects: Subscription,
    /// The changes of their versions.
    heads: Subscription,
    next_ping: Instant,
    has_gap: bool,
    _slot: OwnedSemaphorePermit,
}

impl Listener {
    /// Waits for events that the caller may see, or until a ping is due.
    async fn next_lines(&mut self) -> Result<Bytes> {
        loop {
            if self.has_gap {
                warn!(bucket = self.call.request.bucket, "a listener has missed events, so its stream ends");
                return Err(Code::SlowDown.because("the listener has missed events"));
            }
            let changes = self.receive().await?;
            let bucket = self.authorize().await?;
            let events = changes.iter().flat_map(|(change, history)| Event::of_change(&bucket, change, *history));
            let lines: String =
                events.filter(|event| self.shows(&bucket, event)).map(|event| self.line(&bucket, &event)).collect();
            if !lines.is_empty() || Instant::now() >= self.next_ping {
                self.next_ping = Instant::now() + self.filter.ping_every;
                return Ok(if lines.is_empty() { PING.into() } else { lines.into() });
            }
        }
    }

    /// Returns the next changes up to any gap, each with the history of its shard. Returns none if a ping is due.
    async fn receive(&mut self) -> Result<Vec<(Change, Epoch)>> {
        let (first, source) = tokio::select! {
            first = self.objects.next() => (first?, &mut self.objects),
            first = self.heads.next() => (first?, &mut self.heads),
            () = sleep_until(self.next_ping) => return Ok(Vec::new()),
        };
        let mut changes = Vec::new();
        let mut next = Some(first);
        while let Some(WatchEvent::Changed(change)) = next {
            let position = source.cursor().get(self.call.store().cluster.client.star_of(&change.key)?);
            changes.push((change, position.unwrap_or_default().history));
            next = if changes.len() < BATCH_MAX { source.try_next() } else { None };
        }
        self.has_gap = next.is_some();
        Ok(changes)
    }

    /// Checks the caller again, with its key and the bucket as they are now. Returns that bucket.
    async fn authorize(&mut self) -> Result<Rc<Bucket>> {
        let call = &mut self.call;
        let bucket = call.store().buckets().get(&call.request.bucket).await?;
        if let Some(key) = &mut call.identity.key {
            *key = auth::renew(&call.request, key, &call.worker.shared.keys, Clock.unix_ms())?;
        }
        call.authorize(Some(&bucket), Action::ListenBucketNotification, &bucket.name)?;
        Ok(bucket)
    }

    fn shows(&self, bucket: &Bucket, event: &Event) -> bool {
        let Filter { events, prefix, suffix, .. } = &self.filter;
        event.matches(events, prefix, suffix)
            && self.call.may_see_change(bucket, &Name::listed(&bucket.name, &event.key))
    }

    fn line(&self, bucket: &Bucket, event: &Event) -> String {
        let mut record = event.record(bucket, &self.call.settings().region, "Config");
        // The clients of this call expect the name with `s3:`, and the key without URL encoding.
        record["eventName"] = event.name.into();
        record["s3"]["object"]["key"] = event.key.as_str().into();
        json!({"Records": [record]}).to_string() + "\n"
    }
}
