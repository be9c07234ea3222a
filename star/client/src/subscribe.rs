//! [`Subscription`]: follows a prefix or a feed, with one long poll for each server that it needs.

mod poll;
mod shard;

use std::{collections::VecDeque, future::poll_fn, mem, sync::Arc, task};

use compact_str::CompactString;
use star_core::{
    Clock, ErrorCode, KeyRef, Seq, StarId, Time,
    message::{Change, ChangeBatch, Cursor, FeedName, ShardPosition, WatchRequest},
};

use self::{
    poll::Poll,
    shard::{FailedServers, Shard},
};
#[cfg(doc)]
use crate::StarClient;
use crate::{ClientError, directory::Server, feed, router::Router};

/// How long a server holds a poll that finds no change.
const WAIT_MS: u32 = 2000;

/// An event of a [`Subscription`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A key was written or deleted, or its object expired.
    Changed(Change),
    /// No server has some of the changes any more. Read the keys again to catch up. The subscription continues.
    Missed,
}

/// A stream of change events, from [`StarClient::subscribe`], [`StarClient::subscribe_after`] or [`StarClient::read_feed`].
///
/// Every committed write, delete and expiry produces one event. The events of one key arrive in the order of its versions. They come
/// from as few servers as cover all shards, preferably from one on this machine. If a server fails or a shard moves, the subscription
/// continues at another server, without a gap or a duplicate.
///
/// A slow subscriber never delays a server. If it falls behind all that the servers keep, it receives [`Event::Missed`].
#[derive(Debug)]
pub struct Subscription {
    router: Arc<Router>,
    prefix: CompactString,
    feed: Option<FeedName>,
    /// The position after the last returned event.
    cursor: Cursor,
    /// Whether polls continue at `cursor`. Otherwise the servers choose the start.
    has_start: bool,
    acknowledged: Cursor,
    shards: Vec<Shard>,
    polls: Vec<Poll>,
    failed_servers: FailedServers,
    /// Where the search begins among equally good servers on other machines.
    first_server: usize,
    /// What the caller receives next.
    ready: Received,
    /// What follows a gap. It waits for the other shards, so that they all share one [`Event::Missed`].
    after_gap: Received,
}

/// Changes that the caller has not received yet.
#[derive(Debug, Default)]
struct Received {
    /// Each change, and the position behind it.
    changes: VecDeque<(Change, ShardPosition)>,
    /// The positions behind all changes. These shards are not polled meanwhile.
    ends: Vec<ShardPosition>,
}

impl Subscription {
    /// Subscribes, and waits until a server of each shard has accepted the start.
    pub(crate) async fn begin(
        router: Arc<Router>,
        prefix: &str,
        feed: Option<&str>,
        after: Option<&Cursor>,
    ) -> Result<Self, ClientError> {
        let shards = (0..router.wait_for_shards().await?).map(|star| Shard::new(StarId(star))).collect();
        let mut new = Self {
            prefix: prefix.into(),
            feed: feed.map(FeedName::new),
            cursor: after.cloned().unwrap_or_default(),
            has_start: after.is_some(),
            acknowledged: Cursor::default(),
            shards,
            polls: Vec::new(),
            failed_servers: FailedServers::default(),
            first_server: router.servers().pick(),
            ready: Received::default(),
            after_gap: Received::default(),
            router,
        };
        while !new.shards.iter().all(Shard::is_settled) {
            new.receive(true).await?;
        }
        new.has_start = true;
        new.finish_if_drained();
        Ok(new)
    }

    /// Waits for the next event, without a timeout. It is cancel safe: dropping the future loses no event.
    ///
    /// # Errors
    ///
    /// Fails if no server of some shard has responded for [`Options::give_up_after`](crate::Options::give_up_after), or at once after an
    /// error that is not transient. The subscription stays usable, and loses nothing.
    pub async fn next(&mut self) -> Result<Event, ClientError> {
        loop {
            if let Some(event) = self.try_next() {
                return Ok(event);
            }
            self.receive(true).await?;
        }
    }

