//! A bounded list of recently changed keys in log order, for the incremental catch-up of a server that was briefly unavailable.

use std::collections::VecDeque;

use star_types::{ids::Seq, key::Key};

use crate::message::Changed;

/// The number of pages over which the retained changes are spread. Changes are dropped one page at a time.
const PAGES: usize = 64;

/// The memory of a change, without its key.
const CHANGE_BYTES: usize = size_of::<Seq>() + size_of::<u32>();

/// How many changes a list retains: `count` (at least 1), unless they take more memory than `bytes`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retention {
    pub(crate) count: usize,
    pub(crate) bytes: usize,
}

/// The latest committed changes of one star, bounded by number and by size.
#[derive(Debug, Default)]
pub(crate) struct RecentChanges {
    /// The full pages, oldest first. A key appears once per change; its last change is always in these or in `open`.
    full: VecDeque<Page>,
    /// The number of changes in `full`, and its memory.
    full_count: usize,
    full_bytes: usize,
    open: Page,
    /// The seq of the latest change.
    last: Seq,
    /// Every change after this seq is known.
    forgotten: Seq,
}

/// Consecutive changes. Every write adds one and few are ever read, so the layout touches as few cache lines as possible.
#[derive(Debug, Default)]
struct Page {
    seqs: Vec<Seq>,
    /// The length of each key, in bytes.
    lengths: Vec<u32>,
    keys: String,
}

impl Page {
    fn changes(&self) -> impl Iterator<Item = (Seq, &str)> {
        let mut rest = self.keys.as_str();
        self.seqs.iter().zip(&self.lengths).map(move |(seq, length)| {
            let key;
            (key, rest) = rest.split_at(*length as usize);
            (*seq, key)
        })
    }

    fn last(&self) -> Seq {
        self.seqs.last().copied().unwrap_or_default()
    }

    fn heap_bytes(&self) -> usize {
        CHANGE_BYTES * self.seqs.capacity() + self.keys.capacity()
    }

    fn clear(&mut self) {
        // Release the capacity that longer or more keys once needed.
        self.seqs.shrink_to(2 * self.seqs.len());
        self.lengths.shrink_to(2 * self.lengths.len());
        self.keys.shrink_to(2 * self.keys.len());
        self.seqs.clear();
        self.lengths.clear();
        self.keys.clear();
    }
}

impl RecentChanges {
    /// Creates an empty list that does not cover the changes up to `forgotten`.
    pub(crate) fn after(forgotten: Seq) -> Self {
        Self { forgotten, ..Self::default() }
    }

    /// Appends a change, the latest in seq order. The list exceeds `retention` by less than two pages.
    #[inline]
    pub(crate) fn push(&mut self, seq: Seq, key: &Key, retention: Retention) {
        if self.last >= seq {
            return; // Already received from another member.
        }
        self.last = seq;
        self.open.seqs.push(seq);
        self.open.lengths.push(key.len() as u32);
        self.open.keys.push_str(key.as_str());
        if self.open.seqs.len() * PAGES >= retention.count || self.open.keys.len() * PAGES >= retention.bytes {
            self.start_next_page(retention);
        }
    }

    /// Appends the changes in a catch-up part, whose source knows none up to `forgotten`.
    pub(crate) fn push_copied(&mut self, objects: Vec<Changed>, forgotten: Seq, retention: Retention) {
        let mut changed: Vec<(Seq, Key)> = objects.into_iter().map(|one| (one.seq, one.key)).collect();
        changed.retain(|(seq, _)| *seq > Seq(0));
        changed.sort_unstable();
        changed.into_iter().for_each(|(seq, key)| self.push(seq, &key, retention));
        self.forget_up_to(forgotten);
    }

    #[cold]
    fn start_next_page(&mut self, retention: Retention) {
        self.full_count += self.open.seqs.len();
        self.full_bytes += self.open.heap_bytes();
        self.full.push_back(std::mem::take(&mut self.open));
        while let Some(oldest) = self.full.pop_front_if(|oldest| {
            self.full_count - oldest.seqs.len() >= retention.count.max(1) || self.full_bytes > retention.bytes
        }) {
            self.full_count -= oldest.seqs.len();
            self.full_bytes -= oldest.heap_bytes();
            self.forget_up_to(oldest.last());
            self.open = oldest;
        }
        self.open.clear();
    }

