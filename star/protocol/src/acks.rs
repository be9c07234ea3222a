//! Sends and counts the replicas' acks of replicated writes, and decides which peers get an ack immediately and which may get it later.
//!
//! A late ack only causes delay, so it is sent immediately only to peers where a request waits for it. The other peers need it to apply the
//! writes and mark their keys clean. They get it with the next message, or as part of a [summary](crate::ack_summary). A single write
//! therefore does not make every server wake every other one.

use std::time::Duration;

use star_core::{
    ClusterState,
    ids::{Seq, ServerId},
    time::Time,
};

use super::{
    config::{DirtyReads, NodeConfig},
    context::{Context, Io},
    journal::JournalBug,
    replica::Replica,
    ring_route::RingState,
};

/// How long this server requests immediate acks after a read had to wait. More such reads are likely to follow.
const URGENT_ACKS_FOR: Duration = Duration::from_millis(500);

impl Replica {
    /// Returns whether an ack must be sent in this turn, and clears that flag.
    pub(crate) fn take_ack_due(&mut self, config: &NodeConfig) -> bool {
        if !self.outgoing.stamps_due.is_empty() && !config.is_durable {
            // Without journals the leader's stamps count as its acks, because it holds every write that it stamps.
            self.outgoing.ack_due = self.ready != self.log.last();
        }
        std::mem::take(&mut self.outgoing.ack_due) && self.installed
    }

    /// Returns the seq that an ack reports now.
    pub(crate) fn seq_to_ack(&self, config: &NodeConfig) -> Seq {
        if config.has_bug(JournalBug::AckBeforeSync) { self.ready } else { self.ackable_seq(config) }
    }

    /// Returns whether a member gets the ack immediately: an origin whose clients wait, a member where reads wait, or the leader if dirty
    /// reads ask it what is committed.
    pub(crate) fn is_ack_urgent(&self, config: &NodeConfig, to: ServerId) -> bool {
        let is_asked = || config.dirty_reads == DirtyReads::Leader && to == self.view.leader;
        self.outgoing.ack_awaited_by.contains(&to) || self.outgoing.urgent_ack_peers.contains(&to) || is_asked()
    }

    /// Records that a client of `origin` waits for a write that becomes ready in this turn.
    pub(crate) fn add_ack_waiter(&mut self, origin: ServerId) {
        if !self.outgoing.ack_awaited_by.contains(&origin) {
            self.outgoing.ack_awaited_by.push(origin);
        }
    }

    /// Requests immediate acks, because a read waits here. The request is sent to all peers at once, unless it is already in effect.
    pub(crate) fn request_urgent_acks(&mut self, now: Time, ring: &RingState) {
        // While the ring is chosen, all members get all acks.
        let is_due = !self.wants_urgent_acks(now) || self.outgoing.summary.is_request_due(true);
        if is_due && !ring.is_chosen_for(now, &self.outgoing.ring) {
            self.outgoing.ack_due = true;
            self.outgoing.ack_awaited_by.clone_from(&self.peers);
        }
        self.outgoing.urgent_acks_until = now + URGENT_ACKS_FOR;
    }

    /// Returns whether this server currently requests immediate acks.
    pub(crate) fn wants_urgent_acks(&self, now: Time) -> bool {
        now < self.outgoing.urgent_acks_until
    }

    pub(crate) fn on_ack(&mut self, cx: &mut Context<'_, impl Io>, from: ServerId, ready: Seq, hurry: bool) {
        self.record_ack(from, ready, hurry);
        self.advance(cx);
    }

    pub(crate) fn record_ack(&mut self, from: ServerId, ready: Seq, hurry: bool) {
        let index = self.outgoing.urgent_ack_peers.iter().position(|member| *member == from);
        match index {
            Some(index) if !hurry => drop(self.outgoing.urgent_ack_peers.swap_remove(index)),
            None if hurry => {
                // Send it the ack that may have been deferred.
                self.outgoing.urgent_ack_peers.push(from);
                self.outgoing.ack_due = true;
            }
            _ => {}
        }
        self.count_ack(from, ready);
    }

    /// Whether this joining member still waits until every holder has the base of this epoch on disk.
    ///
    /// Logs are ranked by epoch after a full stop. If this server became a holder earlier, and its log were then cut short, an
    /// incomplete log could outrank a complete one. A holder with a failing disk is exempt, because it may be waiting for this
    /// server to replace it.
    pub(crate) fn awaits_holders(&self, config: &NodeConfig, cluster: Option<&ClusterState>) -> bool {
        let is_exempt = |id: ServerId| self.view.joining.contains(&id) || cluster.is_some_and(|it| it.is_ailing(id));
        self.view.joining.contains(&config.me)
            && config.is_durable
            && !config.has_bug(JournalBug::PromotedBeforeHoldersSync)
            && self.acked.iter().any(|(member, acked)| *acked < self.base && !is_exempt(*member))
    }

    pub(crate) fn count_ack(&mut self, from: ServerId, ready: Seq) {
        if let Some((_, acked)) = self.acked.iter_mut().find(|(member, _)| *member == from) {
            *acked = ready.max(*acked);
        }
    }
}
