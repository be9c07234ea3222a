//! Sends a lone write only to the leader, which passes it on together with its stamp.
//!
//! The members cannot acknowledge a write before they have its stamp. So this takes no further delay, and saves a message to each member.
//! Under load the origins send their writes to all members, which spares the leader's links.

use star_core::ids::ServerId;

use super::{
    ack_summary::LoneWriteBug,
    config::{NodeConfig, Route},
    context::{Context, Io, Shared},
    peer_batch::put_relay_section,
    replica::Replica,
};

impl Replica {
    /// Returns whether this turn's write goes only to the leader.
    #[inline]
    pub(crate) fn relays(&self, config: &NodeConfig, shared: &Shared) -> bool {
        !self.outgoing.write_batch.is_empty()
            && !shared.linger.has_concurrent_writes()
            && self.outgoing.summary.is_enabled
            && self.view.leader != config.me
            && config.route == Route::Auto
    }

    /// Adds this turn's write to the batch for the leader, if it is a lone one.
    #[inline]
    pub(crate) fn add_to_relay_batch(&mut self, cx: &mut Context<'_, impl Io>) {
        if self.relays(cx.config, cx.shared) {
            self.send_relayed(cx, &[self.view.leader], cx.me(), &self.outgoing.write_batch);
            self.outgoing.write_batch.clear();
        }
    }

    /// Processes a write of `origin`, which the leader passes on.
    pub(crate) fn on_relayed(&mut self, cx: &mut Context<'_, impl Io>, from: ServerId, origin: ServerId, batch: &[u8]) {
        if !self.peers.contains(&origin) {
            return;
        }
        if self.leads(cx.me()) {
            self.send_relayed(cx, &self.peers, origin, batch);
        }
        let origin = if cx.config.has_bug(LoneWriteBug::RelayTakenForOrigin) { from } else { origin };
        self.on_write_batch(cx, origin, batch);
    }

    fn send_relayed(&self, cx: &mut Context<'_, impl Io>, to: &[ServerId], origin: ServerId, batch: &[u8]) {
        let out = cx.shared.peer_batches.urgent_for(to, self.star, self.view.epoch);
        put_relay_section(out, self.star, self.view.epoch, origin, batch);
    }
}
