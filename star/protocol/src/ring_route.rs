//! The ring route: under load, a server sends one batch per turn, to its successor only.
//!
//! The members of a star form a ring in the order of their ids. Small writes, stamps and acks travel around it as [items](items), until
//! the next member would be their author. An item means what its direct message means, so safety does not depend on the route.

mod bug;
mod items;
mod selector;
#[cfg(test)]
mod tests;

use std::mem;

use bytes::BytesMut;
use star_core::{
    ids::{Seq, ServerId},
    protocol::{Effects, Load},
    store::Store,
    time::Time,
};

pub use self::{bug::RingBug, selector::RingPolicy};
use self::{
    items::Item,
    selector::{Conditions, Selector},
};
use super::{
    config::{NodeConfig, Route},
    context::{Context, Io},
    message::{Body, Message},
    node::StarNode,
    peer_batch::{put_item_section, read_stamps},
    replica::Replica,
};

/// The size at which forwarded items are sent before the turn ends.
const FORWARDED_BYTES_MAX: usize = 64 << 10;
/// For how many periods a member follows a coordinator that has not repeated its choice.
const FOLLOWED_PERIODS: u32 = 5;

/// What the stars of a server share about the ring route.
#[derive(Debug, Default)]
pub(crate) struct RingState {
    pub(crate) selector: Selector,
    /// The coordinators that have chosen the ring, this server too, and until when that holds.
    chosen_by: Vec<(ServerId, Time)>,
    /// The uncommitted writes of all stars and origins, as of the last turn's end.
    in_flight: usize,
    /// How many sections were sent to a successor.
    sections_sent: u64,
}

/// One star's place in its ring, and the items that wait for the end of the turn.
#[derive(Debug, Default)]
pub(crate) struct RingLink {
    /// `None` unless there are at least three members, which all decode items.
    successor: Option<ServerId>,
    /// The member that chooses the route: the one with the lowest id.
    coordinator: ServerId,
    /// Encoded writes and stamps.
    forwarded: BytesMut,
    /// The highest ack of each author.
    forwarded_acks: Vec<(ServerId, Seq)>,
    /// At the leader: whether its last stamps took the ring.
    has_sent_stamps: bool,
    /// This star's part of [`RingState::in_flight`].
    pub(crate) in_flight: usize,
}

impl RingState {
    fn follow(&mut self, now: Time, policy: &RingPolicy, coordinator: ServerId, uses_ring: bool) {
        self.chosen_by.retain(|(other, until)| *other != coordinator && *until > now);
        if uses_ring {
            self.chosen_by.push((coordinator, now + policy.period * FOLLOWED_PERIODS));
        }
    }

    /// Returns whether a star's coordinator has chosen the ring.
    #[inline]
    pub(crate) fn is_chosen_for(&self, now: Time, star: &RingLink) -> bool {
        star.successor.is_some()
            && self.chosen_by.iter().any(|(other, until)| *other == star.coordinator && *until > now)
    }

    /// Returns whether some coordinator has chosen the ring, and so many writes are in flight that they take it.
    pub(crate) fn is_active(&self, now: Time, policy: &RingPolicy) -> bool {
        self.in_flight > policy.direct_up_to && self.chosen_by.iter().any(|(_, until)| *until > now)
    }
}

impl<S: Store> StarNode<S> {
    /// Returns how many sections of peer batches this server has sent along a ring.
    pub fn ring_sections_sent(&self) -> u64 {
        self.shared.ring.sections_sent
    }

    /// Records what the driver has measured.
    pub(crate) fn record_load(&mut self, load: &Load) {
        let longest = |replica: &Replica| {
            let round_trip = replica.peers.iter().filter_map(|peer| load.round_trip(*peer)).max()?;
            Some(round_trip * replica.view.members.len() as u32)
        };
        let coordinated = self.replicas.iter().filter(|replica| replica.is_coordinator(self.config.me));
        let two_laps = coordinated.filter_map(longest).max().unwrap_or_default();
        self.shared.ring.selector.conditions = Conditions { is_busy: load.is_busy, two_laps };
    }

