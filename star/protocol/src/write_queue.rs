//! Limits how many values of its own clients a server holds uncommitted, and queues further ones until earlier ones commit.
//!
//! Without that limit, each member could fill up with stamped values that another one cannot take, and none would commit. No other server
//! knows of a queued write, so for the protocol it is a request that has not arrived yet.

#[cfg(test)]
mod tests;

use std::{collections::VecDeque, time::Duration};

use star_types::{
    error::ErrorCode,
    message::ResponseBody,
    replication::requests::{Asker, NewWrite, charged_bytes},
    store::{Modified, Store},
    time::Time,
};

use crate::{config::NodeConfig, space::Allowance};

/// The queue takes as many writes as the store could place, and this many more. A longer one would only delay its writes.
const EXTRA_LENGTH: u64 = 64;

/// Longer than a failover, and shorter than a client's default timeout for one attempt.
const WAIT_MAX: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct QueuedWrite {
    pub(crate) asker: Asker,
    pub(crate) write: NewWrite,
    pub(crate) allowance: Allowance,
    pub(crate) modified: Modified,
    pub(crate) since: Time,
}

impl QueuedWrite {
    pub(crate) fn is_late(&self, now: Time) -> bool {
        now.since(self.since) >= WAIT_MAX
    }
}

/// The writes that wait, in the order of their arrival. A delete waits only for those before it.
#[derive(Debug, Default)]
pub(crate) struct WriteQueue {
    writes: VecDeque<QueuedWrite>,
    /// The sum of their charged bytes.
    bytes: u64,
    /// Replaces [`star_types::store::Space::placed_values_max`] in unit tests, whose store has no such limit.
    placed_values_max: Option<u64>,
}

impl WriteQueue {
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.writes.len()
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    pub(crate) fn front(&self) -> Option<&NewWrite> {
        self.writes.front().map(|queued| &queued.write)
    }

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
    pub(crate) fn placed_values_max(&self, store: &impl Store) -> u64 {
        self.placed_values_max.filter(|_| cfg!(test)).unwrap_or_else(|| store.placed_values_max())
    }

    pub(crate) fn push(&mut self, queued: QueuedWrite) {
        self.bytes += charged(&queued.write);
        self.writes.push_back(queued);
    }

    pub(crate) fn pop(&mut self) -> Option<QueuedWrite> {
        self.writes.pop_front().inspect(|queued| self.bytes -= charged(&queued.write))
    }
}

fn charged(write: &NewWrite) -> u64 {
    charged_bytes(write.value.len() as u32)
}

#[cold]
pub(crate) fn too_many_writes(config: &NodeConfig) -> ResponseBody {
    let text = format!(
        "the write was not applied: server {} has too many uncommitted writes for a store of its size. Try again with fewer at \
         once, or raise [store] entries_max",
        config.name
    );
    ResponseBody::error(ErrorCode::Overloaded, text)
}
