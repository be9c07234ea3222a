//! What always holds at one server, whatever happened; checked after every step in tests and in the simulator.
//!
//! What must hold between servers is checked by the simulator, which sees them all.

use std::collections::BTreeMap;

use star_core::{
    ids::{Epoch, Seq, ServerId, StarId},
    store::Objects,
};

use super::replica::Replica;

/// What one server holds of one star, as far as the checks between servers need it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observation<'a> {
    /// The star.
    pub star: StarId,
    /// The epoch that the server acts in.
    pub epoch: Epoch,
    /// The epoch in which the history that it knows of the star began.
    pub founded: Epoch,
    /// Whether it has taken over the order of that epoch.
    pub installed: bool,
    /// Whether it answers reads while its lease lasts.
    pub serving: bool,
    /// The members of its view.
    pub members: &'a [ServerId],
    /// It holds every write up to here.
    pub ready: Seq,
    /// What it has applied.
    pub committed: Seq,
    /// All that was committed in the views before is not after this.
    pub base: Seq,
    /// Pending writes, and unfinished ones of its own clients.
    pub unfinished: usize,
}

/// What is wrong with a replica, if anything.
pub(crate) fn check<S: Objects>(replica: &Replica, store: &S, me: ServerId) -> Result<(), String> {
    let star = replica.star;
    if replica.committed != replica.log.base() {
        return Err(format!("shard {star}: committed {} is not where the log begins", replica.committed));
    }
    let mut changed = BTreeMap::new();
    for (seq, pending) in replica.log.iter() {
        let entry = &pending.entry;
        if !pending.is_complete() && seq != replica.log.last() {
            return Err(format!("shard {star}: seq {seq} lacks bytes, but there is more after it"));
        }
        if pending.received_bytes > entry.value_bytes || (entry.value_bytes > 0 && pending.place.is_none()) {
            return Err(format!("shard {star}: seq {seq} has value bytes but no space in the store"));
        }
        if entry.effect().is_some() {
            changed.insert(&entry.key, seq);
        }
        let is_own = entry.write.origin == me;
        if is_own && replica.own.get(&entry.write.number).is_some_and(|own| own.seq != Some(seq)) {
            return Err(format!(
                "shard {star}: own write {:?} is in the log at {seq}, but lacks that seq",
                entry.write
            ));
        }
    }
    replica.dirty.check(star, &changed, store)?;
    if replica.installed && replica.is_tail(me) && replica.committed != replica.ready() {
        return Err(format!("shard {star}: the tail has {} and has applied {}", replica.ready(), replica.committed));
    }
    let placed = |seq: &Seq| *seq > replica.committed && *seq <= replica.log.last();
    match replica.own.iter().find(|(_, own)| own.seq.is_some_and(|seq| !placed(&seq))) {
        Some((number, own)) => Err(format!("shard {star}: own write {number} is at {:?}, not pending", own.seq)),
        None => Ok(()),
    }
}