    /// Updates the number of writes in flight, before the stars choose their routes at the end of a turn.
    pub(crate) fn count_in_flight(&mut self) {
        let ring = &mut self.shared.ring;
        ring.selector.record_in_flight(self.shared.now, ring.in_flight);
        for star in &self.shared.touched {
            let replica = &mut self.replicas[usize::from(star.0)];
            ring.in_flight += replica.buffer.len();
            ring.in_flight -= mem::replace(&mut replica.outgoing.ring.in_flight, replica.buffer.len());
        }
    }

    /// Chooses the route of the stars that this server coordinates, once in a period, and sends that to their members.
    pub(crate) fn choose_route<E: Effects<Message>>(&mut self, effects: &mut E) {
        let NodeConfig { me, route, ring: policy, .. } = self.config;
        let now = self.shared.now;
        let ring = &mut self.shared.ring;
        let coordinates = || self.replicas.iter().any(|replica| replica.is_coordinator(me));
        let is_possible = || route == Route::Auto && !self.shared.slow.any() && coordinates();
        let Some(uses_ring) = ring.selector.on_tick(now, &policy, self.shared.counters.committed, is_possible) else {
            return;
        };
        ring.follow(now, &policy, me, uses_ring);
        let mut notified = Vec::new();
        for replica in self.replicas.iter().filter(|replica| replica.is_coordinator(me)) {
            let others: Vec<_> = replica.peers.iter().copied().filter(|peer| !notified.contains(peer)).collect();
            if !others.is_empty() {
                effects.broadcast(&others, &replica.item_message(|out| items::put_choice(out, me, uses_ring)));
                notified.extend(others);
            }
        }
    }
}

impl Replica {
    /// Finds this server's place in the ring of a new view.
    pub(crate) fn reset_ring(&mut self, cx: &Context<'_, impl Io>) {
        let me = cx.me();
        let is_possible = self.peers.len() > 1;
        let lowest = self.peers.iter().copied().min().unwrap_or(me);
        let next = self.peers.iter().copied().filter(|peer| *peer > me).min().unwrap_or(lowest);
        self.outgoing.ring.successor = is_possible.then_some(next);
        self.outgoing.ring.coordinator = lowest.min(me);
        self.outgoing.ring.has_sent_stamps = false;
        if !cx.config.has_bug(RingBug::OldEpochForwarded) {
            self.outgoing.ring.forwarded.clear();
            self.outgoing.ring.forwarded_acks.clear();
        }
    }

    fn is_coordinator(&self, me: ServerId) -> bool {
        self.outgoing.ring.successor.is_some() && self.outgoing.ring.coordinator == me
    }

    /// Returns whether this turn's own writes, stamps and ack take the ring. They do not before the view's first commit, because
    /// stamps must not overtake `Install`.
    fn takes_ring(&self, cx: &Context<'_, impl Io>) -> bool {
        // The last member of a lap commits at once, so it may have nothing in flight.
        (cx.shared.ring.in_flight > cx.config.ring.direct_up_to || !self.outgoing.ring.forwarded_acks.is_empty())
            && cx.shared.ring.is_chosen_for(cx.now, &self.outgoing.ring)
            && self.installed
            && self.committed > self.base
    }

    /// Adds the forwarded items to the successor's batch, and this server's own if they take the ring.
    pub(crate) fn add_to_ring_batch(&mut self, cx: &mut Context<'_, impl Io>) {
        let Some(successor) = self.outgoing.ring.successor else { return };
        if self.takes_ring(cx) {
            self.add_own_items(cx);
        } else {
            self.set_route_of_stamps(cx.config, false);
        }
        for (author, ready) in self.outgoing.ring.forwarded_acks.drain(..) {
            items::put_ack(&mut self.outgoing.ring.forwarded, author, ready);
        }
        if !self.outgoing.ring.forwarded.is_empty() {
            let out = cx.shared.peer_batches.urgent_for(&[successor], self.star, self.view.epoch);
            put_item_section(out, self.star, self.view.epoch, &self.outgoing.ring.forwarded);
            self.outgoing.ring.forwarded.clear();
            cx.shared.ring.sections_sent += 1;
        }
    }

