//! Finds the servers that delay writes, by probes that take the path of a write: the link, the server's thread, and a sync of its journal.
//!
//! Acks cannot show who is late. On a lap one slow server delays them all, and only the leader sees them. A demoted
//! server sends none. So each server probes its peers directly, but only while writes flow or while it reports one of them.
//!
//! Probes travel out of band. Behind large values they would measure who sends the most, and not who is sick.

mod delays;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use star_core::{
    ClusterState,
    ids::{Epoch, Incarnation, ServerId},
    protocol::{Effects, TICK_MS},
    store::{Store, prelude::*},
    time::Time,
};

use self::delays::{Delays, INTERVAL, Sample};
use crate::{
    context::{Context, Io},
    message::{Body, Message},
    node::StarNode,
};

/// The time between two probes of a peer, in ms. It varies, because a delay with the same period, as of a CPU quota, would seem constant.
const PAUSE_MS: Range<u64> = 50..130;
/// For how long probes continue after the last write.
const PROBE_AFTER_WRITES: Duration = Duration::from_secs(3);
/// The most probes that wait for a sync. Further ones get no reply.
const WAITING_MAX: usize = 4096;
/// A server that sends or receives this much of a copy in one interval has a busy disk for a good reason. Demoting it would end the copy.
const COPY_BYTES_MIN: usize = 1 << 20;
/// With this much of values in flight, a probe may wait behind them in the network's queues.
const BULK_BYTES_MIN: u64 = 1 << 20;
/// A part of a copy counts as at least this large, because its keys are work too.
const PART_BYTES_MIN: usize = 16 << 10;

/// The reply to a probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeReply {
    /// The probe's time, on its sender's clock.
    sent_ns: u64,
    /// For how long the reply has waited for the journal.
    sync_wait_us: u64,
    /// For how long the replier's thread has just stood still.
    stall_us: u64,
    is_copying: bool,
}

/// A probe whose reply waits until the journal has synced `batch`.
#[derive(Debug)]
struct Waiting {
    from: ServerId,
    sent: Time,
    arrived: Time,
    stall: Duration,
    batch: u64,
}

/// A server's probes of its peers, and its replies to theirs.
#[derive(Debug, Default)]
pub(crate) struct Probes {
    peers: BTreeMap<ServerId, Incarnation>,
    /// Whether this server's record reports a peer. Only probes can show that it has recovered.
    reports_peer: bool,
    /// The number of commits at the last tick.
    committed: u64,
    runs_until: Time,
    next_at: Time,
    /// The journal's last batch at the last probe.
    batch: u64,
    /// Until when replies may have waited behind large values.
    bulk_until: Time,
    /// The last tick, if probes were sent then.
    ticked_at: Option<Time>,
    /// The most that a tick was late since the last probe.
    tick_delay: Duration,
    /// The longest recent delay of a tick, and until when replies report it.
    stall: Duration,
    stall_until: Time,
    waiting: VecDeque<Waiting>,
    /// Since when bytes of copies are counted, and their number.
    copied: (Time, usize),
    copies_until: Time,
    delays: Delays,
}

impl Probes {
    /// Chooses the peers: those that share a star with `me`, and those that it reports.
    pub(crate) fn set_cluster(&mut self, cluster: &ClusterState, me: ServerId) {
        let Some(own) = cluster.server(me) else { return };
        let views = cluster.stars.iter().filter(|view| view.is_member(me));
        let sharing: BTreeSet<ServerId> = views.flat_map(|view| view.members.iter().copied()).collect();
        let is_reported = |id: ServerId| own.symptom_of(id).is_some();
        let peers = cluster.data_servers().filter(|server| {
            !cluster.share_machine(me, server.id) && (sharing.contains(&server.id) || is_reported(server.id))
        });
        self.peers = peers.map(|server| (server.id, server.incarnation)).collect();
        self.reports_peer = self.peers.keys().any(|id| is_reported(*id));
        self.delays.retain(|id, incarnation| cluster.server(id).is_some_and(|one| one.incarnation == incarnation));
    }

    /// Returns whether probes are sent. Ticks must then be regular, because late ones count as this server's own delay.
    pub(crate) fn are_running(&self, now: Time) -> bool {
        !self.peers.is_empty() && (self.reports_peer || now < self.runs_until)
    }

