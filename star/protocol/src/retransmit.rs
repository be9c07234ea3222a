//! What heals lost messages: when nothing has moved for a while although something is unfinished, or when a link is new,
//! a server says again what may have been lost. All of it is idempotent.

use star_core::{
    ids::{Seq, ServerId},
    replication::retransmit::retransmit_timeout,
    time::Time,
};

use super::{
    config::{Bug, NodeConfig},
    context::{Context, Io},
    journal::JournalBug,
    message::{Body, WriteId},
    replica::Replica,
};

/// The most writes asked for, or sent again, at a time.
const WRITES_AT_A_TIME: usize = 256;

/// The transmissions of one request, whose timeout doubles with each.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Backoff {
    sent_at: Option<Time>,
    repeats: u32,
}

impl Backoff {
    /// Returns the state of a request that has just been sent for the first time.
    pub(crate) fn sent(now: Time) -> Self {
        Self { sent_at: Some(now), repeats: 0 }
    }

    pub(crate) fn has_sent(self) -> bool {
        self.sent_at.is_some()
    }

    /// Returns whether the request is new or has timed out, and then counts it as sent. It transfers `value_bytes`.
    pub(crate) fn try_send(&mut self, now: Time, config: &NodeConfig, value_bytes: u32) -> bool {
        let timeout = retransmit_timeout(config.repair_after, self.repeats, value_bytes);
        let is_due = self.sent_at.is_none_or(|at| now.since(at) >= timeout);
        if is_due {
            self.repeats += u32::from(self.sent_at.replace(now).is_some());
        }
        is_due
    }
}

/// As long as this stays the same, nothing moves. What merely comes in on top does not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Obstacle {
    committed: Seq,
    /// The write that `ready` waits for, and how much of it has come.
    lacks: Option<(Seq, u32)>,
    /// At a follower: records that still arrive may be ahead of a commit on its link.
    ready: Option<Seq>,
}

impl Replica {
    fn obstacle(&self) -> Obstacle {
        let lacks = self.order.next_unready().map(|stamp| {
            let received_bytes = self.buffer.get(&stamp.write).map_or(0, |write| write.received_bytes);
            (self.order.ready(), received_bytes)
        });
        Obstacle {
            committed: self.order.committed(),
            lacks,
            ready: (!self.view.is_leader()).then_some(self.order.ready()),
        }
    }

    /// Says again what may have been lost, if nothing has moved for long enough.
    pub(crate) fn retransmit(&mut self, cx: &mut Context<'_, impl Io>) {
        if !self.view.is_member(cx.me()) {
            return;
        }
        self.retransmit_own(cx);
        let obstacle = self.obstacle();
        let is_idle = self.is_idle() && !self.awaits_holders(cx.config, cx.shared.cluster.as_deref());
        if !self.progress.is_stuck(cx.now, cx.config.repair_after, is_idle, obstacle) {
            return;
        }
        cx.shared.counters.repairs += 1;
        if !self.installed {
            return self.report(cx);
        }
        if self.view.is_leader() {
            let behind = self.followers.acks().filter(|(_, acked)| *acked < self.order.ready());
            behind.for_each(|(follower, _)| self.poll(cx, follower));
            self.stamp_waiting(cx);
        } else {
            self.greet_leader(cx);
            self.fetch_missing(cx);
        }
        self.ask_under_way(cx);
        self.advance(cx);
    }

    /// Sends this server's own writes again that have been without a stamp for long: others may go on meanwhile, so
    /// that the star as a whole does move.
    fn retransmit_own(&mut self, cx: &mut Context<'_, impl Io>) {
        let (me, leader) = (cx.me(), self.view.leader);
        if !self.installed || leader == me || cx.config.has_bug(Bug::OwnWritesNotResent) {
            return;
        }
        let unstamped = self.buffer.own(me).filter(|write| write.seq.is_none());
        let own: Vec<WriteId> = unstamped.map(|write| write.head.id).take(WRITES_AT_A_TIME).collect();
        for id in own {
            let Some(write) = self.buffer.get_mut(&id) else { continue };
            let timeout = retransmit_timeout(cx.config.repair_after, write.repeats, write.head.value_bytes);
            if cx.now.since(write.said_at) >= timeout {
                write.said_at = cx.now;
                write.repeats += 1;
                self.send_own_again(cx, &[leader], id);
            }
        }
    }

    /// The link to a server is new: what was sent before may be lost.
    pub(crate) fn on_link_up(&mut self, cx: &mut Context<'_, impl Io>, peer: ServerId) {
        if !self.view.peers().contains(&peer) || !self.view.is_member(cx.me()) {
            return;
        }
        if !self.installed {
            if peer == self.view.leader {
                self.report(cx);
            }
            return;
        }
        if self.view.is_leader() {
            self.poll(cx, peer);
        } else if peer == self.view.leader {
            self.greet_leader(cx);
        }
        self.send_own(cx, &[peer]);
    }

