//! At a shard's leader: copies the changes of feeds from the log into the store, and applies their limits.
//!
//! It uses ordinary writes: first a segment, and once that is committed, the record that references it. A feed whose consumer keeps up
//! needs none of them.

use std::{collections::BTreeMap, time::Duration};

use star_types::{
    ids::{Seq, WriteId},
    key::Key,
    message::Condition,
    object::RunId,
    replication::requests::{NewWrite, Operation},
    store::{Store, StoredEncoding},
    time::Time,
};
use xxhash_rust::xxh3::xxh3_128;

use super::{
    ChangeBug, Entry, Feed, Shard, Unreadable,
    feed::{Segment, new_write},
};
use crate::config::NodeConfig;

/// How often the feeds are checked while the log hardly grows.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// A feed at its limit has about this many segments in a shard, unless they are full. That bounds its record.
const SEGMENTS: u64 = 1024;
/// A segment ends after this many bytes.
const SEGMENT_BYTES: usize = 1 << 20;

#[derive(Debug, Default)]
pub(crate) struct Archiver {
    next_check: Time,
    /// The log's `appended_bytes` at the last check.
    checked_bytes: u64,
    /// Whether the last check has left work for the next tick.
    is_busy: bool,
    /// The segments that are being written, by the keys of their feeds.
    writing: BTreeMap<Key, NewSegment>,
}

#[derive(Debug)]
struct NewSegment {
    segment: Segment,
    write: Option<WriteId>,
    /// The feed's `archived` before and after this segment. Its tail is part of the segment.
    before: Seq,
    after: Seq,
    last_gap: Seq,
}

impl Archiver {
    /// Returns whether the feeds must be checked, because the log has grown or time has passed.
    #[inline]
    pub(crate) fn is_due(&self, now: Time, appended_bytes: u64, config: &NodeConfig, is_tick: bool) -> bool {
        appended_bytes.abs_diff(self.checked_bytes) > config.change_log_bytes as u64 / 8
            || (is_tick && (self.is_busy || now >= self.next_check))
    }

    /// Checks all feeds. Returns the writes to start, each with the key of its feed. `is_running` tells whether a write is unfinished.
    pub(crate) fn check(
        &mut self,
        shard: &Shard<'_, impl Store>,
        config: &NodeConfig,
        (now, now_ms): (Time, u64),
        is_running: impl Fn(WriteId) -> bool,
    ) -> Vec<(Key, NewWrite)> {
        self.next_check = now + CHECK_EVERY;
        self.checked_bytes = shard.log.appended_bytes();
        let keys = shard.feed_keys();
        self.is_busy = keys == Err(Unreadable::Pending);
        let Ok(keys) = keys else { return Vec::new() };
        self.writing.retain(|key, _| keys.binary_search(key).is_ok());
        let mut writes = Vec::new();
        for key in keys {
            let is_writing = self.writing.get(&key).is_some_and(|new| new.write.is_some_and(&is_running));
            let next = if is_writing { Err(Unreadable::Pending) } else { self.next_write(shard, config, now_ms, &key) };
            self.is_busy |= matches!(next, Err(Unreadable::Pending) | Ok(Some(_)));
            writes.extend(next.ok().flatten().map(|write| (key, write)));
        }
        writes
    }

    /// Records a feed's write, or that the store had no space for it. The next attempt then waits for a periodic check.
    pub(crate) fn record_write(&mut self, feed: &Key, write: Option<WriteId>) {
        self.is_busy &= write.is_some();
        if let Some(new) = self.writing.get_mut(feed) {
            new.write = write;
        }
    }