    /// Records a part of a copy that this server has sent or received.
    pub(crate) fn record_copy(&mut self, now: Time, bytes: usize) {
        if now.since(self.copied.0) >= INTERVAL {
            self.copied = (now, 0);
        }
        self.copied.1 += bytes.max(PART_BYTES_MIN);
        if self.copied.1 >= COPY_BYTES_MIN {
            self.copies_until = now + INTERVAL;
        }
    }

    pub(crate) fn on_reply(&mut self, now: Time, from: ServerId, reply: &ProbeReply) {
        if let Some(incarnation) = self.peers.get(&from) {
            let sample = Sample {
                round_trip: now.since(Time(reply.sent_ns)),
                sync_wait: Duration::from_micros(reply.sync_wait_us),
                stall: Duration::from_micros(reply.stall_us),
                is_behind_values: now < self.bulk_until,
                is_copying: reply.is_copying,
            };
            self.delays.record(from, *incarnation, sample);
        }
    }

    /// Records by how much the next tick is late, and returns the longest delay that a probe may just have met.
    fn record_stall(&mut self, now: Time) -> Duration {
        let late = self.ticked_at.map_or(Duration::ZERO, |at| now.since(at + Duration::from_millis(TICK_MS)));
        self.tick_delay = self.tick_delay.max(late);
        if late >= self.stall || now >= self.stall_until {
            self.stall = late;
            self.stall_until = now + Duration::from_millis(PAUSE_MS.start);
        }
        self.stall
    }

    /// Keeps a probe until the journal has synced `batch`.
    fn enqueue(&mut self, now: Time, from: ServerId, sent: Time, batch: u64) {
        if self.waiting.len() < WAITING_MAX {
            let stall = self.record_stall(now);
            self.waiting.push_back(Waiting { from, sent, arrived: now, stall, batch });
        }
    }

    /// Returns whether a probe is due.
    fn on_tick(&mut self, now: Time, committed: u64, has_pending_writes: bool) -> bool {
        if std::mem::replace(&mut self.committed, committed) != committed || has_pending_writes {
            self.runs_until = now + PROBE_AFTER_WRITES;
        }
        let are_running = self.are_running(now);
        self.record_stall(now);
        self.ticked_at = are_running.then_some(now);
        are_running && now >= self.next_at
    }
}

/// Returns a pause from [`PAUSE_MS`]. A protocol has no random source, so this hashes the time.
fn pause_after(now: Time) -> Duration {
    let hash = now.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    Duration::from_millis(PAUSE_MS.start + hash % (PAUSE_MS.end - PAUSE_MS.start))
}

impl<I: Io> Context<'_, I> {
    pub(crate) fn on_probe(&mut self, from: ServerId, sent: Time) {
        // A demoted server gets no writes, so its disk would seem to have recovered.
        let is_demoted = self.shared.cluster.as_ref().is_some_and(|cluster| cluster.is_demoted(self.config.me));
        if is_demoted && self.shared.probes.waiting.is_empty() && self.store.disk_trouble().is_none() {
            self.shared.journal.force_batch(self.config.incarnation);
        }
        self.shared.probes.enqueue(self.now, from, sent, self.shared.journal.last_batch());
    }
}

impl<S: Store> StarNode<S> {
    /// Returns the peers that are persistently slower than this server and the others.
    pub fn slow_peers(&self) -> Vec<ServerId> {
        self.shared.probes.delays.slow_peers().collect()
    }

    /// Sends the probes that are due. Runs with each tick.
    pub(crate) fn send_probes<E: Effects<Message>>(&mut self, effects: &mut E) {
        let now = self.shared.now;
        let Some(cluster) = self.shared.cluster.as_deref().filter(|_| self.config.probes_peers) else { return };
        self.shared.probes.delays.on_tick(now, |one, other| cluster.share_machine(one, other));
        if !self.shared.probes.on_tick(now, self.shared.counters.committed, self.shared.own.count > 0) {
            return;
        }
        if self.has_under_way(BULK_BYTES_MIN) {
            self.shared.probes.bulk_until = now + INTERVAL;
        }
        if let Some(probe) = self.in_any_star(Body::Probe { sent_ns: now.0 }) {
            self.shared.probes.peers.keys().for_each(|peer| effects.send_out_of_band(*peer, &probe));
        }
        // This server probes itself too, so that a load on all servers is not blamed on its only peer.
        let probes = &mut self.shared.probes;
        probes.next_at = now + pause_after(now);
        // A demoted peer syncs for each probe. Without a sync here, any slow disk would seem worse than this one.
        let has_written = probes.batch != self.shared.journal.last_batch();
        if probes.reports_peer && !has_written && probes.waiting.is_empty() && self.store.disk_trouble().is_none() {
            self.shared.journal.force_batch(self.config.incarnation);
        }
        probes.batch = self.shared.journal.last_batch();
        let due = now - std::mem::take(&mut probes.tick_delay);
        probes.enqueue(now, self.config.me, due, probes.batch);
    }

