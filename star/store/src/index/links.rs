//! What damage has done to the index as a whole: how many buckets were in use, and which continuation belongs to which bucket.
//!
//! One damaged link would cost all keys behind it, and one wrong number of buckets nearly all keys. But each key's hash says where
//! the key belongs, so the keys tell what the words said.

use std::sync::atomic::Ordering::Release;

use super::{Buckets, Extent, NEXT, Slot, Table};
use crate::memory::Memory;

/// Buckets that are asked for their keys, and possible ends of those in use, at most: where the number of buckets is in doubt.
const ASKED_MAX: u64 = 4096;
const ENDS_MAX: usize = 16;

/// The buckets in use, by what the file says if that can be, else by where the keys are. `hash_of` is the hash of a slot's key, if
/// there is a key. Buckets beyond `written` are zero, and are not read.
pub(crate) fn find_extent(
    memory: &Memory,
    table: &Table,
    written: Buckets,
    hash_of: impl Fn(Slot) -> Option<u64>,
) -> Extent {
    let (said, by_slots) = (Extent::load(memory), Extent::recovered(memory, table, written));
    if said == by_slots {
        return said;
    }
    let taken = (0..written.homes).rev().filter(|bucket| Table::taken(memory, *bucket).next().is_some());
    let ends = taken.take(ENDS_MAX).map(|last| Extent::of(last + 1));
    let candidates: Vec<Extent> = said.is_valid(table).then_some(said).into_iter().chain(ends).collect();
    let mut fits = vec![0; candidates.len()];
    for bucket in (0..written.homes).step_by((written.homes / ASKED_MAX).max(1) as usize) {
        for hash in Table::taken(memory, bucket).filter_map(&hash_of) {
            for (candidate, fits) in candidates.iter().zip(&mut fits) {
                *fits += u64::from(table.home_among(*candidate, hash) == bucket);
            }
        }
    }
    let best = fits.iter().copied().max().unwrap_or(0);
    // What the file says comes first, if it is as good as any.
    let found = candidates.into_iter().zip(fits).find(|(_, fits)| *fits == best);
    found.map_or(by_slots, |(extent, _)| extent)
}

/// The links of a file that nobody writes, as far as they are not what they should be.
#[derive(Debug, Default)]
pub(crate) struct Links {
    /// Buckets whose link leads into the chain of another bucket.
    wrong: Vec<u64>,
    /// Continuations that no chain has, each with the bucket whose keys it holds. A writer that is killed while it adds a key leaves
    /// such a one too, and so does one that is killed before a bucket comes into use.
    lost: Vec<(u64, u64)>,
}

impl Links {
    pub(crate) fn check(
        memory: &Memory,
        table: &Table,
        (extent, written): (Extent, Buckets),
        hash_of: impl Fn(Slot) -> Option<u64>,
    ) -> Self {
        let mut links = Self::default();
        let mut linked = vec![false; table.overflow as usize];
        let homes = |bucket: u64| {
            let hashes = Table::taken(memory, bucket).filter_map(&hash_of);
            hashes.map(|hash| table.home_among(extent, hash)).collect::<Vec<u64>>()
        };
        for home in 0..extent.used() {
            let mut bucket = home;
            while let Some(next) = table.next(memory, bucket) {
                let (homes, linked) = (homes(next), &mut linked[(next - table.buckets) as usize]);
                if *linked || !homes.is_empty() && !homes.contains(&home) {
                    links.wrong.push(bucket);
                    break;
                }
                *linked = true;
                bucket = next;
            }
        }
        let lost =
            (0..written.overflow).filter(|number| !linked[*number as usize]).map(|number| table.buckets + number);
        links.lost.extend(lost.filter_map(|bucket| Some((*homes(bucket).first()?, bucket))));
        links
    }

    /// Makes the links right. Killed at any moment, it leaves what can be mended again.
    pub(crate) fn mend(&self, memory: &Memory, table: &Table) {
        let link = |bucket: u64, to: u64| memory.store(Table::at_word(bucket) + NEXT, to, Release);
        self.wrong.iter().for_each(|bucket| link(*bucket, 0));
        for (home, bucket) in &self.lost {
            link(*bucket, 0);
            let mut last = *home;
            while let Some(next) = table.next(memory, last) {
                last = next;
            }
            link(last, bucket - table.buckets + 1);
        }
    }

    /// Calls `visit` for each taken slot of a bucket and its continuations, as they are once the links are mended.
    pub(crate) fn each(&self, memory: &Memory, table: &Table, home: u64, mut visit: impl FnMut(Slot)) {
        let mut bucket = home;
        loop {
            Table::taken(memory, bucket).for_each(&mut visit);
            match table.next(memory, bucket).filter(|_| !self.wrong.contains(&bucket)) {
                Some(next) => bucket = next,
                None => break,
            }
        }
        let lost = self.lost.iter().filter(|(of, _)| *of == home);
        lost.for_each(|(_, bucket)| Table::taken(memory, *bucket).for_each(&mut visit));
    }
}