    /// Returns how many changes like the latest ones fit into `bytes`.
    pub(crate) fn fitting(&self, bytes: usize) -> usize {
        let pages = || self.full.back().into_iter().chain([&self.open]);
        let count: usize = pages().map(|page| page.seqs.len()).sum();
        let key_bytes: usize = pages().map(|page| page.keys.len()).sum();
        // The capacity of a page is up to twice its length.
        bytes / (2 * (CHANGE_BYTES + key_bytes / count.max(1)))
    }

    /// Returns the seq after which the list has every change.
    pub(crate) fn forgotten(&self) -> Seq {
        self.forgotten
    }

    /// Records that changes up to `seq` may be missing.
    fn forget_up_to(&mut self, seq: Seq) {
        self.forgotten = self.forgotten.max(seq);
    }

    /// Returns the changes after `seq`, in order.
    pub(crate) fn after_seq(&self, seq: Seq) -> impl Iterator<Item = (Seq, Key)> {
        let first = self.full.partition_point(|page| page.last() <= seq);
        let changes = self.full.range(first..).chain([&self.open]).flat_map(Page::changes);
        changes.skip_while(move |(at, _)| *at <= seq).map(|(at, key)| (at, Key::new(key)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn by_count(count: usize) -> Retention {
        Retention { count, bytes: usize::MAX }
    }

    #[test]
    fn long_keys_are_bounded_by_their_memory() {
        let retention = Retention { count: 1 << 16, bytes: 1 << 20 };
        let mut recent = RecentChanges::default();
        for (seqs, key_bytes) in [(1..70_000, 5), (70_000..80_000, 1_000), (80_000..150_000, 40)] {
            for seq in seqs.clone() {
                recent.push(Seq(seq), &Key::new("k".repeat(key_bytes)), retention);
                assert!(recent.full_bytes <= retention.bytes && recent.open.heap_bytes() <= retention.bytes / 16);
            }
            assert_eq!(recent.full_bytes, recent.full.iter().map(Page::heap_bytes).sum::<usize>());
            let retained = recent.after_seq(Seq(0)).count();
            assert_eq!(recent.forgotten().0 + retained as u64, seqs.end - 1);
            assert!(retained >= recent.fitting(retention.bytes), "{retained} keys of {key_bytes} bytes");
        }
    }

    #[test]
    fn the_oldest_changes_are_dropped_and_duplicates_ignored() {
        let mut recent = RecentChanges::default();
        for seq in [1, 2, 3, 5, 4, 5, 8] {
            recent.push(Seq(seq), &Key::new(format!("k{seq}")), by_count(3));
        }
        assert_eq!(recent.after_seq(Seq(3)).map(|(seq, _)| seq.0).collect::<Vec<_>>(), vec![5, 8]);
        assert_eq!(recent.after_seq(Seq(0)).count(), 3);
        assert_eq!(recent.forgotten(), Seq(2), "3, 5 and 8 are retained");
    }

    #[test]
    fn every_change_after_the_forgotten_seq_is_retained() {
        let change = |number: u64| (Seq(3 * number), Key::new("ü".repeat(number as usize % 40) + &number.to_string()));
        for count in [1, 63, 64, 65, 200, 256] {
            let mut recent = RecentChanges::default();
            for last in 1..600 {
                let (seq, key) = change(last);
                recent.push(seq, &key, by_count(count));
                let forgotten = recent.forgotten().0 / 3;
                let known = (last - forgotten) as usize;
                assert!(
                    known >= count.min(last as usize) && known < count + 2 * count.div_ceil(PAGES),
                    "{count} {last}"
                );
                for after in [0, 3 * last / 2, 3 * last - 1, 3 * last] {
                    let wanted = (forgotten.max(after / 3) + 1..=last).map(change);
                    assert!(recent.after_seq(Seq(after)).eq(wanted), "{count} {last} {after}");
                }
            }
        }
    }

    #[test]
    fn memory_shrinks_after_long_keys_are_dropped() {
        let mut recent = RecentChanges::default();
        (1..2000).for_each(|seq| recent.push(Seq(seq), &Key::new("long".repeat(200)), by_count(1024)));
        (2000..5000).for_each(|seq| recent.push(Seq(seq), &Key::new(format!("k{seq}")), by_count(1024)));
        let bytes = |page: &Page| 8 * page.seqs.capacity() + 4 * page.lengths.capacity() + page.keys.capacity();
        assert!(recent.full.iter().chain([&recent.open]).map(bytes).sum::<usize>() <= 1024 * 24);
    }
}
