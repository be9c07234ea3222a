//! Limits how many values of its own clients a server holds uncommitted, and queues further ones until earlier ones commit.
//!
//! Without that limit, each member could fill up with stamped values that another one cannot take, and none would commit. No other server
//! knows of a queued write, so for the protocol it is a request that has not arrived yet.

#[cfg(test)]
mod tests;

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use star_core::{
    error::ErrorCode,
    message::ResponseBody,
    protocol::Effects,
    replication::requests::{Asker, NewWrite, charged_bytes},
    store::{Modified, Store},
    time::Time,
};

use crate::{
    config::NodeConfig,
    context::{Context, Io},
    message::{Message, Operation},
    node::StarNode,
    space::Allowance,
};

/// The queue takes as many writes as the store could place, and this many more. A longer one would only delay its writes.
const EXTRA_LENGTH: u64 = 64;

/// Longer than a failover, and shorter than a client's default timeout for one attempt.
const WAIT_MAX: Duration = Duration::from_secs(3);

#[derive(Debug)]
struct QueuedWrite {
    asker: Asker,
    write: NewWrite,
    allowance: Allowance,
    modified: Modified,
    since: Time,
}

/// The writes that wait, in the order of their arrival. A delete waits only for those before it.
#[derive(Debug, Default)]
pub(crate) struct WriteQueue {
    writes: VecDeque<QueuedWrite>,
    /// The sum of their charged bytes.
    bytes: u64,
    /// Replaces [`star_core::store::Space::placed_values_max`] in unit tests, whose store has no such limit.
    placed_values_max: Option<u64>,
}

impl WriteQueue {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Refuses a new request if the queue has reached a limit. So only one request exceeds that.
    pub(crate) fn refuse_if_full(&self, config: &NodeConfig, store: &impl Store) -> Option<ResponseBody> {
        let is_full = self.writes.len() as u64 >= self.placed_values_max(store).saturating_add(EXTRA_LENGTH)
            || self.bytes > config.assembly_bytes_max as u64;
        is_full.then(|| too_many_writes(config))
    }

    #[inline]
    fn placed_values_max(&self, store: &impl Store) -> u64 {
        self.placed_values_max.filter(|_| cfg!(test)).unwrap_or_else(|| store.placed_values_max())
    }

    fn push(&mut self, queued: QueuedWrite) {
        self.bytes += charged(&queued.write);
        self.writes.push_back(queued);
    }

    fn pop(&mut self) -> Option<QueuedWrite> {
        self.writes.pop_front().inspect(|queued| self.bytes -= charged(&queued.write))
    }
}

fn charged(write: &NewWrite) -> u64 {
    charged_bytes(write.value.len() as u32)
}

#[cold]
fn too_many_writes(config: &NodeConfig) -> ResponseBody {
    let text = format!(
        "the write was not applied: server {} has too many uncommitted writes for a store of its size. Try again with fewer at \
         once, or raise [store] entries_max",
        config.name
    );
    ResponseBody::error(ErrorCode::Overloaded, text)
}

impl<I: Io> Context<'_, I> {
    /// Returns whether a write fits this server's share of the values that a store can hold uncommitted.
    ///
    /// The shares add up to half: dirty marks need space too, and an origin may send its next writes before a member has seen the last
    /// ones commit.
    #[inline]
    fn has_share_for(&self, write: &NewWrite) -> bool {
        let servers = self.shared.cluster.as_ref().map_or(1, |cluster| cluster.servers.len() as u64);
        let own = self.shared.own.values;
        own == 0
            || (own + 1) * 2 * servers <= self.shared.write_queue.placed_values_max(self.store)
            || write.operation == Operation::Delete
    }

    /// Returns whether a new write must go to [`Self::enqueue`].
    #[inline]
    pub(crate) fn must_queue(&self, write: &NewWrite) -> bool {
        !self.shared.write_queue.writes.is_empty() || !self.has_share_for(write)
    }

    /// Queues a write. A full queue refuses it, unless it is part of a request that was admitted as a whole.
    #[cold]
    pub(crate) fn enqueue(&mut self, asker: Asker, mut write: NewWrite, allowance: Allowance, modified: Modified) {
        if !write.is_admitted
            && let Some(refusal) = self.shared.write_queue.refuse_if_full(self.config, self.store)
        {
            return self.reject_write(asker, &write, &refusal);
        }
        // The value is a slice of a connection's buffer, and would keep all of that allocated.
        write.value = Bytes::copy_from_slice(&write.value);
        self.shared.write_queue.push(QueuedWrite { asker, write, allowance, modified, since: self.now });
    }
}

impl<S: Store> StarNode<S> {
    /// Starts the queued writes that fit this server's share now. Returns whether there were any.
    #[inline]
    pub(crate) fn start_queued_writes<E: Effects<Message>>(&mut self, effects: &mut E) -> bool {
        let length = self.shared.write_queue.writes.len();
        while length > 0 && self.start_first_queued(effects).is_some() {}
        self.shared.write_queue.writes.len() < length
    }

    #[cold]
    fn start_first_queued<E: Effects<Message>>(&mut self, effects: &mut E) -> Option<()> {
        let star = self.shared.write_queue.writes.front()?.write.key.star(self.config.stars);
        let (replica, mut cx) = self.parts(star.0.into(), effects);
        if cx.shared.violation.is_some() || !cx.has_share_for(&cx.shared.write_queue.writes.front()?.write) {
            return None;
        }
        let QueuedWrite { asker, write, allowance, modified, .. } = cx.shared.write_queue.pop()?;
        match replica.refuse_write(&cx, &write) {
            Some(refusal) => cx.reject_write(asker, &write, &refusal),
            None => replica.start_write(&mut cx, asker, write, allowance, modified),
        }
        replica.verify(cx.shared);
        Some(())
    }

    /// Refuses the queued writes that have waited too long, or whose stars refuse new writes.
    pub(crate) fn expire_queued_writes<E: Effects<Message>>(&mut self, effects: &mut E) {
        for _ in 0..self.shared.write_queue.writes.len() {
            let Some(queued) = self.shared.write_queue.pop() else { break };
            let (replica, mut cx) = self.parts(queued.write.key.star(self.config.stars).0.into(), effects);
            let is_late = cx.now.since(queued.since) >= WAIT_MAX;
            match replica.refuse_write(&cx, &queued.write).or_else(|| is_late.then(|| too_many_writes(cx.config))) {
                Some(refusal) => cx.reject_write(queued.asker, &queued.write, &refusal),
                None => cx.shared.write_queue.push(queued),
            }
        }
    }
}
