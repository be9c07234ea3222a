//! Tracks which disks must have every acknowledged write of a shard, although faults damage some. That separates the loss of one disk,
//! which Star must survive, from the loss of every copy of a write.

use std::collections::{BTreeMap, BTreeSet};

use star_control::ClusterState;
use star_core::ids::{Incarnation, ServerId, StarId};

/// The intact copies of all shards.
#[derive(Debug, Default)]
pub(super) struct IntactCopies {
    /// The holders of each shard's last view with enough copies, and later ones, except those whose disks were damaged since.
    servers: BTreeMap<StarId, BTreeSet<ServerId>>,
    /// The last incarnation of each server whose data a fault has damaged. A later one is a holder only with a complete copy.
    damaged: BTreeMap<ServerId, Incarnation>,
    /// When each shard last lost its history, in the world's time.
    began: BTreeMap<StarId, u64>,
}

impl IntactCopies {
    /// Records a new cluster document.
    pub(super) fn record_views(&mut self, state: &ClusterState) {
        let is_intact = |id: &ServerId| {
            let registered = state.server(*id).map(|server| server.incarnation);
            self.damaged.get(id).is_none_or(|damaged| Some(*damaged) < registered)
        };
        for view in &state.stars {
            let servers = self.servers.entry(view.star).or_default();
            // Only a short view keeps the copies of earlier members current. One without members changes no copy.
            if !state.lacks_copies(view) && !view.members.is_empty() {
                servers.clear();
            }
            servers.extend(view.holders().filter(is_intact));
        }
    }

    /// Records that a fault has destroyed or damaged what this incarnation of a server has stored.
    pub(super) fn record_damage(&mut self, id: ServerId, incarnation: Incarnation) {
        self.damaged.insert(id, incarnation);
        for servers in self.servers.values_mut() {
            servers.remove(&id);
        }
    }

    /// Records that a shard continues without its earlier copies. `lost_history_at`: the time, if it may also lack their writes.
    pub(super) fn forget(&mut self, star: StarId, lost_history_at: Option<u64>) {
        self.servers.remove(&star);
        self.began.extend(lost_history_at.map(|now| (star, now)));
    }

    /// Returns whether any disk must have all acknowledged writes of a shard.
    pub(super) fn has_any(&self, star: StarId) -> bool {
        self.servers.get(&star).is_some_and(|servers| !servers.is_empty())
    }

    /// Returns whether no shard has an intact copy.
    pub(super) fn is_empty(&self) -> bool {
        self.servers.values().all(BTreeSet::is_empty)
    }

    /// Returns whether a fault has ever damaged the data of another server than `id`.
    pub(super) fn has_damage_besides(&self, id: ServerId) -> bool {
        self.damaged.keys().any(|other| *other != id)
    }

    /// Returns the time from which a shard's writes must not be lost.
    pub(super) fn began(&self, star: StarId) -> u64 {
        self.began.get(&star).copied().unwrap_or(0)
    }
}
