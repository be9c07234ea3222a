//! The latest committed changes of one shard, in order. Watches and feeds read them, and a catch-up finds the changed keys in them.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use bytes::Bytes;
use compact_str::CompactString;
use serde::{Deserialize, Serialize};
use star_types::{
    ids::{Epoch, Seq},
    key::Key,
    time::Time,
};

use super::{
    Entry,
    entry::HEAD_BYTES,
    watched::{WATCHED_FOR, WatchedPrefixes},
};
use crate::message::Changed;

/// The retained changes are spread over at least this many pages, and are dropped one page at a time.
const PAGES: usize = 64;
/// The most bytes of a page, apart from its last entry. A reader searches one page for its position.
const PAGE_BYTES: usize = 8 << 10;

/// How many changes a log retains.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retention {
    /// A catch-up can use this many (at least 1), unless they take more memory than `bytes`.
    pub(crate) count: usize,
    pub(crate) bytes: usize,
    /// Older changes stay until all take this much memory. It is 0 unless the shard has readers.
    pub(crate) readers_bytes: usize,
}

/// A part of a log, as a catch-up or the journal carries it. It is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Excerpt {
    /// The log's history.
    pub(crate) history: Epoch,
    /// The sender omits changes up to this seq; 0 if it omits none.
    pub(crate) omitted: Seq,
    /// Whether the shard has readers.
    pub(crate) has_readers: bool,
    pub(crate) entries: Bytes,
}

#[derive(Debug, Default)]
pub(crate) struct ChangeLog {
    /// The full pages, oldest first.
    full: VecDeque<Page>,
    open: Page,
    /// The memory of `full`.
    full_bytes: usize,
    /// The number of pages in `full` that a catch-up can use, and of their changes.
    recent_pages: usize,
    recent_count: usize,
    /// The length of all pages that were ever filled.
    appended_bytes: u64,
    /// The log has every change after this seq.
    forgotten: Seq,
    /// A catch-up finds every key that has changed after this seq. Some of those keys may have only their last change.
    horizon: Seq,
    /// The epoch in which the shard last lost writes, so that seqs were reused; 0 if it never has.
    history: Epoch,
    watched: WatchedPrefixes,
    /// Until when the shard counts as having readers, because an excerpt has said so.
    has_readers_until: Time,
}

#[derive(Debug, Default)]
struct Page {
    entries: Vec<u8>,
    count: usize,
    /// The seq of the log's latest change when this page was last written.
    last: Seq,
}

impl Page {
    fn memory(&self) -> usize {
        size_of::<Self>() + self.entries.capacity()
    }
}

impl ChangeLog {
    /// Appends a change, unless a catch-up has brought it already. The log exceeds `retention` by less than two pages.
    #[inline(always)]
    pub(crate) fn push(&mut self, entry: &Entry<'_>, retention: &Retention) {
        if self.open.last >= entry.seq {
            return;
        }
        entry.encode(&mut self.open.entries);
        self.open.last = entry.seq;
        self.open.count += 1;
        if self.open.entries.len() >= PAGE_BYTES.min(retention.bytes / PAGES)
            || self.open.count * PAGES >= retention.count
        {
            self.start_next_page(retention);
        }
    }

