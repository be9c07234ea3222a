//! The results of requests that are named by a text, in seq order: bounded by number and by age.
//!
//! The age is each member's own clock, so at its very edge two members may differ, which is why a retry is only safe
//! within the configured age.

use std::{collections::VecDeque, hash::BuildHasher, time::Duration};

use hashbrown::HashTable;
use rustc_hash::FxBuildHasher;
use star_types::{ids::Seq, time::Time};

use crate::message::{DoneText, Outcome};

/// The results of the latest requests with a text.
#[derive(Debug, Default)]
pub(super) struct Texts {
    /// The results in seq order, each with the time when it came in here.
    order: VecDeque<(Time, DoneText)>,
    /// The number of evicted results. The `n`th result ever added is at `n - evicted` in `order`.
    evicted: u64,
    /// Maps a text to its result's `n`.
    numbers: HashTable<u64>,
}

fn hash(request: &str) -> u64 {
    FxBuildHasher.hash_one(request)
}

impl Texts {
    /// The result of a request, if it is remembered.
    pub(super) fn get(&self, request: &str) -> Option<Outcome> {
        let done = |number: &u64| &self.order[(number - self.evicted) as usize].1;
        self.numbers.find(hash(request), |number| done(number).request_id == request).map(|number| done(number).outcome)
    }

    /// Remembers a request unless its seq was added before, and forgets the oldest over `max`.
    pub(super) fn insert(&mut self, now: Time, done: DoneText, max: usize) {
        if self.order.back().is_none_or(|(_, last)| last.seq < done.seq) {
            let rehash = |number: &u64| hash(&self.order[(number - self.evicted) as usize].1.request_id);
            self.numbers.insert_unique(hash(&done.request_id), self.evicted + self.order.len() as u64, rehash);
            self.order.push_back((now, done));
        }
        while self.len() > max {
            self.evict_oldest();
        }
    }

    /// Forgets results older than `age_max`.
    pub(super) fn expire(&mut self, now: Time, age_max: Duration) {
        while self.order.front().is_some_and(|(since, _)| now.since(*since) > age_max) {
            self.evict_oldest();
        }
    }

    /// Forgets the results after `seq`: those writes may not be done after all.
    pub(super) fn cut_after(&mut self, seq: Seq) {
        while let Some((_, done)) = self.order.pop_back_if(|(_, last)| last.seq > seq) {
            self.unindex(&done, self.evicted + self.order.len() as u64);
        }
    }

    fn evict_oldest(&mut self) {
        if let Some((_, done)) = self.order.pop_front() {
            self.unindex(&done, self.evicted);
            self.evicted += 1;
        }
    }

    fn unindex(&mut self, done: &DoneText, number: u64) {
        if let Ok(entry) = self.numbers.find_entry(hash(&done.request_id), |known| *known == number) {
            entry.remove();
        }
    }

    /// How many are remembered.
    pub(super) fn len(&self) -> usize {
        self.order.len()
    }

    /// What was done after `seq`, in order.
    pub(super) fn after_seq(&self, seq: Seq) -> impl Iterator<Item = &DoneText> {
        self.order.range(self.order.partition_point(|(_, done)| done.seq <= seq)..).map(|(_, done)| done)
    }
}

#[cfg(test)]
mod tests {
    use star_types::Version;

    use super::*;

    fn done(seq: u64) -> DoneText {
        DoneText { seq: Seq(seq), request_id: format!("r{seq}").into(), outcome: Outcome::Written(Version(seq)) }
    }

    fn known(texts: &Texts) -> Vec<u64> {
        (0..100).filter(|seq| texts.get(&done(*seq).request_id).is_some()).collect()
    }

    #[test]
    fn the_oldest_go_by_number_and_age_and_the_latest_by_seq() {
        let mut texts = Texts::default();
        for seq in 1..=20 {
            texts.insert(Time(seq), done(seq), 10);
        }
        assert_eq!(known(&texts), (11..=20).collect::<Vec<_>>());
        texts.cut_after(Seq(17));
        assert_eq!(known(&texts), (11..=17).collect::<Vec<_>>());
        texts.expire(Time(20), Duration::from_nanos(6));
        assert_eq!(known(&texts), (14..=17).collect::<Vec<_>>());
        assert_eq!(texts.get(&done(15).request_id), Some(Outcome::Written(Version(15))));
        assert_eq!(texts.after_seq(Seq(15)).map(|done| done.seq.0).collect::<Vec<_>>(), vec![16, 17]);
        texts.insert(Time(21), done(18), 10);
        texts.insert(Time(21), done(16), 10);
        assert_eq!(known(&texts), (14..=18).collect::<Vec<_>>(), "an older one is known already");
    }
}
