//! A watcher, or the consumer of a feed. It sends one request at a time, and often changes its server.

use std::collections::BTreeMap;

use star_core::{
    error::ErrorCode,
    ids::{Seq, ServerId, StarId, Version},
    key::Key,
    message::{
        Change, ChangeBatch, Cursor, FeedAction, FeedConfig, FeedName, ObjectRequest, ResponseBody, ShardPosition,
        WatchRequest,
    },
};
use star_protocol::Applied;

use super::{ChangeCounts, order::Order, progress::Progress};
use crate::{random::Random, world::settings::MS};

/// A limit that no run reaches, and one of a few changes in each shard.
const AMPLE_BYTES: u64 = 256 << 10;
const TINY_BYTES: u64 = 600;

pub(super) struct Reader {
    prefix: &'static str,
    feed: Option<(FeedName, FeedConfig)>,
    /// In how many of a million steps it pauses for long.
    pause_chance: u64,
    random: Random,
    /// Grows with each request and each response, so that outdated timers and responses are ignored.
    pub(super) attempt: u64,
    call: Option<Call>,
    server: Option<ServerId>,
    cursor: Option<Cursor>,
    /// By shard; `None` until the feed is created there, or the watch has started.
    shards: Vec<Option<Progress>>,
}

#[derive(Clone)]
pub(super) enum Call {
    Watch(WatchRequest),
    Feed(ObjectRequest),
}

impl Reader {
    /// Returns two watchers and three consumers: one keeps up, one pauses for long, and one has a tiny limit.
    pub(super) fn all(random: &mut Random, stars: u16) -> Vec<Self> {
        let kinds = [
            (None, 5_000),
            (None, 100_000),
            (Some(("prompt", AMPLE_BYTES)), 0),
            (Some(("slow", AMPLE_BYTES)), 200_000),
            (Some(("tiny", TINY_BYTES)), 100_000),
        ];
        let reader = |(feed, pause_chance): (Option<(&str, u64)>, u64)| {
            let prefix = *random.pick(&["", "", "k", "k00", "k01"]);
            let config = |bytes_max| FeedConfig { bytes_max, ..FeedConfig::new(prefix) };
            Self {
                prefix,
                feed: feed.map(|(name, bytes_max)| (FeedName::new(name), config(bytes_max))),
                pause_chance,
                random: random.fork(),
                attempt: 0,
                call: None,
                server: None,
                cursor: None,
                shards: (0..stars).map(|_| None).collect(),
            }
        };
        kinds.map(reader).into()
    }

    /// Forgets the cursor, the feed, and the request in flight.
    pub(super) fn restart(&mut self) {
        self.call = None;
        self.cursor = None;
        self.shards.fill_with(|| None);
    }

    pub(super) fn pick_server(&mut self, servers: u16) -> ServerId {
        // A request without a response may have gone to a dead server.
        let stays = self.call.is_none() && self.random.chance(600_000);
        let server = self.server.filter(|_| stays).unwrap_or(ServerId(self.random.below(servers.into()) as u16));
        *self.server.insert(server)
    }

    /// Returns how long it waits before its next request.
    pub(super) fn pause(&mut self, is_healing: bool) -> u64 {
        let has_started = self.shards.iter().all(Option::is_some);
        let is_long = has_started && !is_healing && self.random.chance(self.pause_chance);
        self.random.below(if is_long { 3_000 * MS } else { 10 * MS })
    }

    pub(super) fn next_call(&mut self, is_healing: bool) -> Call {
        self.attempt += 1;
        let call = self.next_feed_action(is_healing).map_or_else(|| Call::Watch(self.next_watch()), Call::Feed);
        self.call.insert(call).clone()
    }

    fn next_feed_action(&mut self, is_healing: bool) -> Option<ObjectRequest> {
        let (name, config) = self.feed.as_ref()?;
        let request = |star, action| ObjectRequest::Feed { star, feed: name.clone(), action };
        let star = self.random.below(self.shards.len() as u64) as usize;
        let Some(progress) = &mut self.shards[star] else {
            return Some(request(StarId(star as u16), FeedAction::Create(config.clone())));
        };
        if !is_healing && self.random.chance(20_000) {
            self.cursor = None; // The consumer restarts.
        }
        let cursor = self.cursor.as_ref().filter(|_| self.random.chance(200_000))?;
        let position = cursor.get(StarId(star as u16))?;
        progress.release(position);
        Some(request(position.star, FeedAction::Acknowledge { cluster: cursor.cluster(), position }))
    }

    fn next_watch(&mut self) -> WatchRequest {
        let exists = |star: &StarId| self.feed.is_none() || self.shards[usize::from(star.0)].is_some();
        let mut stars: Vec<StarId> = (0..self.shards.len() as u16).map(StarId).filter(exists).collect();
        if self.random.chance(300_000) {
            stars = vec![*self.random.pick(&stars)];
        }
        let is_start = self.feed.is_none() && self.cursor.is_none();
        WatchRequest {
            prefix: if self.feed.is_none() { self.prefix.into() } else { "".into() },
            feed: self.feed.as_ref().map(|(name, _)| name.clone()),
            after: self.cursor.clone(),
            stars,
            limit: *self.random.pick(&[2, 20, WatchRequest::LIMIT_MAX]),
            wait_ms: if is_start { 0 } else { *self.random.pick(&[0, 50, 300]) },
        }
    }