    fn next_write(
        &mut self,
        shard: &Shard<'_, impl Store>,
        config: &NodeConfig,
        now_ms: u64,
        key: &Key,
    ) -> Result<Option<NewWrite>, Unreadable> {
        let Some(mut feed) = Feed::load(shard, key)? else { return Ok(None) };
        let before = (feed.archived, feed.dropped);
        let is_dirty = shard.is_dirty(key);
        if let Some(new) = self.writing.get(key) {
            let segment_key = shard.segment_key(new.segment.run);
            let is_stored = shard.read(&segment_key)?.is_some() && !shard.is_dirty(&segment_key);
            if is_dirty {
                return Err(Unreadable::Pending);
            }
            // The consumer may have acknowledged a part of the segment meanwhile.
            if !is_stored || feed.archived != new.before.max(feed.acknowledged) || feed.archived >= new.after {
                self.writing.remove(key);
                return Ok(None);
            }
            feed.segments.extend((new.segment.last > feed.acknowledged).then_some(new.segment));
            feed.tail.clear();
            feed.archived = new.after;
            feed.last_gap = feed.last_gap.max(new.last_gap);
            self.writing.remove(key);
        } else if is_at_risk(shard, config, &feed) || exceeds_limit(shard, &feed, now_ms) {
            copy_from_log(shard, config, &mut feed);
            let tail_bytes_max = (config.change_log_bytes / 256).max((feed.share(shard.stars) / SEGMENTS) as usize);
            if feed.tail.len() > tail_bytes_max.min(SEGMENT_BYTES) {
                return Ok(Some(self.start_segment(shard, key, feed, before.0)));
            }
        }
        feed.trim(shard.stars, now_ms);
        if (feed.archived, feed.dropped) == before {
            return Ok(None);
        }
        if config.has_bug(ChangeBug::LimitLeavesNoGap) {
            feed.dropped = before.1;
        }
        if is_dirty { Err(Unreadable::Pending) } else { Ok(Some(feed.to_write(key.clone()))) }
    }

    /// Returns the write that stores a feed's tail as a segment.
    fn start_segment(&mut self, shard: &Shard<'_, impl Store>, key: &Key, feed: Feed, before: Seq) -> NewWrite {
        // Equal ids mean equal bytes, so a delayed write of an earlier leader does no harm.
        let run = RunId::from(xxh3_128(&[&feed.tail, key.as_str().as_bytes(), &feed.version.0.to_le_bytes()].concat()));
        let mut segment =
            Segment { run, last: Seq(0), count: 0, bytes: feed.tail.len() as u32, first_ms: 0, last_ms: 0 };
        for entry in Entry::decode_after(&feed.tail, Seq(0)) {
            segment.last = entry.seq;
            segment.count += u32::from(!entry.is_gap());
            segment.last_ms = segment.last_ms.max(entry.time.bits());
            if segment.first_ms == 0 {
                segment.first_ms = segment.last_ms;
            }
        }
        let new = NewSegment { segment, write: None, before, after: feed.archived, last_gap: feed.last_gap };
        self.writing.insert(key.clone(), new);
        new_write(shard.segment_key(run), Operation::Set(StoredEncoding::Raw), Condition::IfAbsent, feed.tail)
    }
}

/// Returns whether changes that the feed has not examined may leave the log soon, or have left it.
fn is_at_risk<S>(shard: &Shard<'_, S>, config: &NodeConfig, feed: &Feed) -> bool {
    feed.archived < shard.log.forgotten() || shard.log.bytes_after(feed.archived) > config.change_log_bytes / 4
}

/// Returns whether a feed is beyond a limit, and has changes in the log that [`Feed::trim`] must count.
fn exceeds_limit<S>(shard: &Shard<'_, S>, feed: &Feed, now_ms: u64) -> bool {
    feed.unarchived(shard).next().is_some() && feed.status(shard, now_ms).used_percent > 100
}

/// Appends a feed's changes from the log to its tail, until that fills a segment.
fn copy_from_log<S>(shard: &Shard<'_, S>, config: &NodeConfig, feed: &mut Feed) {
    let mut tail = std::mem::take(&mut feed.tail);
    if feed.archived < shard.log.forgotten() {
        feed.last_gap = shard.log.forgotten();
        Entry { seq: feed.last_gap, ..Entry::default() }.encode(&mut tail);
    }
    let mut archived = feed.archived.max(shard.end.seq);
    for entry in feed.unarchived(shard).filter(|_| !config.has_bug(ChangeBug::ChangesNotArchived)) {
        entry.encode(&mut tail);
        if tail.len() > SEGMENT_BYTES {
            archived = entry.seq;
            break;
        }
    }
    feed.archived = archived;
    feed.tail = tail;
}