    /// Like [`Self::next`], but returns `None` once all changes up to `end` are returned. Later ones may come before that.
    ///
    /// It polls without waiting. A position that never commits is never reached, so the caller needs a timeout.
    #[doc(hidden)]
    pub async fn next_until(&mut self, end: &Cursor) -> Result<Option<Event>, ClientError> {
        for star in self.polls.extract_if(.., |poll| poll.waits).flat_map(|poll| poll.stars.clone()) {
            self.shards[usize::from(star.0)].is_busy = false;
        }
        loop {
            let event = self.try_next();
            let is_reached = |end: &ShardPosition| {
                self.cursor.get(end.star).is_some_and(|own| own.history == end.history && own.seq >= end.seq)
            };
            if event.is_some() || end.positions().iter().all(is_reached) {
                return Ok(event);
            }
            self.receive(false).await?;
        }
    }

    /// Returns an event that has arrived already. It sends no request, so only [`Self::next`] brings further ones.
    pub fn try_next(&mut self) -> Option<Event> {
        let event = match self.ready.changes.pop_front() {
            Some((change, position)) => {
                self.cursor.set(position);
                Some(Event::Changed(change))
            }
            None => {
                self.finish_if_drained();
                self.pass_gap()
            }
        };
        self.finish_if_drained();
        event
    }

    /// Returns the position after the last returned event. Pass it to [`StarClient::subscribe_after`] or [`StarClient::acknowledge`].
    pub fn cursor(&self) -> Cursor {
        self.cursor.clone()
    }

    /// Releases the feed's events that this subscription has returned, so that the next reader starts after them.
    ///
    /// # Errors
    ///
    /// Fails with `BAD_REQUEST` unless the subscription is from [`StarClient::read_feed`].
    pub async fn acknowledge(&mut self) -> Result<(), ClientError> {
        let Some(feed) = &self.feed else {
            let text = "only a feed can be acknowledged. To continue a watch later, store its cursor";
            return Err(ClientError::refused(ErrorCode::BadRequest, text));
        };
        feed::acknowledge(&self.router, &feed.name, &self.cursor, &self.acknowledged).await?;
        self.acknowledged.clone_from(&self.cursor);
        Ok(())
    }

    /// Moves the cursor to the end of the received changes once all are returned, and lets their shards be polled again.
    fn finish_if_drained(&mut self) {
        if self.ready.changes.is_empty() {
            for end in self.ready.ends.drain(..) {
                self.cursor.set(end);
                self.shards[usize::from(end.star.0)].is_busy = false;
            }
        }
    }

    /// Moves the cursor over the confirmed gaps, unless another shard may be about to confirm one.
    fn pass_gap(&mut self) -> Option<Event> {
        if self.after_gap.ends.is_empty() || self.shards.iter().any(Shard::may_report_gap) {
            return None;
        }
        self.ready = mem::take(&mut self.after_gap);
        for end in &self.ready.ends {
            self.cursor.set(*end);
        }
        for (_, position) in self.ready.changes.iter().rev() {
            self.cursor.set(ShardPosition { seq: Seq(position.seq.0.saturating_sub(1)), ..*position });
        }
        Some(Event::Missed)
    }

    /// Polls all idle shards, and takes the first response.
    async fn receive(&mut self, may_wait: bool) -> Result<(), ClientError> {
        self.start_polls(may_wait);
        let (poll, result) = poll_fn(|context| {
            let mut polls = self.polls.iter_mut().enumerate();
            match polls.find_map(|(index, poll)| Some((index, poll.result(context)?))) {
                Some((index, result)) => task::Poll::Ready((self.polls.remove(index), result)),
                None => task::Poll::Pending,
            }
        })
        .await;
        for star in &poll.stars {
            self.shards[usize::from(star.0)].is_busy = false;
        }
        match result {
            Ok(batch) => self.take(&poll, batch),
            Err(error) => self.record_failure(&poll, error),
        }
    }

