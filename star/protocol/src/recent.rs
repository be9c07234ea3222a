//! Which keys were changed lately, in seq order: what a server that was away for a short while has to get.

use std::collections::VecDeque;

use star_core::{ids::Seq, key::Key};

/// Changes are forgotten a page at a time, and so many pages hold all that must be known.
const PAGES: usize = 64;

/// The latest committed changes of one star, bounded by number.
#[derive(Debug, Default)]
pub(crate) struct Recent {
    /// Each key at the seq of a change of it; the last change of a key is always among these and `open`.
    full: VecDeque<Page>,
    open: Page,
    /// The seq of the latest change.
    last: Seq,
    /// Every change after this seq is known.
    forgotten: Seq,
}

/// Changes that follow each other. Every write adds one and few are ever read, so they take as few lines of memory as they can.
#[derive(Debug, Default)]
struct Page {
    seqs: Vec<Seq>,
    /// Bytes of each key.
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

    fn clear(&mut self) {
        // Room that long keys took once is not kept for ever.
        self.keys.shrink_to(2 * self.keys.len());
        self.seqs.clear();
        self.lengths.clear();
        self.keys.clear();
    }
}

impl Recent {
    /// Knows of no change up to `forgotten`.
    pub(crate) fn after(forgotten: Seq) -> Self {
        Self { forgotten, ..Self::default() }
    }

    /// Notes a change, the latest in seq order. The last `count` stay known, which is at least 1, and less than two pages more.
    pub(crate) fn push(&mut self, seq: Seq, key: &Key, count: usize) {
        if self.last >= seq {
            return; // Known from another member.
        }
        self.last = seq;
        self.open.seqs.push(seq);
        self.open.lengths.push(key.len() as u32);
        self.open.keys.push_str(key.as_str());
        if self.open.seqs.len() >= count.div_ceil(PAGES) {
            self.turn_page(count);
        }
    }

    fn turn_page(&mut self, count: usize) {
        let has_enough = self.full.len() * self.open.seqs.len() >= count;
        let mut next = self.full.pop_front_if(|_| has_enough).unwrap_or_default();
        self.forget_up_to(next.last());
        next.clear();
        self.full.push_back(std::mem::replace(&mut self.open, next));
    }

    /// Every change after this seq is known.
    pub(crate) fn forgotten(&self) -> Seq {
        self.forgotten
    }

    /// Not every change up to `seq` is known.
    pub(crate) fn forget_up_to(&mut self, seq: Seq) {
        self.forgotten = self.forgotten.max(seq);
    }

    /// The changes after `seq`, in order.
    pub(crate) fn after_seq(&self, seq: Seq) -> impl Iterator<Item = (Seq, Key)> {
        let first = self.full.partition_point(|page| page.last() <= seq);
        let changes = self.full.range(first..).chain([&self.open]).flat_map(Page::changes);
        changes.skip_while(move |(at, _)| *at <= seq).map(|(at, key)| (at, Key::new(key)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_changes_go_and_nothing_comes_twice() {
        let mut recent = Recent::default();
        for seq in [1, 2, 3, 5, 4, 5, 8] {
            recent.push(Seq(seq), &Key::new(format!("k{seq}")), 3);
        }
        assert_eq!(recent.after_seq(Seq(3)).map(|(seq, _)| seq.0).collect::<Vec<_>>(), vec![5, 8]);
        assert_eq!(recent.after_seq(Seq(0)).count(), 3);
        assert_eq!(recent.forgotten(), Seq(2), "of 3, 5 and 8 all is known");
    }

    #[test]
    fn all_that_is_not_said_to_be_forgotten_is_known() {
        let change = |number: u64| (Seq(3 * number), Key::new("ü".repeat(number as usize % 40) + &number.to_string()));
        for count in [1, 63, 64, 65, 200, 256] {
            let mut recent = Recent::default();
            for last in 1..600 {
                let (seq, key) = change(last);
                recent.push(seq, &key, count);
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
    fn memory_follows_what_is_remembered() {
        let mut recent = Recent::default();
        (1..2000).for_each(|seq| recent.push(Seq(seq), &Key::new("long".repeat(200)), 1024));
        (2000..5000).for_each(|seq| recent.push(Seq(seq), &Key::new(format!("k{seq}")), 1024));
        let bytes = |page: &Page| 8 * page.seqs.capacity() + 4 * page.lengths.capacity() + page.keys.capacity();
        assert!(recent.full.iter().chain([&recent.open]).map(bytes).sum::<usize>() <= 1024 * 24);
    }
}
