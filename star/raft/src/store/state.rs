//! The replica as `openraft` uses it: in memory, with snapshots on disk. After a start it is the latest snapshot, and
//! what the log holds beyond it is applied again once the leader says how far it is committed.

use std::{
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _};
use openraft::{
    RaftSnapshotBuilder,
    storage::{EntryResponder, RaftStateMachine},
    type_config::alias::SnapshotMetaOf,
};
use star_control::clock::PlaneClock;
use star_control::{CasOutcome, machine::Answer};
use tokio::sync::watch;

use super::{
    Kept, decoded,
    disk::{Change, Disk},
    encoded,
};
use crate::{
    replica::{Content, Replica},
    types::{Group, LogId, Membership, Snapshot, SnapshotMeta, StoreId, Types},
};

/// The replica and what wakes those who watch its documents. Clones share it.
#[derive(Clone)]
pub struct SharedReplica {
    me: StoreId,
    replica: Arc<Mutex<Replica>>,
    changes: watch::Sender<()>,
}

impl SharedReplica {
    /// The replica of this member, which knows nothing yet; it gives leases of at most `ttl_max`.
    pub fn new(me: StoreId, ttl_max: Duration) -> Self {
        let replica = Replica::new(me, ttl_max, PlaneClock::now());
        Self { me, replica: Arc::new(Mutex::new(replica)), changes: watch::Sender::new(()) }
    }

    /// Never held across an await.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Replica> {
        self.replica.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Becomes what a snapshot holds.
    fn restore(&self, content: Content) {
        *self.lock() = Replica::restored(self.me, PlaneClock::now(), content);
    }

    /// Touched after every change of a document.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }
}

/// The state machine.
pub struct StateStore {
    replica: SharedReplica,
    disk: Disk,
    latest: Latest,
}

impl StateStore {
    /// The state machine that starts as this snapshot.
    pub fn new(replica: SharedReplica, disk: Disk, snapshot: Option<Kept>) -> Result<Self, String> {
        if let Some((_, content)) = &snapshot {
            replica.restore(decoded(content)?);
        }
        Ok(Self { replica, disk, latest: Latest::new(snapshot) })
    }
}

/// Takes a snapshot of the replica as it was when this was made.
pub struct Builder {
    content: Content,
    meta: SnapshotMeta,
    disk: Disk,
    latest: Latest,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let kept = (self.meta.clone(), Bytes::from(encoded(&self.content)));
        keep(&self.disk, &self.latest, kept.clone()).await?;
        Ok(sent(kept))
    }
}

impl RaftStateMachine<Types> for StateStore {
    type SnapshotData = Bytes;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        let replica = self.replica.lock();
        Ok((replica.applied(), replica.membership().clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let answer = self.replica.lock().apply(PlaneClock::now(), entry);
            if matches!(answer, Some(Answer::Set(CasOutcome::Done(_)))) {
                self.replica.changes.send_replace(());
            }
            if let Some(responder) = responder {
                responder.send(answer);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let replica = self.replica.lock();
        let meta = SnapshotMeta::new(replica.applied(), replica.membership().clone());
        Builder { content: replica.content(), meta, disk: self.disk.clone(), latest: self.latest.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, bytes: Bytes) -> io::Result<()> {
        let meta = SnapshotMeta::new(meta.last_log_id, meta.last_membership.clone());
        let content = decoded(&bytes).map_err(io::Error::other)?;
        self.replica.restore(content);
        keep(&self.disk, &self.latest, (meta, bytes)).await?;
        self.replica.changes.send_replace(());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.latest.sent())
    }
}

/// The latest snapshot that is on disk.
#[derive(Clone, Debug)]
pub struct Latest(Arc<Mutex<Option<Kept>>>);

impl Latest {
    /// Starts with the snapshot that the store has, if any.
    pub fn new(kept: Option<Kept>) -> Self {
        Self(Arc::new(Mutex::new(kept)))
    }

    fn lock(&self) -> MutexGuard<'_, Option<Kept>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// In the library's words.
    pub fn sent(&self) -> Option<Snapshot> {
        self.lock().clone().map(sent)
    }
}

/// Writes a snapshot down, unless a later one is there. Whoever asks for the latest meanwhile has the one before, and does not wait
/// for the disk: in its turn stand entries that are to be applied.
pub async fn keep<G: Group>(disk: &Disk<G>, latest: &Latest, kept: Kept) -> io::Result<()> {
    disk.make(Change::Snapshot(kept.0.last_log_id, encoded(&kept))).await?;
    disk.durable().has(kept.0.last_log_id);
    let mut latest = latest.lock();
    if latest.as_ref().is_none_or(|(meta, _)| meta.last_log_id <= kept.0.last_log_id) {
        *latest = Some(kept);
    }
    Ok(())
}

/// A snapshot in the library's words.
pub fn sent((SnapshotMeta { last_log_id, last_membership, .. }, snapshot): Kept) -> Snapshot {
    Snapshot { meta: openraft::SnapshotMeta { last_log_id, last_membership }, snapshot }
}
