//! Who is told at once how far this server is, and who a little later.
//!
//! An ack that comes late delays whoever waits for it, and nothing else: so it is sent at once to those where somebody waits. The
//! others need it to apply the writes and to know their keys clean, and get it with what they are sent next. So a lone write
//! does not wake each server for every other one.

use std::time::Duration;

use star_core::{
    ClusterState,
    ids::{Seq, ServerId},
    protocol::Effects,
    store::Store,
    time::Time,
};

use super::{
    config::{DirtyReads, NodeConfig},
    context::Context,
    journal::JournalBug,
    message::{Body, Message},
    replica::Replica,
};

/// So long after a read that had to wait, this server wants acks at once: where one came, more may come.
const HURRIES_FOR: Duration = Duration::from_millis(500);

impl Replica {
    /// Whether others are to be told in this turn how far this server is. They are from then on.
    pub(crate) fn is_ack_due(&mut self, config: &NodeConfig) -> bool {
        if !self.stamps_due.is_empty() && !config.is_durable {
            // Without journals the leader's stamps are its acks, for it holds what it stamps.
            self.ack_due = self.ready != self.log.last();
        }
        std::mem::take(&mut self.ack_due) && self.installed
    }

    /// How far others are told that this server is.
    pub(crate) fn acked_now(&self, config: &NodeConfig) -> Seq {
        if config.slips(JournalBug::AckBeforeSync) { self.ready } else { self.held(config) }
    }

    /// Whether a member is told at once: an origin, whose clients wait, one where reads wait, and the leader if that is asked what is
    /// committed.
    pub(crate) fn is_ack_urgent(&self, config: &NodeConfig, to: ServerId) -> bool {
        let is_asked = || config.dirty_reads == DirtyReads::Leader && to == self.view.leader;
        self.ack_awaited_by.contains(&to) || self.hurried_by.contains(&to) || is_asked()
    }

    /// Says by itself what has become ready in this turn.
    pub(crate) fn ack<S: Store, E: Effects<Message>>(&self, cx: &mut Context<'_, S, E>) {
        let ack = self.message(Body::Ack { ready: self.acked_now(cx.config), hurry: self.hurries(cx.now) });
        for to in &self.peers {
            if self.is_ack_urgent(cx.config, *to) {
                cx.effects.send(*to, &ack);
            } else {
                cx.effects.broadcast_later(&[*to], &ack);
            }
        }
    }

    /// A client of this server waits for what becomes ready in this turn.
    pub(crate) fn ack_is_awaited_by(&mut self, origin: ServerId) {
        if !self.ack_awaited_by.contains(&origin) {
            self.ack_awaited_by.push(origin);
        }
    }

    /// A read waits here. The others hear of it at once if they do not know.
    pub(crate) fn hurry(&mut self, now: Time) {
        if !self.hurries(now) {
            self.ack_due = true;
            self.ack_awaited_by.clone_from(&self.peers);
        }
        self.hurries_until = now + HURRIES_FOR;
    }

    /// Whether this server wants acks at once.
    pub(crate) fn hurries(&self, now: Time) -> bool {
        now < self.hurries_until
    }

    pub(crate) fn on_ack<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        from: ServerId,
        ready: Seq,
        hurry: bool,
    ) {
        self.take_ack(from, ready, hurry);
        self.advance(cx);
    }

    pub(crate) fn take_ack(&mut self, from: ServerId, ready: Seq, hurry: bool) {
        let hurried = self.hurried_by.iter().position(|member| *member == from);
        match hurried {
            Some(place) if !hurry => drop(self.hurried_by.swap_remove(place)),
            None if hurry => {
                // What it was to hear later it hears now.
                self.hurried_by.push(from);
                self.ack_due = true;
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
            && !config.slips(JournalBug::PromotedBeforeHoldersSync)
            && self.acked.iter().any(|(member, acked)| *acked < self.base && !is_exempt(*member))
    }

    pub(crate) fn count_ack(&mut self, from: ServerId, ready: Seq) {
        if let Some((_, acked)) = self.acked.iter_mut().find(|(member, _)| *member == from) {
            *acked = ready.max(*acked);
        }
    }
}