    /// Checks a response. `first_applied` has, by shard, the first seq that its server has applied since it started.
    pub(super) fn on_response(
        &mut self,
        response: &ResponseBody,
        orders: &[Order],
        first_applied: &[Option<Seq>],
        counts: &mut ChangeCounts,
    ) -> Result<(), String> {
        self.attempt += 1;
        let Some(call) = self.call.take() else { return Ok(()) };
        match (call, response) {
            (Call::Watch(request), ResponseBody::Changes(batch)) => {
                for star in &request.stars {
                    let at = usize::from(star.0);
                    self.on_changes(*star, batch, &orders[at], first_applied[at], counts)?;
                }
                self.cursor = Some(batch.next.clone());
            }
            (Call::Watch(request), ResponseBody::NotFound) => {
                let lost = request.stars.iter().filter(|star| orders[usize::from(star.0)].excuses_gaps);
                if lost.map(|star| self.shards[usize::from(star.0)] = None).count() == 0 {
                    return Err("a feed loses nothing: it does not exist".into());
                }
                self.cursor = None;
            }
            (
                Call::Feed(ObjectRequest::Feed { star, action: FeedAction::Create(_), .. }),
                ResponseBody::Written { .. } | ResponseBody::Done,
            ) => {
                let order = &orders[usize::from(star.0)];
                let (history, seq) = order.end().ok_or("a feed is created without a write")?;
                let start = ShardPosition { star, history, seq };
                self.shards[usize::from(star.0)] = Some(Progress::starting_at(order, self.prefix, start));
            }
            (_, ResponseBody::Error(failure)) if failure.code.retry() || failure.code == ErrorCode::NoSpace => {
                self.server = None;
            }
            (
                Call::Feed(_),
                ResponseBody::Written { .. }
                | ResponseBody::Done
                | ResponseBody::Conflict { .. }
                | ResponseBody::NotFound,
            ) => {}
            _ => return Err(format!("a valid request gets {response:?}")),
        }
        Ok(())
    }

    fn on_changes(
        &mut self,
        star: StarId,
        batch: &ChangeBatch,
        order: &Order,
        first_applied: Option<Seq>,
        counts: &mut ChangeCounts,
    ) -> Result<(), String> {
        let stars = self.shards.len() as u16;
        let changes = batch.changes.iter().filter(|change| Key::new(change.key.clone()).star(stars) == star);
        let changes: Vec<Applied> = changes.map(|change| to_applied(star, change)).collect();
        let from = self.cursor.as_ref().and_then(|cursor| cursor.get(star));
        let next = batch.next.get(star).ok_or_else(|| format!("a response has no position in shard {star}"))?;
        let has_gap = batch.missed.contains(&star);
        let progress =
            self.shards[usize::from(star.0)].get_or_insert_with(|| Progress::starting_at(order, self.prefix, next));
        progress.advance(order, self.prefix, (from, next), has_gap, &changes)?;
        let is_new_history = from.is_some_and(|from| from.history != next.history);
        let has_tiny_limit = self.feed.as_ref().is_some_and(|(_, config)| config.bytes_max == TINY_BYTES);
        if !order.excuses_gaps && has_gap && (is_new_history || (self.feed.is_some() && !has_tiny_limit)) {
            return Err(format!(
                "a feed loses nothing: a gap follows {from:?} in shard {star}, which has lost no write"
            ));
        }
        counts.loss_gaps += u64::from(is_new_history);
        let is_behind = has_gap && from.is_some() && !order.excuses_gaps;
        if self.feed.is_some() {
            counts.consumed += changes.len() as u64;
            counts.limit_gaps += u64::from(is_behind);
        } else {
            let is_inherited = |change: &&Applied| first_applied.is_none_or(|first| change.seq < first);
            counts.watched += changes.len() as u64;
            counts.inherited += changes.iter().filter(is_inherited).count() as u64;
            counts.watch_gaps += u64::from(is_behind);
        }
        Ok(())
    }

    /// Returns whether it has received all its changes up to these ends of the shards.
    pub(super) fn has_reached(&self, orders: &[Order], ends: &[ShardPosition]) -> bool {
        orders.iter().zip(ends).all(|(order, end)| {
            let position = self.cursor.as_ref().and_then(|cursor| cursor.get(end.star));
            position.is_some_and(|position| {
                position.history == end.history && order.changes(self.prefix, position.seq, *end).next().is_none()
            })
        })
    }

    pub(super) fn check_replay(
        &self,
        star: StarId,
        objects: &BTreeMap<Key, Version>,
        counts: &mut ChangeCounts,
    ) -> Result<(), String> {
        let progress = self.shards[usize::from(star.0)].as_ref().ok_or("it has never started")?;
        counts.replays += u64::from(self.feed.is_some() && progress.is_whole);
        progress.check_replay(self.prefix, objects)
    }
}

fn to_applied(star: StarId, change: &Change) -> Applied {
    let effect = Some((Key::new(change.key.clone()), change.version));
    Applied { star, seq: change.seq, effect, is_delete: change.value_bytes.is_none() }
}
