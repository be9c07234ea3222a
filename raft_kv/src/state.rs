//! The machine as the library drives it: entries in, snapshots out.

use std::{
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _};
use openraft::{
    EntryPayload, RaftSnapshotBuilder, StoredMembership,
    storage::{EntryResponder, RaftStateMachine},
    type_config::alias::SnapshotMetaOf,
};
use serde::{Deserialize, Serialize};
use star_raft::{
    store::{Disk, Kept, Latest, decoded, encoded, keep, sent},
    types::{Entry, Group, LogId, Membership, Site, Snapshot, SnapshotMeta, StoreId},
};
use tokio::sync::Notify;

use crate::machine::{Batch, Machine, Outcome};

openraft::declare_raft_types!(
    /// The group that replicates objects.
    pub(crate) Objects:
        D = Batch,
        R = Vec<Outcome>,
        NodeId = StoreId,
        Node = Site,
);

impl Group for Objects {
    type State = State;

    const NAME: &'static str = "key-value store";
    const FILE: &'static str = "objects.redb";
    const DISK_THREAD: &'static str = "raft-disk";
    const GOES_AHEAD: bool = false;
}

/// What a snapshot holds.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Content {
    applied: Option<LogId>,
    membership: Membership,
    machine: Machine,
}

/// A snapshot is due after so many entries, or so many bytes of them: the log is in memory. Where the machine holds more than
/// that, after as many as it holds: a snapshot writes all of it down.
const SNAPSHOT_ENTRIES: u64 = 10_000;
const SNAPSHOT_BYTES: u64 = 64 << 20;

/// The machine at one server. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct SharedMachine {
    content: Arc<Mutex<Content>>,
    /// Entries and bytes that were applied since a snapshot was asked for.
    grown: Arc<Mutex<(u64, u64)>>,
    snapshot_due: Arc<Notify>,
}

impl SharedMachine {
    pub(crate) fn new(capacity_bytes: u64) -> Self {
        let membership = StoredMembership::default();
        let content = Content { applied: None, membership, machine: Machine::new(capacity_bytes) };
        Self { content: Arc::new(Mutex::new(content)), grown: Arc::default(), snapshot_due: Arc::default() }
    }

    /// Looks at the machine.
    pub(crate) fn look<T>(&self, look: impl FnOnce(&Machine) -> T) -> T {
        look(&self.content().machine)
    }

    /// The last entry that was applied.
    pub(crate) fn applied(&self) -> Option<LogId> {
        self.content().applied
    }

    fn content(&self) -> MutexGuard<'_, Content> {
        self.content.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the log is so long that a snapshot should take the place of its beginning.
    pub(crate) async fn snapshot_due(&self) {
        self.snapshot_due.notified().await;
    }

    /// Applies a committed entry, and returns the outcomes of its writes.
    fn apply(&self, entry: Entry<Objects>) -> Vec<Outcome> {
        let mut content = self.content();
        content.applied = Some(entry.log_id);
        let (bytes, outcomes) = match entry.payload {
            EntryPayload::Blank => (0, Vec::new()),
            EntryPayload::Normal(batch) => (batch.bytes(), content.machine.apply(batch)),
            EntryPayload::Membership(membership) => {
                content.membership = StoredMembership::new(Some(entry.log_id), membership);
                (0, Vec::new())
            }
        };
        self.grow((1, bytes), content.machine.held());
        outcomes
    }

    /// So much was applied, and the machine holds `held` objects and bytes of them.
    fn grow(&self, (entries, bytes): (u64, u64), held: (u64, u64)) {
        let mut grown = self.grown.lock().unwrap_or_else(PoisonError::into_inner);
        *grown = (grown.0 + entries, grown.1 + bytes);
        if grown.0 >= SNAPSHOT_ENTRIES.max(held.0) || grown.1 >= SNAPSHOT_BYTES.max(held.1) {
            *grown = (0, 0);
            self.snapshot_due.notify_one();
        }
    }
}

/// The state machine.
pub(crate) struct State {
    machine: SharedMachine,
    disk: Disk<Objects>,
    latest: Latest,
}

impl State {
    /// The state machine that starts as this snapshot.
    pub(crate) fn new(machine: SharedMachine, disk: Disk<Objects>, snapshot: Option<Kept>) -> Result<Self, String> {
        if let Some((_, content)) = &snapshot {
            *machine.content() = decoded(content)?;
        }
        Ok(Self { machine, disk, latest: Latest::new(snapshot) })
    }
}

/// Takes a snapshot of the machine as it was when this was made.
pub(crate) struct Builder {
    content: Content,
    meta: SnapshotMeta,
    disk: Disk<Objects>,
    latest: Latest,
}

impl RaftSnapshotBuilder<Objects> for Builder {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let kept = (self.meta.clone(), Bytes::from(encoded(&self.content)));
        keep(&self.disk, &self.latest, kept.clone()).await?;
        Ok(sent(kept))
    }
}

impl RaftStateMachine<Objects> for State {
    type SnapshotData = Bytes;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        let content = self.machine.content();
        Ok((content.applied, content.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Objects>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let outcomes = self.machine.apply(entry);
            if let Some(responder) = responder {
                responder.send(outcomes);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let content = self.machine.content().clone();
        let meta = SnapshotMeta::new(content.applied, content.membership.clone());
        Builder { content, meta, disk: self.disk.clone(), latest: self.latest.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Objects>, bytes: Bytes) -> io::Result<()> {
        let meta = SnapshotMeta::new(meta.last_log_id, meta.last_membership.clone());
        let content: Content = decoded(&bytes).map_err(io::Error::other)?;
        keep(&self.disk, &self.latest, (meta, bytes)).await?;
        *self.machine.content() = content;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.latest.sent())
    }
}
