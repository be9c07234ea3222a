//! The results of requests that are named by a text, in seq order: bounded by number and by age.
//!
//! The age is each member's own clock, so at its very edge two members may differ, which is why a retry is only safe
//! within the configured age.

use std::{hash::BuildHasher, time::Duration};

use rustc_hash::FxBuildHasher;
use star_core::{
    ids::Seq,
    replication::result_cache::{CachedResult, ResultCache},
    time::Time,
};

use crate::message::{DoneText, Outcome};

/// The results of the latest requests with a text.
#[derive(Debug, Default)]
pub(super) struct Texts(ResultCache<Timed>);

/// A request, with the time when it came in here.
#[derive(Debug)]
struct Timed {
    since: Time,
    done: DoneText,
}

impl CachedResult for Timed {
    type Id = str;

    fn seq(&self) -> Seq {
        self.done.seq
    }

    fn id(&self) -> &str {
        &self.done.request_id
    }

    fn hash(id: &str) -> Option<u64> {
        Some(FxBuildHasher.hash_one(id))
    }

    fn is_same(one: &str, other: &str) -> bool {
        one == other
    }
}

impl Texts {
    /// The result of a request, if it is remembered.
    pub(super) fn get(&self, request: &str) -> Option<Outcome> {
        self.0.get(request).map(|timed| timed.done.outcome)
    }

    /// Remembers a request, the latest in seq order, and forgets the oldest over `max`.
    pub(super) fn insert(&mut self, now: Time, done: DoneText, max: usize) {
        self.0.push(Timed { since: now, done });
        while self.len() > max {
            self.0.pop();
        }
    }

    /// Forgets results older than `age_max`.
    pub(super) fn expire(&mut self, now: Time, age_max: Duration) {
        while self.0.order().front().is_some_and(|oldest| now.since(oldest.since) > age_max) {
            self.0.pop();
        }
    }

    /// Forgets the results after `seq`: those writes may not be done after all.
    pub(super) fn cut_after(&mut self, seq: Seq) {
        self.0.cut_after(seq);
    }

    /// How many are remembered.
    pub(super) fn len(&self) -> usize {
        self.0.order().len()
    }

    /// What was done after `seq`, in order.
    pub(super) fn after_seq(&self, seq: Seq) -> impl Iterator<Item = &DoneText> {
        self.0.after_seq(seq).map(|timed| &timed.done)
    }
}

#[cfg(test)]
mod tests {
    use star_core::Version;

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
