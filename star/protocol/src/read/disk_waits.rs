//! Holds the reads that wait for the disk: for a key in the key index, an evicted value, or a chunk.

use std::{collections::BTreeMap, mem};

use star_core::{
    collections::Set,
    ids::{Epoch, ServerId},
    key::Key,
    replication::requests::Asker,
    store::{Availability, Store},
};

use super::Read;
use crate::{cold_keys::fetch_key, objects::Assembly};

/// The reads of one star that wait for the disk.
#[derive(Debug, Default)]
pub(crate) struct DiskWaits {
    reads: Vec<Read>,
    /// At the leader: other servers' reads, each with the epoch in which it came.
    remote: BTreeMap<(ServerId, u64), (Epoch, Key)>,
    assemblies: Vec<Assembly>,
}

impl DiskWaits {
    /// Returns a read whose key is in memory, and keeps one whose key is being read. Fails if the key is unreadable.
    #[inline]
    pub(super) fn with_key(&mut self, store: &impl Store, read: Read) -> Result<Option<Read>, Asker> {
        match fetch_key(store, &read.key, true) {
            Availability::Ready => return Ok(Some(read)),
            Availability::Pending => self.reads.push(read),
            _ => return Err(read.asker),
        }
        Ok(None)
    }

    /// Returns whether the key of another server's read is in memory, and keeps the read if the key is being read. With an unreadable
    /// key, this leader leaves the star, and that server asks the next one.
    pub(super) fn has_remote_key(
        &mut self,
        store: &impl Store,
        read: (ServerId, u64),
        epoch: Epoch,
        key: &Key,
    ) -> bool {
        let availability = fetch_key(store, key, true);
        if availability == Availability::Pending {
            self.remote.insert(read, (epoch, key.clone()));
        }
        availability == Availability::Ready
    }

    pub(super) fn await_value(&mut self, read: Read) {
        self.reads.push(read);
    }

    pub(super) fn await_chunk(&mut self, assembly: Assembly) {
        self.assemblies.push(assembly);
    }

    /// Removes and returns the reads that wait for these keys or their values.
    pub(super) fn take_fetched(&mut self, keys: &Set<Key>) -> Vec<Read> {
        self.reads.extract_if(.., |read| keys.contains(&read.key)).collect()
    }

    /// Removes the reads of other servers, and returns those of this epoch.
    pub(super) fn take_remote(&mut self, epoch: Epoch) -> impl Iterator<Item = ((ServerId, u64), Key)> + use<> {
        mem::take(&mut self.remote)
            .into_iter()
            .filter_map(move |(read, (of, key))| (of == epoch).then_some((read, key)))
    }

    /// Removes and returns the reads of clients that wait for a key or a value.
    pub(super) fn take_reads(&mut self) -> Vec<Read> {
        mem::take(&mut self.reads)
    }

    pub(super) fn take_assemblies(&mut self) -> Vec<Assembly> {
        mem::take(&mut self.assemblies)
    }

    /// Returns the number of reads of clients that wait for a key or a value.
    pub(super) fn read_count(&self) -> usize {
        self.reads.len()
    }

    /// Returns whether no client waits.
    pub(crate) fn is_idle(&self) -> bool {
        self.reads.is_empty() && self.assemblies.is_empty()
    }

    /// Returns the final size of the responses that are being assembled.
    pub(crate) fn assembling_bytes(&self) -> usize {
        self.assemblies.iter().map(Assembly::wanted_bytes).sum()
    }
}
