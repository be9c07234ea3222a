//! Caches the results of recent writes by request id, so that a retried write takes effect only once.
//!
//! Every member of a star keeps the same cache: entries are added in seq order, and the oldest are evicted first.

use std::collections::VecDeque;

use hashbrown::HashTable;

use crate::ids::Seq;

/// An entry of a [`ResultCache`].
pub trait CachedResult {
    /// The type of a request id.
    type Id: ?Sized;

    /// Returns the request's position in the star's log.
    fn seq(&self) -> Seq;

    /// Returns the request's id.
    fn id(&self) -> &Self::Id;

    /// Hashes an id. Returns `None` for requests that are never retried.
    fn hash(id: &Self::Id) -> Option<u64>;

    /// Whether two ids name the same request.
    fn is_same(one: &Self::Id, other: &Self::Id) -> bool;
}

/// The results of the latest requests, in seq order and indexed by request id.
#[derive(Debug)]
pub struct ResultCache<T> {
    /// The entries, in seq order.
    order: VecDeque<T>,
    /// The number of evicted entries. The `n`th entry ever added is at `n - evicted` in `order`.
    evicted: u64,
    /// Maps an id to its entry's `n`. Ids are unique.
    numbers: HashTable<u64>,
}

impl<T> Default for ResultCache<T> {
    fn default() -> Self {
        Self { order: VecDeque::new(), evicted: 0, numbers: HashTable::new() }
    }
}

impl<T: CachedResult> ResultCache<T> {
    /// Returns the cached result of a request.
    pub fn get(&self, id: &T::Id) -> Option<&T> {
        let entry = |number: u64| &self.order[(number - self.evicted) as usize];
        let number = self.numbers.find(T::hash(id)?, |number| T::is_same(entry(*number).id(), id))?;
        Some(entry(*number))
    }

    /// Appends a result. Ignores one whose seq is not after the last entry's, because it was added before.
    pub fn push(&mut self, result: T) {
        if self.order.back().is_some_and(|last| last.seq() >= result.seq()) {
            return;
        }
        let order = &self.order;
        let evicted = self.evicted;
        let number = evicted + order.len() as u64;
        let rehash = |number: &u64| T::hash(order[(*number - evicted) as usize].id()).unwrap_or(0);
        if let Some(hash) = T::hash(result.id()) {
            self.numbers.insert_unique(hash, number, rehash);
        }
        self.order.push_back(result);
    }

    /// Evicts the oldest entry and returns it.
    pub fn pop(&mut self) -> Option<T> {
        let result = self.order.pop_front()?;
        self.unindex(&result, self.evicted);
        self.evicted += 1;
        Some(result)
    }

    /// Removes the results after `seq`, whose writes may never commit.
    pub fn cut_after(&mut self, seq: Seq) {
        while let Some(result) = self.order.pop_back_if(|last| last.seq() > seq) {
            self.unindex(&result, self.evicted + self.order.len() as u64);
        }
    }

    fn unindex(&mut self, result: &T, number: u64) {
        if let Some(hash) = T::hash(result.id())
            && let Ok(entry) = self.numbers.find_entry(hash, |known| *known == number)
        {
            entry.remove();
        }
    }

    /// Returns the entries, oldest first.
    pub fn order(&self) -> &VecDeque<T> {
        &self.order
    }

    /// Iterates over the results after `seq`, in order.
    pub fn after_seq(&self, seq: Seq) -> impl Iterator<Item = &T> {
        self.order.range(self.order.partition_point(|result| result.seq() <= seq)..)
    }
}