    fn add_own_items(&mut self, cx: &Context<'_, impl Io>) {
        let me = cx.me();
        if self.take_ack_due(cx.config) {
            let ready = self.seq_to_ack(cx.config);
            self.outgoing.ring.forwarded_acks.push((me, ready));
        }
        if !self.outgoing.write_batch.is_empty() {
            items::put_writes(&mut self.outgoing.ring.forwarded, me, &self.outgoing.write_batch);
            self.outgoing.write_batch.clear();
        }
        self.set_route_of_stamps(cx.config, true);
        if !self.outgoing.stamps_due.is_empty() {
            let first = self.first_stamp_due();
            items::put_stamps(&mut self.outgoing.ring.forwarded, me, first, &self.outgoing.stamps_due);
            self.outgoing.stamps_due.clear();
        }
    }

    /// A member drops stamps that follow a gap. So after a change of route, the leader repeats those that may be on the other one.
    fn set_route_of_stamps(&mut self, config: &NodeConfig, is_ring: bool) {
        if self.outgoing.stamps_due.is_empty()
            || mem::replace(&mut self.outgoing.ring.has_sent_stamps, is_ring) == is_ring
        {
            return;
        }
        if !config.has_bug(RingBug::StampsNotRepeated) {
            self.outgoing.stamps_due = self.stamps_after(self.committed, self.log.last());
        }
    }

    /// Processes a section of items, and keeps those that the successor needs.
    pub(crate) fn on_items(&mut self, cx: &mut Context<'_, impl Io>, from: ServerId, mut section: &[u8]) {
        while let Some((author, item, encoded)) = items::read(section) {
            section = &section[encoded.len()..];
            if !self.peers.contains(&author) {
                continue;
            }
            let successor = self.outgoing.ring.successor.filter(|successor| *successor != author);
            match item {
                Item::Writes(batch) => {
                    self.forward(cx, successor, encoded);
                    cx.shared.ring.selector.batched += self.on_write_batch(cx, author, batch);
                }
                Item::Stamps { first, stamps } => {
                    self.forward(cx, successor, encoded);
                    self.take_stamps(cx.config, author, first, read_stamps(stamps));
                    if cx.config.has_bug(RingBug::ForwardedStampsAreAck) {
                        self.count_ack(from, self.log.last());
                    }
                }
                Item::Ack(ready) => {
                    self.count_ack(author, ready);
                    if successor.is_some() {
                        let is_raised = cx.config.has_bug(RingBug::ForwardedAckRaised);
                        self.outgoing.ring.forward_ack(author, if is_raised { ready.max(self.ready) } else { ready });
                    }
                }
                Item::Choice { uses_ring } => cx.shared.ring.follow(cx.now, &cx.config.ring, author, uses_ring),
            }
        }
    }

    fn forward(&mut self, cx: &mut Context<'_, impl Io>, to: Option<ServerId>, item: &[u8]) {
        let Some(to) = to else { return };
        self.outgoing.ring.forwarded.extend_from_slice(item);
        if self.outgoing.ring.forwarded.len() >= FORWARDED_BYTES_MAX {
            cx.effects.send(to, &self.item_message(|out| out.extend_from_slice(&self.outgoing.ring.forwarded)));
            self.outgoing.ring.forwarded.clear();
        }
    }

    /// Returns a peer batch with one section, whose items `put` writes.
    fn item_message(&self, put: impl FnOnce(&mut BytesMut)) -> Message {
        let mut items = BytesMut::new();
        put(&mut items);
        let mut section = BytesMut::new();
        put_item_section(&mut section, self.star, self.view.epoch, &items);
        Message { tail: section.freeze(), ..self.message(Body::Letter) }
    }
}

impl RingLink {
    fn forward_ack(&mut self, author: ServerId, ready: Seq) {
        match self.forwarded_acks.iter_mut().find(|(other, _)| *other == author) {
            Some((_, highest)) => *highest = ready.max(*highest),
            None => self.forwarded_acks.push((author, ready)),
        }
    }
}

/// Formats the items of a section for humans.
pub(crate) fn format_items(mut section: &[u8]) -> Vec<String> {
    let mut texts = Vec::new();
    while let Some((author, item, encoded)) = items::read(section) {
        section = &section[encoded.len()..];
        texts.push(format!("{author}: {item}"));
    }
    texts
}