    fn greet_leader(&self, cx: &mut Context<'_, impl Io>) {
        let acked = if cx.config.has_bug(JournalBug::GreetingBeforeSync) {
            self.order.ready()
        } else {
            self.ackable_seq(cx.config)
        };
        self.send(cx, self.view.leader, Body::Hello { acked });
    }

    pub(crate) fn on_hello(&mut self, cx: &mut Context<'_, impl Io>, from: ServerId, acked: Seq) {
        if self.installed && self.view.is_leader() {
            self.followers.record_ack(from, acked, None);
            self.advance(cx);
            self.poll(cx, from);
        }
    }

    /// At the leader: tells a follower where the order ends. The message follows the records on its link, so only lost ones are sent again.
    pub(crate) fn poll(&self, cx: &mut Context<'_, impl Io>, to: ServerId) {
        self.repeat_commit(cx, to);
        self.send(cx, to, Body::Poll { sent: self.followers.sent() });
    }

    pub(crate) fn on_poll(&mut self, cx: &mut Context<'_, impl Io>, sent: Seq) {
        // A member that has not installed the view repeats its report by itself.
        self.leader_link.is_ack_due = true;
        let after = self.order.last();
        if self.installed && after < sent && self.leader_link.try_request(cx.now, after, cx.config.repair_after) {
            self.send(cx, self.view.leader, Body::Resend { after });
        }
    }

    pub(crate) fn on_resend(&self, cx: &mut Context<'_, impl Io>, from: ServerId, after: Seq) {
        if self.installed && self.view.is_leader() {
            cx.shared.counters.sent_again += self.followers.sent().0.saturating_sub(after.0);
            self.add_order(cx, &[from], after);
        }
    }

    /// Asks the leader for the values of stamps that wait for them. If there are many, the next request follows when these have come.
    pub(crate) fn fetch_missing(&mut self, cx: &mut Context<'_, impl Io>) {
        let missing = self.order.iter_after(self.order.ready()).filter(|(_, stamp)| !self.is_held(stamp));
        let (seqs, writes): (Vec<Seq>, Vec<WriteId>) =
            missing.map(|(seq, stamp)| (seq, stamp.write)).take(WRITES_AT_A_TIME).unzip();
        if !writes.is_empty() && !self.view.is_leader() {
            self.leader_link.fetched_up_to = seqs.get(WRITES_AT_A_TIME - 1).copied();
            cx.shared.counters.fetches += 1;
            self.send(cx, self.view.leader, Body::Fetch { writes });
        }
    }

    /// Asks the origins of writes that have been here long without a stamp whether they are still under way.
    fn ask_under_way(&self, cx: &mut Context<'_, impl Io>) {
        for peer in self.view.peers() {
            let mut writes =
                self.buffer.ids_where(|write| write.head.id.origin == *peer && write.seq.is_none() && !write.is_own);
            writes.truncate(WRITES_AT_A_TIME);
            if !writes.is_empty() {
                self.send(cx, *peer, Body::AskUnderWay { writes });
            }
        }
    }

    pub(crate) fn on_ask_under_way(&mut self, cx: &mut Context<'_, impl Io>, from: ServerId, mut writes: Vec<WriteId>) {
        writes.retain(|id| id.origin == cx.me() && !self.buffer.contains_key(id));
        if !writes.is_empty() {
            self.send(cx, from, Body::Finished { writes });
        }
    }

    /// An origin says that these writes are not under way. One that is committed has its stamp here already, because
    /// this server acked it: what is here without a stamp is a late copy.
    pub(crate) fn on_finished(&mut self, cx: &mut Context<'_, impl Io>, writes: &[WriteId]) {
        for id in writes {
            if self.buffer.get(id).is_some_and(|write| write.seq.is_none() && id.origin != cx.me()) {
                self.drop_write(cx, *id);
            }
        }
    }

    /// Asks the leader again about reads that it has not answered for long: their question may be lost.
    pub(crate) fn ask_reads_again(&mut self, cx: &mut Context<'_, impl Io>) {
        if !self.installed {
            return; // They are looked at anew once the view is installed, by whoever leads then.
        }
        let mut due = Vec::new();
        for (number, (read, said_at)) in &mut self.reads.asked {
            if cx.now.since(*said_at) >= cx.config.repair_after {
                *said_at = cx.now;
                due.push(Body::Read { read: *number, key: read.key.clone() });
            }
        }
        for body in due {
            self.send(cx, self.view.leader, body);
        }
    }
}
