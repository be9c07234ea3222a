//! Sends a server's damaged snapshot to all other servers while its star (shard) has no members, and collects theirs.
//!
//! The owner sends one piece at a time, and repeats it until it is acknowledged.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use star_core::{
    ClusterState, View,
    ids::{Epoch, Incarnation, ServerId},
    protocol::Effects,
    replication::retransmit::retransmit_timeout,
    store::Store,
    time::Time,
    view::LogEnd,
};

use super::damaged_snapshot::DamagedSnapshot;
use crate::{
    context::Context,
    extension::{Extension, LEVEL},
    message::Message,
    replica::Replica,
};

/// The least size of a piece, unless it is the last one.
const PIECE_BYTES_MIN: usize = 256;

/// Both messages name the incarnation of the snapshot's owner, because another one may read its file differently.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum SnapshotMessage<'a> {
    /// Bytes of an encoded [`DamagedSnapshot`].
    Piece { owner: Incarnation, offset: u64, is_last: bool, bytes: &'a [u8] },
    /// The sender has this many bytes.
    Received { owner: Incarnation, bytes: u64 },
}

/// The damaged snapshots of one star, each encoded as a [`DamagedSnapshot`].
#[derive(Debug, Default)]
pub(crate) struct DamagedSnapshots {
    pub(super) own: Option<Bytes>,
    sending: BTreeMap<ServerId, Sending>,
    received: BTreeMap<ServerId, Received>,
    /// The goal that a merge has last failed to reach. New data clears it.
    pub(crate) unreached: Option<LogEnd>,
}

#[derive(Debug)]
struct Sending {
    /// The receiver's incarnation, and the epoch of the view. After a change of either, it may have dropped what it had.
    to: (Incarnation, Epoch),
    acknowledged: usize,
    sent_at: Option<Time>,
    repeats: u32,
}

#[derive(Debug)]
struct Received {
    owner: Incarnation,
    bytes: Vec<u8>,
    is_complete: bool,
}

impl DamagedSnapshots {
    /// Decodes this server's snapshot, and those that have arrived completely.
    pub(crate) fn decode(&self, cluster: Option<u64>, view: &View, stars: u16) -> Vec<DamagedSnapshot<'_>> {
        let decode = |bytes| DamagedSnapshot::decode(bytes, cluster, view, stars);
        let own = self.own.as_deref().and_then(decode).map(DamagedSnapshot::into_own);
        let complete = self.received.values().filter(|received| received.is_complete);
        own.into_iter().chain(complete.filter_map(|received| decode(&received.bytes))).collect()
    }
}

impl Replica {
    /// Sends the next piece of this server's damaged snapshot to each server for which one is due.
    pub(crate) fn send_damaged_snapshot<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        cluster: &ClusterState,
    ) {
        let me = cx.me();
        for peer in cluster.data_servers().filter(|peer| peer.id != me && peer.level >= LEVEL) {
            let Some(repair) = self.disk.log_repair.as_mut().filter(|repair| repair.snapshots.own.is_some()) else {
                return;
            };
            let to = (peer.incarnation, self.view.epoch);
            let sending = &mut repair.snapshots.sending;
            if sending.get(&peer.id).is_none_or(|sending| sending.to != to) {
                sending.insert(peer.id, Sending { to, acknowledged: 0, sent_at: None, repeats: 0 });
            }
            self.send_snapshot_piece(cx, peer.id);
        }
    }

    fn send_snapshot_piece<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, to: ServerId) {
        let Some(repair) = &mut self.disk.log_repair else { return };
        let (Some(own), Some(sending)) = (repair.snapshots.own.clone(), repair.snapshots.sending.get_mut(&to)) else {
            return;
        };
        let offset = sending.acknowledged;
        let rest = own.get(offset..).unwrap_or_default();
        let bytes = &rest[..rest.len().min(cx.config.part_bytes.max(PIECE_BYTES_MIN))];
        let timeout = retransmit_timeout(cx.config.repair_after, sending.repeats, bytes.len() as u32);
        if bytes.is_empty() || sending.sent_at.is_some_and(|at| cx.now.since(at) < timeout) {
            return;
        }
        sending.repeats += u32::from(sending.sent_at.replace(cx.now).is_some());
        let is_last = bytes.len() == rest.len();
        let piece = SnapshotMessage::Piece { owner: cx.config.incarnation, offset: offset as u64, is_last, bytes };
        self.send_extension(cx, to, &Extension::Snapshot(piece));
    }

    pub(crate) fn on_snapshot_message<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        from: ServerId,
        message: &SnapshotMessage<'_>,
    ) {
        // Without a repair nothing is acknowledged, so the sender repeats its piece.
        let Some(repair) = self.disk.log_repair.as_mut().filter(|_| self.view.is_lost()) else { return };
        let snapshots = &mut repair.snapshots;
        match *message {
            SnapshotMessage::Piece { owner, offset, is_last, bytes } => {
                if snapshots.received.get(&from).is_none_or(|received| received.owner < owner) {
                    snapshots.received.insert(from, Received { owner, bytes: Vec::new(), is_complete: false });
                }
                let Some(received) = snapshots.received.get_mut(&from).filter(|one| one.owner == owner) else { return };
                if offset == received.bytes.len() as u64 && !received.is_complete {
                    received.bytes.extend_from_slice(bytes);
                    received.is_complete = is_last;
                    snapshots.unreached.take_if(|_| is_last);
                }
                let reply = SnapshotMessage::Received { owner, bytes: received.bytes.len() as u64 };
                self.send_extension(cx, from, &Extension::Snapshot(reply));
            }
            SnapshotMessage::Received { owner, bytes } if owner == cx.config.incarnation => {
                let is_news = |sending: &&mut Sending| sending.acknowledged as u64 != bytes;
                let Some(sending) = snapshots.sending.get_mut(&from).filter(is_news) else { return };
                *sending = Sending { to: sending.to, acknowledged: bytes as usize, sent_at: None, repeats: 0 };
                self.send_snapshot_piece(cx, from);
            }
            SnapshotMessage::Received { .. } => {}
        }
    }
}
