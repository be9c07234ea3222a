//! Sends a server's damaged snapshot to all other servers while its star (shard) has no members, and collects theirs.
//!
//! The owner sends one piece at a time, and repeats it until it is acknowledged.

use std::collections::BTreeMap;

use bytes::Bytes;

use star_types::{
    ClusterState, View,
    ids::{Epoch, Incarnation, ServerId},
    time::Time,
    view::LogEnd,
};

use crate::{config::NodeConfig, context::Facts, journal::DamagedSnapshot, message::Body, retransmit::Backoff};

/// The least size of a piece, unless it is the last one.
const PIECE_BYTES_MIN: usize = 256;

/// The damaged snapshots of one star, each encoded as a [`DamagedSnapshot`].
#[derive(Debug, Default)]
pub(crate) struct DamagedSnapshots {
    own: Option<Bytes>,
    sending: BTreeMap<ServerId, Sending>,
    received: BTreeMap<ServerId, Received>,
    /// The goal that a merge has last failed to reach. New data clears it.
    unreached: Option<LogEnd>,
}

#[derive(Debug)]
struct Sending {
    /// The receiver's incarnation, and the epoch of the view. After a change of either, it may have dropped what it had.
    to: (Incarnation, Epoch),
    acknowledged: usize,
    piece: Backoff,
}

#[derive(Debug)]
struct Received {
    owner: Incarnation,
    bytes: Vec<u8>,
    is_complete: bool,
}

impl Sending {
    /// Returns the next piece of the snapshot, if one is due.
    fn next_piece(&mut self, now: Time, config: &NodeConfig, snapshot: &Bytes) -> Option<(Body, Bytes)> {
        let offset = self.acknowledged;
        let rest = snapshot.len().saturating_sub(offset);
        let length = rest.min(config.part_bytes.max(PIECE_BYTES_MIN));
        (length > 0 && self.piece.try_send(now, config, length as u32)).then(|| {
            let piece =
                Body::SnapshotPiece { owner: config.incarnation, offset: offset as u64, is_last: length == rest };
            (piece, snapshot.slice(offset..offset + length))
        })
    }
}

impl DamagedSnapshots {
    pub(super) fn set_own(&mut self, snapshot: Bytes) {
        self.own = Some(snapshot);
    }

    /// Returns whether a merge is worth a try, and records that try.
    pub(super) fn try_merge(&mut self, goal: LogEnd) -> bool {
        self.own.is_some() && self.unreached.replace(goal) != Some(goal)
    }

    /// Allows another merge, because new data has arrived.
    pub(super) fn allow_merge(&mut self) {
        self.unreached = None;
    }

    /// Decodes this server's snapshot, and those that have arrived completely.
    pub(crate) fn decode(&self, cluster: Option<u64>, view: &View, stars: u16) -> Vec<DamagedSnapshot<'_>> {
        let decode = |bytes| DamagedSnapshot::decode(bytes, cluster, view, stars);
        let own = self.own.as_deref().and_then(decode).map(DamagedSnapshot::into_own);
        let complete = self.received.values().filter(|received| received.is_complete);
        own.into_iter().chain(complete.filter_map(|received| decode(&received.bytes))).collect()
    }

    /// Returns the next piece of this server's snapshot for each server for which one is due.
    pub(super) fn pieces<S>(&mut self, facts: &Facts<'_, S>, cluster: &ClusterState) -> Vec<(ServerId, (Body, Bytes))> {
        let Some(own) = &self.own else { return Vec::new() };
        let mut pieces = Vec::new();
        for peer in cluster.data_servers().filter(|peer| peer.id != facts.config.me) {
            let to = (peer.incarnation, facts.view.epoch);
            let new = || Sending { to, acknowledged: 0, piece: Backoff::default() };
            let sending = self.sending.entry(peer.id).or_insert_with(new);
            if sending.to != to {
                *sending = new();
            }
            pieces.extend(sending.next_piece(facts.now, facts.config, own).map(|piece| (peer.id, piece)));
        }
        pieces
    }

    /// Handles a piece of another server's snapshot, and returns the reply.
    pub(super) fn on_piece(
        &mut self,
        from: ServerId,
        (owner, offset, is_last): (Incarnation, u64, bool),
        bytes: &[u8],
    ) -> Option<Body> {
        if self.received.get(&from).is_none_or(|received| received.owner < owner) {
            self.received.insert(from, Received { owner, bytes: Vec::new(), is_complete: false });
        }
        let received = self.received.get_mut(&from).filter(|one| one.owner == owner)?;
        if offset == received.bytes.len() as u64 && !received.is_complete {
            received.bytes.extend_from_slice(bytes);
            received.is_complete = is_last;
            self.unreached.take_if(|_| is_last);
        }
        Some(Body::SnapshotReceived { owner, bytes: received.bytes.len() as u64 })
    }

    /// Records that a server has this many bytes of this server's snapshot, and returns the next piece.
    pub(super) fn on_received(
        &mut self,
        now: Time,
        config: &NodeConfig,
        from: ServerId,
        bytes: u64,
    ) -> Option<(Body, Bytes)> {
        let sending = self.sending.get_mut(&from).filter(|sending| sending.acknowledged as u64 != bytes)?;
        *sending = Sending { to: sending.to, acknowledged: bytes as usize, piece: Backoff::default() };
        sending.next_piece(now, config, self.own.as_ref()?)
    }
}