    /// Appends keys whose earlier changes are unknown. Only a catch-up can use those.
    pub(crate) fn push_keys<'k>(&mut self, keys: impl Iterator<Item = (Seq, &'k Key)>, retention: &Retention) {
        let before = self.open.last;
        keys.for_each(|(seq, key)| {
            self.push(&Entry { seq, key: key.as_str().as_bytes(), ..Entry::default() }, retention);
        });
        if self.open.last > before {
            self.omit_up_to(self.open.last);
        }
    }

    /// Appends the keys of a catch-up part, whose source has this horizon.
    pub(crate) fn push_copied(&mut self, objects: &[Changed], horizon: Seq, retention: &Retention) {
        let mut changed: Vec<(Seq, &Key)> = objects.iter().map(|one| (one.seq, &one.key)).collect();
        changed.sort_unstable();
        self.push_keys(changed.into_iter(), retention);
        self.horizon = self.horizon.max(horizon);
    }

    /// Appends an excerpt that continues this log.
    pub(crate) fn extend(&mut self, now: Time, excerpt: &Excerpt, retention: &Retention) {
        self.raise_history(excerpt.history);
        self.omit_up_to(excerpt.omitted);
        if excerpt.has_readers {
            self.has_readers_until = now + WATCHED_FOR;
        }
        Entry::decode_after(&excerpt.entries, Seq(0)).for_each(|entry| self.push(&entry, retention));
    }

    #[cold]
    fn start_next_page(&mut self, retention: &Retention) {
        let last = self.open.last;
        let mut page = std::mem::take(&mut self.open);
        let length = page.entries.len();
        page.entries.shrink_to(length + length / 8);
        self.appended_bytes += length as u64;
        self.full_bytes += page.memory();
        self.recent_pages += 1;
        self.recent_count += page.count;
        self.full.push_back(page);
        let mut entries = Vec::new();
        loop {
            let is_too_large = self.full_bytes > retention.bytes;
            if self.recent_pages < self.full.len() && (is_too_large || self.full_bytes > retention.readers_bytes) {
                entries = self.drop_oldest_page(retention);
            } else if let Some(oldest) = self.full.get(self.full.len() - self.recent_pages)
                && (is_too_large || self.recent_count - oldest.count >= retention.count.max(1))
            {
                self.recent_pages -= 1;
                self.recent_count -= oldest.count;
                self.horizon = self.horizon.max(oldest.last);
            } else {
                break;
            }
        }
        entries.clear();
        entries.reserve_exact(length + length / 16);
        self.open = Page { entries, count: 0, last };
    }

    /// Returns the page's buffer.
    fn drop_oldest_page(&mut self, retention: &Retention) -> Vec<u8> {
        let page = self.full.pop_front().unwrap_or_default();
        self.full_bytes -= page.memory();
        if !self.watched.is_empty() {
            self.watched.keep(Entry::decode_after(&page.entries, self.forgotten), retention.readers_bytes / 4);
        }
        self.forgotten = self.forgotten.max(page.last);
        page.entries
    }

    fn omit_up_to(&mut self, seq: Seq) {
        if seq > self.forgotten {
            self.forgotten = seq;
            self.watched.restart(seq);
        }
    }

    /// Empties the log. It will have the changes after `forgotten`, and the changed keys after `horizon`.
    pub(crate) fn restart(&mut self, forgotten: Seq, horizon: Seq) {
        let mut watched = std::mem::take(&mut self.watched);
        watched.restart(forgotten);
        let Self { history, has_readers_until, appended_bytes, .. } = *self;
        *self = Self { appended_bytes, forgotten, horizon, history, watched, has_readers_until, ..Self::default() };
    }

    pub(crate) fn history(&self) -> Epoch {
        self.history
    }

    pub(crate) fn raise_history(&mut self, history: Epoch) {
        self.history = self.history.max(history);
    }

    /// Returns the seq after which the log has every change.
    pub(crate) fn forgotten(&self) -> Seq {
        self.forgotten
    }

    /// Returns the seq after which [`Self::keys_after`] has every changed key.
    pub(crate) fn horizon(&self) -> Seq {
        self.horizon
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.open.last == Seq(0)
    }

    /// Returns a count that grows with the bytes that are appended.
    pub(crate) fn appended_bytes(&self) -> u64 {
        self.appended_bytes
    }

    /// Returns how many changes like the latest ones fit into `bytes`.
    pub(crate) fn fitting(&self, bytes: usize) -> usize {
        let pages = || self.full.back().into_iter().chain([&self.open]);
        let count: usize = pages().map(|page| page.count).sum();
        let length: usize = pages().map(|page| page.entries.len()).sum();
        // A page may have spare capacity.
        bytes / (HEAD_BYTES.max(length / count.max(1)) * 5 / 4)
    }

    fn pages_after(&self, seq: Seq) -> impl Iterator<Item = &Page> {
        let first = self.full.partition_point(|page| page.last <= seq);
        self.full.range(first..).chain([&self.open].into_iter().filter(move |page| page.last > seq))
    }

    /// Returns the changes after `seq`. They are complete only from [`Self::forgotten`] on.
    pub(crate) fn entries_after(&self, seq: Seq) -> impl Iterator<Item = Entry<'_>> {
        self.pages_after(seq).flat_map(move |page| Entry::decode_after(&page.entries, seq))
    }

    /// Returns the changed keys after `seq`, in order.
    pub(crate) fn keys_after(&self, seq: Seq) -> impl Iterator<Item = (Seq, Key)> {
        self.entries_after(seq).map(|entry| (entry.seq, Key::new(CompactString::from_utf8_lossy(entry.key))))
    }

    /// Returns about how much memory the changes after `seq` take.
    pub(crate) fn bytes_after(&self, seq: Seq) -> usize {
        self.pages_after(seq).map(Page::memory).sum()
    }

    /// Returns the seq up to which the changes after `seq` have about `bytes`, unless all of them have less.
    pub(crate) fn end_of_bytes(&self, seq: Seq, mut bytes: usize) -> Option<Seq> {
        let is_enough = |page: &&Page| {
            bytes = bytes.saturating_sub(page.entries.len());
            bytes == 0
        };
        self.pages_after(seq.max(self.forgotten)).find(is_enough).map(|page| page.last)
    }

    /// Returns the changes in `(after, last]`, or only the log's history if the shard has no readers.
    pub(crate) fn excerpt(&self, after: Seq, last: Seq, has_readers: bool) -> Excerpt {
        let start = if has_readers { self.forgotten.min(last) } else { last }.max(after);
        let mut entries = Vec::new();
        self.entries_after(start).take_while(|entry| entry.seq <= last).for_each(|entry| entry.encode(&mut entries));
        let omitted = if start > after { start } else { Seq(0) };
        Excerpt { history: self.history, omitted, has_readers, entries: entries.into() }
    }

    /// Returns whether a client has watched the shard lately.
    #[inline]
    pub(crate) fn is_watched(&self, now: Time) -> bool {
        !self.watched.is_empty() || now < self.has_readers_until
    }

    /// Records that a client watches a prefix, here or at another member.
    pub(crate) fn watch(&mut self, now: Time, prefix: &str, is_here: bool) {
        self.watched.renew(now, prefix, self.forgotten, is_here);
    }

    /// Returns the changes of a watched prefix that have left the log, and the seq after which they are complete.
    pub(super) fn older_entries(&self, prefix: &str) -> (Seq, &[u8]) {
        self.watched.get(prefix).unwrap_or((self.forgotten, &[]))
    }

    /// Returns watched prefixes to announce to the other members.
    pub(crate) fn on_tick(&mut self, now: Time, epoch: Epoch) -> Vec<CompactString> {
        self.watched.on_tick(now, epoch)
    }
}