    /// Replies to the probes whose batch is synced. Runs at the end of each turn.
    #[inline]
    pub(crate) fn reply_to_probes<E: Effects<Message>>(&mut self, effects: &mut E) {
        if !self.shared.probes.waiting.is_empty() {
            self.reply_to_synced_probes(effects);
        }
    }

    #[cold]
    fn reply_to_synced_probes<E: Effects<Message>>(&mut self, effects: &mut E) {
        let now = self.shared.now;
        let synced = if self.config.is_durable { self.store.synced_journal() } else { u64::MAX };
        while let Some(probe) = self.shared.probes.waiting.pop_front_if(|probe| probe.batch <= synced) {
            let sync_wait = now.since(probe.arrived);
            if probe.from == self.config.me {
                self.shared.probes.delays.record_own(now.since(probe.sent), sync_wait);
                continue;
            }
            let reply = ProbeReply {
                sent_ns: probe.sent.0,
                sync_wait_us: sync_wait.as_micros() as u64,
                stall_us: probe.stall.as_micros() as u64,
                is_copying: now < self.shared.probes.copies_until,
            };
            if let Some(message) = self.in_any_star(Body::ProbeReply(reply)) {
                effects.send_out_of_band(probe.from, &message);
            }
        }
    }

    /// Wraps a body that concerns no star. Every message names one, and receivers drop those without an epoch.
    fn in_any_star(&self, body: Body) -> Option<Message> {
        let replica = self.replicas.iter().find(|replica| replica.epoch() > Epoch(0))?;
        Some(replica.message(body))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: ServerId = ServerId(1);

    fn probes() -> Probes {
        Probes { peers: [(PEER, Incarnation(1))].into(), ..Probes::default() }
    }

    fn at(ms: u64) -> Time {
        Time::ZERO + Duration::from_millis(ms)
    }

    #[test]
    fn an_idle_server_probes_only_while_it_reports_a_peer() {
        let mut probes = probes();
        assert!(!probes.on_tick(at(1_000), 0, false));
        assert!(probes.on_tick(at(2_000), 1, false));
        assert!(probes.on_tick(at(4_900), 1, false));
        assert!(!probes.on_tick(at(5_000), 1, false));
        assert!(probes.on_tick(at(6_000), 1, true), "a write that cannot commit");
        probes.reports_peer = true;
        assert!(probes.on_tick(at(60_000), 1, false));
    }

    #[test]
    fn probes_that_waited_for_the_thread_report_its_stall_before_and_after_the_late_tick() {
        let mut probes = probes();
        probes.on_tick(at(1_000), 1, false);
        let stall = Duration::from_millis(300 - TICK_MS);
        assert_eq!(probes.record_stall(at(1_300)), stall);
        probes.on_tick(at(1_300), 1, false);
        assert_eq!(probes.record_stall(at(1_301)), stall);
        (1..=5).for_each(|tick| _ = probes.on_tick(at(1_300 + tick * TICK_MS), 1, false));
        assert_eq!(probes.record_stall(at(1_301 + 5 * TICK_MS)), Duration::ZERO);
    }

    #[test]
    fn only_a_large_copy_excuses_a_server() {
        let mut probes = probes();
        (0..100).for_each(|second| probes.record_copy(at(second * 1_000), 256 << 10));
        assert_eq!(probes.copies_until, Time::ZERO);
        (0..4).for_each(|_| probes.record_copy(at(200_000), 256 << 10));
        assert_eq!(probes.copies_until, at(202_000));
    }
}