    fn start_polls(&mut self, may_wait: bool) {
        shard::choose_servers(&mut self.shards, self.router.servers(), &self.failed_servers, self.first_server);
        while let Some(first) = self.shards.iter().find(|shard| !shard.is_busy) {
            let server = Arc::clone(first.server().expect("every idle shard has a server"));
            let waits = may_wait && first.is_settled();
            let shares_poll = |shard: &&Shard| shard.star == first.star || (!shard.is_busy && shard.goes_with(first));
            let mut stars: Vec<_> = self.shards.iter().filter(shares_poll).map(|shard| shard.star).collect();
            // After a failover, one poll replaces the server's two.
            for earlier in self.polls.extract_if(.., |poll| waits && poll.waits && Arc::ptr_eq(&poll.server, &server)) {
                stars.extend(&earlier.stars);
            }
            self.start_poll(server, stars, waits);
        }
    }

    fn start_poll(&mut self, server: Arc<Server>, stars: Vec<StarId>, waits: bool) {
        let mut after = Cursor::new(self.cursor.cluster());
        let mut failures = 0;
        for star in &stars {
            let shard = &mut self.shards[usize::from(star.0)];
            shard.is_busy = true;
            failures = failures.max(shard.failures());
            if let Some(position) = self.cursor.get(*star) {
                after.set(position);
            }
        }
        let request = WatchRequest {
            prefix: self.prefix.clone(),
            feed: self.feed.clone(),
            after: self.has_start.then_some(after),
            stars,
            limit: WatchRequest::LIMIT_MAX,
            wait_ms: if waits { WAIT_MS } else { 0 },
        };
        self.polls.push(Poll::start(&self.router, server, request, failures));
    }

    /// Queues a response, except for the shards whose gap another server may fill.
    fn take(&mut self, poll: &Poll, batch: ChangeBatch) -> Result<(), ClientError> {
        let ChangeBatch { changes, missed, next } = batch;
        if let Some(star) = poll.stars.iter().find(|star| next.get(**star).is_none()) {
            return Err(ClientError::Unexpected(format!("a cursor without shard {}", star.0)));
        }
        if !self.has_start {
            self.cursor = Cursor::new(next.cluster());
        }
        let now = Clock.now();
        let mut accepted = Cursor::default();
        for end in poll.stars.iter().filter_map(|star| next.get(*star)) {
            let shard = &mut self.shards[usize::from(end.star.0)];
            let has_gap = missed.contains(&end.star);
            if has_gap && shard.record_gap(&poll.server, &self.router.servers().directory()) {
                continue;
            }
            shard.record_response(now);
            accepted.set(end);
            if has_gap { &mut self.after_gap } else { &mut self.ready }.ends.push(end);
        }
        for change in changes {
            let star = KeyRef::new(&change.key).star(self.shards.len() as u16);
            if let Some(end) = accepted.get(star) {
                let position = ShardPosition { seq: change.seq, ..end };
                let received = if missed.contains(&star) { &mut self.after_gap } else { &mut self.ready };
                received.changes.push_back((change, position));
            }
        }
        Ok(())
    }

    /// Returns the error if the caller must see it.
    fn record_failure(&mut self, poll: &Poll, error: ClientError) -> Result<(), ClientError> {
        let now = Clock.now();
        self.failed_servers.record(&poll.server, now);
        let since = poll.stars.iter().filter_map(|star| self.shards[usize::from(star.0)].record_failure(&error, now));
        let is_overdue = |since: Time| now.since(since) >= self.router.options().give_up_after;
        if error.retry() && !since.min().is_some_and(is_overdue) {
            return Ok(());
        }
        self.shards.iter_mut().for_each(Shard::restart_timeout);
        Err(error)
    }
}
