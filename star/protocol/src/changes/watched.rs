//! The prefixes that clients have watched lately, each with its changes that have left the log. So other keys cause no gap for them.

use std::time::Duration;

use compact_str::CompactString;
use star_types::{
    admission::PREFIXES_MAX,
    ids::{Epoch, Seq},
    time::Time,
};

use super::{
    Entry,
    prefix_map::{PrefixMap, visit_prefixes},
};

/// How often a server tells the other members that a prefix is still watched.
const ANNOUNCE_EVERY: Duration = Duration::from_mins(1);
/// How long a prefix counts as watched after a request or an announcement. The manual promises ten minutes.
pub(super) const WATCHED_FOR: Duration = Duration::from_mins(12);
/// The most prefixes, and the longest. Watches of others have only the log.
const COUNT_MAX: usize = 4096;
const PREFIX_BYTES_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct WatchedPrefixes {
    prefixes: PrefixMap<Watched>,
    /// The length of all `entries`.
    bytes: usize,
    /// The prefixes that the other members have yet to be told.
    unannounced: Vec<CompactString>,
    /// The epoch in which all prefixes were announced.
    epoch: Epoch,
    next_expiry: Time,
}

#[derive(Debug)]
struct Watched {
    renewed: Time,
    /// `entries` has every change after this seq that has left the log.
    after: Seq,
    entries: Vec<u8>,
}

impl WatchedPrefixes {
    pub(super) fn is_empty(&self) -> bool {
        self.prefixes.is_empty()
    }

    /// Records that a prefix is watched, here or at another member. The log has the changes after `forgotten`.
    pub(super) fn renew(&mut self, now: Time, prefix: &str, forgotten: Seq, is_here: bool) {
        let has_space = self.prefixes.len() < COUNT_MAX && prefix.len() <= PREFIX_BYTES_MAX;
        match self.prefixes.get_mut(prefix.as_bytes()) {
            Some(watched) if is_here && now.since(watched.renewed) < ANNOUNCE_EVERY => return,
            Some(watched) => watched.renewed = now,
            None if has_space => {
                self.prefixes
                    .insert(prefix.as_bytes().into(), Watched { renewed: now, after: forgotten, entries: Vec::new() });
            }
            None => return,
        }
        self.unannounced.extend(is_here.then(|| prefix.into()));
    }

    /// Forgets the prefixes that are no longer watched, and returns some to announce. A new view may have members that know of none.
    pub(super) fn on_tick(&mut self, now: Time, epoch: Epoch) -> Vec<CompactString> {
        if now >= self.next_expiry {
            self.next_expiry = now + ANNOUNCE_EVERY;
            self.prefixes.retain(|_, watched| now.since(watched.renewed) < WATCHED_FOR);
            self.bytes = self.prefixes.values().map(|watched| watched.entries.len()).sum();
        }
        if std::mem::replace(&mut self.epoch, epoch) != epoch {
            self.unannounced = self.prefixes.keys().map(|prefix| CompactString::from_utf8_lossy(prefix)).collect();
        }
        self.unannounced.split_off(self.unannounced.len().saturating_sub(PREFIXES_MAX))
    }

    /// Keeps the watched ones among entries that leave the log. Beyond `bytes_max`, the prefix with the most loses its older half.
    pub(super) fn keep<'e>(&mut self, entries: impl Iterator<Item = Entry<'e>>, bytes_max: usize) {
        for entry in entries {
            visit_prefixes(&mut self.prefixes, entry.key, |prefix, watched| {
                if entry.is_under(prefix) {
                    entry.encode(&mut watched.entries);
                    self.bytes += entry.bytes();
                }
            });
        }
        while self.bytes > bytes_max
            && let Some(largest) = self.prefixes.values_mut().max_by_key(|watched| watched.entries.len())
        {
            let before = largest.entries.len();
            let mut left = before;
            let last = Entry::remove_while(&mut largest.entries, |entry| {
                left -= entry.bytes();
                left + entry.bytes() > before / 2
            });
            largest.after = last.unwrap_or(largest.after);
            largest.entries.shrink_to_fit();
            self.bytes -= before - largest.entries.len();
        }
    }

    /// Drops all entries, because the log lacks changes up to `forgotten`.
    pub(super) fn restart(&mut self, forgotten: Seq) {
        self.bytes = 0;
        for watched in self.prefixes.values_mut() {
            watched.after = forgotten;
            watched.entries = Vec::new();
        }
    }

    /// Returns the entries of a prefix that have left the log, and the seq after which they are complete.
    pub(super) fn get(&self, prefix: &str) -> Option<(Seq, &[u8])> {
        self.prefixes.get(prefix.as_bytes()).map(|watched| (watched.after, &watched.entries[..]))
    }
}
