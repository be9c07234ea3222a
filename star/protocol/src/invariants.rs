//! What always holds at one server, whatever happened; checked after every step in tests and in the simulator.
//! Real servers check those that take constant time, and stop if one fails: see [`Invariant`].
//!
//! What must hold between servers is checked by the simulator, which sees them all.

mod runtime;

use star_core::{
    ids::{Epoch, Seq, ServerId, StarId},
    store::Store,
};

pub(crate) use self::runtime::Watermarks;
pub use self::runtime::{Invariant, Violation};
use crate::{
    context::{OwnWrites, Shared},
    replica::Replica,
};

/// What one server holds of one star, as far as the checks between servers need it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observation<'a> {
    /// The star.
    pub star: StarId,
    /// The epoch that the server acts in.
    pub epoch: Epoch,
    /// The epoch in which the history that it knows of the star began.
    pub founded: Epoch,
    /// The epoch in which the star went on last with what a store held; 0 if it never did.
    pub resumed: Epoch,
    /// Whether it has taken over the order of that epoch.
    pub installed: bool,
    /// Whether it answers reads while its lease lasts.
    pub serving: bool,
    /// The members of its view.
    pub members: &'a [ServerId],
    /// It has every stamp and value up to here.
    pub ready: Seq,
    /// What it has applied.
    pub committed: Seq,
    /// The last seq of the order with which it installed its view.
    pub base: Seq,
    /// Writes in its buffer.
    pub buffered: usize,
}

/// Checks the counters of a server against its replicas.
pub(crate) fn check_counters(shared: &Shared, replicas: &[Replica]) -> Result<(), String> {
    let mut held = OwnWrites::default();
    let writes = replicas.iter().flat_map(|one| one.buffer.values());
    writes.filter(|write| write.is_own).for_each(|write| held.add(&write.head));
    if held != shared.own {
        return Err(format!("buffer accounting: {held:?} are in flight, but the counters are {:?}", shared.own));
    }
    let held: usize = replicas.iter().map(|replica| replica.reads.assembling_bytes()).sum();
    let counted = shared.assembling_bytes;
    if held != counted {
        return Err(format!("{held} bytes of responses are being assembled, but the counter is {counted}"));
    }
    Ok(())
}

/// What is wrong with this replica, if anything.
pub(crate) fn check_replica<S: Store>(replica: &Replica, store: &S) -> Result<(), String> {
    let star = replica.star;
    let (committed, ready, last) = (replica.order.committed(), replica.order.ready(), replica.order.last());
    if !(committed <= ready && ready <= last) {
        return Err(format!("star {star}: committed {committed} <= ready {ready} <= last {last} does not hold"));
    }
    let mut changed = std::collections::BTreeMap::new();
    for (seq, stamp) in replica.order.iter_ready() {
        if !stamp.is_remembered() {
            continue;
        }
        let Some(write) = replica.buffer.get(&stamp.write).filter(|write| write.is_complete()) else {
            return Err(format!("star {star}: seq {seq} is ready, but its write {:?} is not here", stamp.write));
        };
        if stamp.effect().is_some() {
            changed.insert(&write.head.key, seq);
        }
    }
    replica.dirty.check(star, &changed, store)?;
    for write in replica.buffer.values() {
        let id = write.head.id;
        if let Some(seq) = write.seq
            && replica.order.get(seq).map(|stamp| stamp.write) != Some(id)
        {
            return Err(format!("star {star}: write {id:?} has seq {seq}, but the log does not have it there"));
        }
        // Its origin says it again in this epoch, or is gone and nobody ever will: then it would stay for good.
        if replica.installed && replica.view.is_stale(write) {
            return Err(format!(
                "the buffer drains: star {star}: write {id:?} has no stamp, came in epoch {} and is still here in \
                     epoch {}",
                write.epoch, replica.view.epoch
            ));
        }
    }
    if let Some(seq) = replica.reads.first_awaited()
        && seq <= committed
    {
        return Err(format!("star {star}: a read waits for seq {seq}, which is committed ({committed})"));
    }
    Ok(())
}
