//! Reads the changes of one shard after a position, for a watch or a feed.

use star_types::{
    ids::Seq,
    message::{ChangeBatch, ShardPosition},
    store::Store,
};

use super::{Entry, Feed, Shard, Unreadable};

/// A response ends once its changes have this many bytes.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// Builds one response. In each shard, a gap can only precede the changes.
pub(super) struct Reader {
    pub(super) batch: ChangeBatch,
    limit: usize,
    bytes: usize,
    /// The position in the present shard, and the number of changes before that shard's.
    at: ShardPosition,
    first: usize,
}

impl Reader {
    pub(super) fn new(batch: ChangeBatch, limit: usize) -> Self {
        Self { batch, limit, bytes: 0, at: ShardPosition::default(), first: 0 }
    }

    fn is_full(&self) -> bool {
        self.batch.changes.len() >= self.limit || self.bytes >= BATCH_BYTES_MAX
    }

    /// Begins a shard. A position that its order never had is a gap, which ends at `oldest`.
    fn begin<S>(&mut self, shard: &Shard<'_, S>, position: Option<ShardPosition>, oldest: Seq) {
        let known = position.filter(|position| position.history == shard.end.history && position.seq <= shard.last);
        self.first = self.batch.changes.len();
        self.at = known.unwrap_or(ShardPosition { seq: oldest, ..shard.end });
        self.batch.missed.extend(known.is_none().then_some(shard.end.star));
    }

    /// Passes a gap that ends at `seq`. Returns `None` if it must wait for the next response.
    fn skip_to(&mut self, seq: Seq) -> Option<()> {
        if seq > self.at.seq {
            if self.batch.changes.len() > self.first {
                return None;
            }
            if self.batch.missed.last() != Some(&self.at.star) {
                self.batch.missed.push(self.at.star);
            }
            self.at.seq = seq;
        }
        Some(())
    }

    /// Adds the wanted entries, which are complete up to `last`. Returns `None` if the response ends before that.
    fn add<'e>(
        &mut self,
        entries: impl Iterator<Item = Entry<'e>>,
        last: Seq,
        is_wanted: impl Fn(&Entry<'_>) -> bool,
    ) -> Option<()> {
        for entry in entries.take_while(|entry| entry.seq <= last) {
            if entry.is_gap() {
                self.skip_to(entry.seq)?;
            } else if is_wanted(&entry) {
                if self.is_full() {
                    return None;
                }
                self.bytes += entry.bytes();
                self.batch.changes.push(entry.to_change());
            }
            self.at.seq = entry.seq;
        }
        self.at.seq = self.at.seq.max(last);
        Some(())
    }

    fn add_logged<S>(&mut self, shard: &Shard<'_, S>, is_wanted: impl Fn(&Entry<'_>) -> bool) -> Option<()> {
        self.skip_to(shard.log.forgotten())?;
        self.add(shard.log.entries_after(self.at.seq), shard.end.seq, is_wanted)
    }

    /// Adds the changes under a prefix.
    pub(super) fn read_prefix<S>(&mut self, shard: &Shard<'_, S>, prefix: &str) {
        let is_wanted = |entry: &Entry<'_>| entry.is_under(prefix.as_bytes());
        let (oldest, older) = shard.log.older_entries(prefix);
        self.begin(shard, self.batch.next.get(shard.end.star), oldest);
        self.skip_to(oldest);
        let older = if self.at.seq < shard.log.forgotten() { older } else { &[] };
        if self.add(Entry::decode_after(older, self.at.seq), shard.log.forgotten(), is_wanted).is_some() {
            self.add_logged(shard, is_wanted);
        }
        self.batch.next.set(self.at);
    }

    /// Adds a feed's unacknowledged changes. After an error, the position is still valid.
    pub(super) fn read_feed(&mut self, shard: &Shard<'_, impl Store>, feed: &Feed) -> Result<(), Unreadable> {
        let star = shard.end.star;
        self.begin(shard, self.batch.next.get(star).or(Some(feed.position(star))), feed.acknowledged);
        self.at.seq = self.at.seq.max(feed.acknowledged);
        self.skip_to(feed.dropped);
        let result = self.add_segments(shard, feed);
        if result == Ok(Some(()))
            && self.add(Entry::decode_after(&feed.tail, self.at.seq), feed.archived, |_| true).is_some()
        {
            self.add_logged(shard, |entry| feed.covers(entry));
        }
        self.batch.next.set(self.at);
        result.map(drop)
    }

    fn add_segments(&mut self, shard: &Shard<'_, impl Store>, feed: &Feed) -> Result<Option<()>, Unreadable> {
        let first = feed.segments.partition_point(|segment| segment.last <= self.at.seq);
        for segment in &feed.segments[first..] {
            if self.is_full() {
                return Ok(None);
            }
            let has_passed = match shard.read(&shard.segment_key(segment.run))? {
                Some((_, entries)) => self.add(Entry::decode_after(entries, self.at.seq), segment.last, |_| true),
                // It was collected as garbage before a delayed write referenced it.
                None => self.skip_to(segment.last),
            };
            if has_passed.is_none() {
                return Ok(None);
            }
        }
        Ok(Some(()))
    }
}
