//! A resumable cursor over the keys of the store, for background work in small steps. The store may change between two steps.

use std::sync::Arc;

use compact_str::CompactString;
use star_core::{
    Key, StarId,
    store::{Availability, KeyScan},
};
use star_journal::{Interval, KeyRange, Record};

use crate::{
    eviction::cold::ColdKeys,
    table::{SortedKeys, keys_in_order},
};

/// The number of cold keys that are read at a time.
const PAGE_KEYS: usize = 1024;

/// Which keys a walk needs. It always visits the resident ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    Resident,
    /// Also the cold keys of the stars that have cold values in the value log.
    Values,
    AllKeys,
}

#[derive(Debug)]
pub(crate) enum Step {
    Resident(Key),
    Cold(Key, Record),
    /// The next keys are being read from disk. The server gets a turn when they are there.
    Pending,
    End,
}

/// A position among the keys: star by star, and in order within a star.
#[derive(Debug, Default)]
pub(crate) struct Walk {
    star: u16,
    after: Option<CompactString>,
    /// Set if the walk ends with its first star.
    is_one_star: bool,
    /// The next cold keys, and the generation of their index.
    page: Option<(u64, Arc<Interval>)>,
    /// The last star whose remaining cold keys were skipped, because they are unreadable.
    skipped: Option<u16>,
}

impl Walk {
    /// Returns the position behind a key, which need not exist.
    pub(crate) fn after(key: &Key, stars: u16) -> Self {
        Self { star: key.star(stars).0, after: Some(key.as_str().into()), ..Self::default() }
    }

    /// Returns a walk over the keys of one star.
    pub(super) fn of_star(star: StarId) -> Self {
        Self { star: star.0, is_one_star: true, ..Self::default() }
    }

    /// Returns whether it has missed keys, because an index is damaged.
    pub(super) fn has_skipped(&self) -> bool {
        self.skipped.is_some()
    }

    /// Returns whether a key of this star is at or before its position.
    pub(super) fn has_passed(&self, star: StarId, key: &Key) -> bool {
        (star.0, Some(key.as_str())) <= (self.star, self.after.as_deref())
    }

    /// Returns the next key. A key that exists throughout the walk is returned exactly once.
    pub(crate) fn next(&mut self, keys: &SortedKeys, cold: &ColdKeys, reach: Reach) -> Step {
        while usize::from(self.star) < keys.len() {
            let star = StarId(self.star);
            let has_cold = match reach {
                Reach::Resident => false,
                Reach::Values => cold.has_values(star),
                Reach::AllKeys => cold.has_cold_keys(star),
            };
            let position = self.after.as_deref().map_or_default(KeyRange::successor);
            if !has_cold || self.skipped == Some(self.star) {
                self.page = None;
            } else if !self.fetch_page(cold, &position) {
                return Step::Pending;
            }
            let resident = keys_in_order(keys, star, "", self.after.as_deref()).next();
            let next_cold = self.page.as_ref().and_then(|(_, page)| page.from(&position).first());
            match (resident, next_cold) {
                (_, Some((key, record))) if resident.is_none_or(|resident| key.as_str() < resident) => {
                    self.after = Some(key.clone());
                    if !cold.is_changed(star, key) {
                        return Step::Cold(Key::new(key.clone()), record.clone());
                    }
                }
                (Some(key), _) => {
                    self.after = Some(key.into());
                    return Step::Resident(Key::new(key));
                }
                (None, _) => {
                    self.star = if self.is_one_star { u16::MAX } else { self.star + 1 };
                    self.after = None;
                    self.page = None;
                }
            }
        }
        Step::End
    }

    /// Makes the page contain `position`, unless the index is unreadable there. Returns false if it is being read.
    fn fetch_page(&mut self, cold: &ColdKeys, position: &[u8]) -> bool {
        let star = StarId(self.star);
        let generation = cold.generation_of(star);
        if self.page.as_ref().is_some_and(|(read_in, page)| *read_in == generation && page.range.contains(position)) {
            return true;
        }
        let availability = cold.fetch_scan(&KeyScan::of_star(star, "", self.after.as_deref(), PAGE_KEYS));
        let page = cold.fetched_interval(star, position).filter(|_| availability == Availability::Ready);
        self.page = page.map(|page| (generation, Arc::clone(page)));
        if self.page.is_none() && availability != Availability::Pending {
            self.skipped = Some(self.star);
        }
        availability != Availability::Pending
    }
}
