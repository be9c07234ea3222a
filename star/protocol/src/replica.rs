//! One star at one server: its state, and where each input goes.

mod parts;

use std::collections::BTreeMap;

use bytes::Bytes;
use star_core::{
    View,
    ids::{Epoch, Seq, ServerId, StarId, Version},
    protocol::Effects,
    replication::{
        dirty_keys::DirtyKeys, early_messages::EarlyMessages, graceful_leave::GracefulLeave, requests::Asker,
        retransmit::RetransmitTimer,
    },
    store::{Hint, Place, Store},
    time::Time,
};

pub(crate) use self::parts::{Copying, Durability, WaitingReads};
use super::{
    acks::{Followers, LeaderLink},
    catch_up::{Decision, Reply, Request},
    cold_keys::KeyWaits,
    config::Bug,
    context::{Context, Io, Shared},
    invariants::Watermarks,
    membership::Membership,
    message::{Body, Message, WriteHead},
    min_copies::CopyShortage,
    moved::DropProgress,
    objects::{Collector, GuardChanges, WriteClock},
    order::Order,
    peer_batch::sections,
    read::Read,
    retransmit::Obstacle,
    scrub::{Scrub, Shard},
    sessions::Sessions,
    space::Space,
    uncommitted_writes::UncommittedWrites,
};

/// One star at one server.
#[derive(Debug, Default)]
pub struct Replica {
    pub(crate) star: StarId,
    /// The view that this server acts on. Its epoch only grows.
    pub(crate) view: Membership,
    /// Whether this server has taken over the order of this view: nothing is stamped, acked or counted before.
    pub(crate) installed: bool,
    /// Whether the view has fewer holders than a write needs.
    pub(crate) copy_shortage: CopyShortage,

    pub(crate) order: Order,
    pub(crate) watermarks: Watermarks,
    pub(crate) followers: Followers,
    pub(crate) leader_link: LeaderLink,
    /// At the leader of a view that is not installed: `(ready, committed)` of each member that has reported.
    pub(crate) reports: BTreeMap<ServerId, (Seq, Seq)>,

    /// Writes that are not committed here, with and without a stamp.
    pub(crate) buffer: UncommittedWrites,
    /// The keys with a seq in `(committed, ready]` that changes them. The store's dirty marks are the same set.
    pub(crate) dirty: DirtyKeys,
    /// The highest version that a deleted key of this star ever had: a key that comes back goes on from here.
    pub(crate) version_floor: Version,
    pub(crate) sessions: Sessions,
    pub(crate) collector: Collector,
    pub(crate) guard_changes: GuardChanges,
    pub(crate) write_clock: WriteClock,

    /// At the leader: bytes of the values that it has stamped and not applied; part of the server's sum.
    pub(crate) promised_bytes: u64,
    pub(crate) space: Space,
    pub(crate) key_waits: KeyWaits,
    pub(crate) early: EarlyMessages<Message>,
    pub(crate) progress: RetransmitTimer<Obstacle>,
    /// The last seq of the order with which this server installed its view.
    pub(crate) base: Seq,
    pub(crate) moved: DropProgress,
    pub(crate) reads: WaitingReads,
    pub(crate) copy: Copying,
    pub(crate) disk: Durability,
    pub(crate) scrub: Scrub,
    pub(crate) leaving: GracefulLeave,
    /// Whether this turn had to do with this star: then the end of the turn looks at it.
    pub(crate) is_touched: bool,
}

/// A write that is not committed here.
#[derive(Debug)]
pub(crate) struct Buffered {
    pub(crate) head: WriteHead,
    /// Its value in the store; `None` for a delete.
    pub(crate) place: Option<Place>,
    /// How many bytes of the value have come, from its beginning on.
    pub(crate) received_bytes: u32,
    /// Its place in the order, once the stamp is known here.
    pub(crate) seq: Option<Seq>,
    /// Where the store has its key, once that is marked.
    pub(crate) hint: Hint,
    /// The epoch in which it came.
    pub(crate) epoch: Epoch,
    /// Whether this life of this server took it from a client, and holds it against the buffer limit.
    pub(crate) is_own: bool,
    /// At the origin: who waits for it.
    pub(crate) asker: Option<Asker>,
    pub(crate) arrived_at: Time,
    /// At the origin: when it was last sent, and how often before.
    pub(crate) said_at: Time,
    pub(crate) repeats: u32,
}

impl Buffered {
    /// Returns a complete write of another server, without a stamp.
    #[inline(always)]
    pub(crate) fn new(head: WriteHead, place: Option<Place>, epoch: Epoch, now: Time) -> Self {
        Self {
            received_bytes: head.value_bytes,
            head,
            place,
            seq: None,
            hint: Hint::default(),
            epoch,
            is_own: false,
            asker: None,
            arrived_at: now,
            said_at: now,
            repeats: 0,
        }
    }

    #[inline]
    pub(crate) fn is_complete(&self) -> bool {
        self.received_bytes == self.head.value_bytes
    }

    /// Returns its value, which is empty for a delete.
    #[inline]
    pub(crate) fn value<'a>(&self, store: &'a impl Store) -> &'a [u8] {
        self.place.map_or(&[], |place| store.placed(place))
    }
}

/// Who waits for a seq to be committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Waiter {
    /// A read of a key that was dirty.
    Read(Read),
    /// A list, by its number at the node.
    List(u64),
    /// Another server's read of a key that was dirty here, at the leader.
    Remote { from: ServerId, read: u64 },
}

impl Replica {
    /// The view that this server acts on.
    pub fn view(&self) -> &View {
        &self.view
    }

    pub(crate) fn new(star: StarId) -> Self {
        Self { star, view: Membership::none(star), ..Self::default() }
    }

    /// Has the end of this turn look at this star.
    #[inline]
    pub(crate) fn touch(&mut self, shared: &mut Shared) {
        if !std::mem::replace(&mut self.is_touched, true) {
            shared.touched.push(self.star);
        }
    }

    /// The epoch this server acts in.
    pub fn epoch(&self) -> Epoch {
        self.view.epoch
    }

    /// Whether this server may answer reads of this star while its lease lasts: it has every committed write.
    pub fn serves(&self, me: ServerId) -> bool {
        self.view.serves(me)
    }

    /// A message of another server.
    pub(crate) fn on_message(&mut self, cx: &mut Context<'_, impl Io>, from: ServerId, message: Message) {
        match message.body {
            // These may come from any server, also from one that is not in the view.
            Body::AskFragments { .. }
            | Body::Fragments(_)
            | Body::AskValue { .. }
            | Body::Value { .. }
            | Body::WallClock { .. }
            | Body::SnapshotPiece { .. }
            | Body::SnapshotReceived { .. }
            | Body::Probe { .. }
            | Body::Batch
            | Body::ProbeReply(_) => return self.dispatch(cx, from, message),
            Body::AskCopy | Body::Copy(_) => {
                if message.epoch == self.view.epoch {
                    self.dispatch(cx, from, message);
                }
                return;
            }
            _ => {}
        }
        if message.epoch > self.view.epoch {
            return self.early.push(from, message);
        }
        let counted_anyway = match message.body {
            Body::Hello { .. } => cx.config.has_bug(Bug::EpochMissingFromAcks),
            Body::Install { .. } => cx.config.has_bug(Bug::StaleInstallAccepted),
            _ => false,
        };
        if self.listens_to(cx, from, if counted_anyway { self.view.epoch } else { message.epoch }) {
            self.dispatch(cx, from, message);
        }
    }

    fn dispatch(&mut self, cx: &mut Context<'_, impl Io>, from: ServerId, message: Message) {
        match message.body {
            Body::Write(head) => self.on_write(cx, head, &message.tail),
            Body::Piece { write, offset, pass_on } => self.on_piece(cx, (write, offset), pass_on, &message.tail),
            Body::Fetch { writes } => writes.into_iter().for_each(|write| self.send_again(cx, &[from], write)),
            Body::Read { read, key } => self.on_read(cx, from, read, &key),
            Body::ReadAnswer { read, seq } => self.on_read_answer(cx, read, seq),
            Body::Report { ready, committed } => self.on_report(cx, from, ready, committed),
            Body::Install { from: base, stamps } => self.on_install(cx, from, base, &stamps),
            Body::AskUnderWay { writes } => self.on_ask_under_way(cx, from, writes),
            Body::Finished { writes } => self.on_finished(cx, &writes),
            Body::CatchUp { ask, value_bytes_max, since, kept, last_kept } => {
                self.on_catch_up(cx, Request { from, ask, value_bytes_max, since, kept, last_kept });
            }
            Body::Changes { ask, changes } => {
                cx.shared.probes.record_copy(cx.now, message.tail.len());
                self.on_changes(cx, Reply::new(ask, changes, message.tail));
            }
            Body::TooOld { ask } => self.run_learner(cx, |learner, facts| learner.on_too_old(facts, from, ask)),
            Body::PartRefused { ask, value_bytes } => {
                self.run_learner(cx, |learner, facts| learner.on_refusal(facts, ask, value_bytes));
            }
            Body::WriteLimit { last } => self.on_write_limit(cx, from, last),
            Body::WallClock { unix_ms, complete } => cx.shared.wall_clock.record(cx.now, from, unix_ms, complete),
            Body::AskSpace(head) => self.on_ask_space(cx, from, head),
            Body::Space { write, is_allocated } => self.on_space(cx, from, write, is_allocated),
            Body::MemoryLow => self.on_memory_low(cx.now),
            Body::DiskFull { write } => self.on_disk_full(write),
            Body::Hello { acked } => self.on_hello(cx, from, acked),
            Body::Poll { sent } => self.on_poll(cx, sent),
            Body::Resend { after } => self.on_resend(cx, from, after),
            Body::Sounding { origin, number } => self.on_sounding(cx, from, origin, number),
            Body::SlowLinks { from: senders } => cx.shared.slow.on_told(cx.now, from, &senders),
            Body::AskFragments { after } => self.on_ask_salvaged(cx, from, after),
            Body::Fragments(batch) => self.on_salvaged(cx, from, batch, message.tail),
            Body::AskValue { key, version } => self.on_ask_value(cx, from, key, version),
            Body::Value { key, version, is_found } => {
                self.on_value(cx, from, (&key, version), is_found.then_some(&message.tail));
            }
            Body::JournalBlocked => self.space.blockage.record_notice(cx.now, from),
            Body::Reader { key } => self.on_reader(cx, key.as_ref()),
            Body::SnapshotPiece { owner, offset, is_last } => {
                self.on_snapshot_piece(cx, from, (owner, offset, is_last), &message.tail);
            }
            Body::SnapshotReceived { owner, bytes } => self.on_snapshot_received(cx, from, owner, bytes),
            Body::Probe { sent_ns, sees_delay } => cx.on_probe(from, Time(sent_ns), sees_delay, message.tail.len()),
            Body::ProbeReply(reply) => cx.shared.probes.on_reply(cx.now, from, &reply, &cx.shared.progress),
            Body::AskDigests { after } => self.with_scrub(|scrub, shard| scrub.on_request(cx, shard, after)),
            Body::Digests(part) => self.with_scrub(|scrub, shard| scrub.on_digests(cx, shard, from, part)),
            Body::Outvoted => self.scrub.is_outvoted |= from == self.view.leader,
            Body::AskCopy => {
                let state = self.copy_state(cx);
                self.send(cx, from, Body::Copy(state));
            }
            Body::Copy(state) => self.moved.record_reply(cx.now, from, state),
            // The node divides batches. This one has waited for its epoch.
            Body::Batch | Body::Lap { .. } => {
                sections(&message.tail).for_each(|(section, records)| self.on_section(cx, from, section, records));
            }
        }
    }

    /// Whether what this server says in an epoch, which is none to come, counts here.
    pub(crate) fn listens_to(&self, cx: &mut Context<'_, impl Io>, from: ServerId, epoch: Epoch) -> bool {
        let is_known = self.view.is_member(from) || self.view.learners.contains(&from);
        cx.shared.counters.ignored_old_epoch += u64::from(epoch < self.view.epoch);
        cx.shared.counters.ignored_stranger += u64::from(epoch == self.view.epoch && !is_known);
        epoch == self.view.epoch && is_known
    }

    /// The end of a turn: says once what the turn's inputs gave cause to say.
    pub(crate) fn end_turn(&mut self, cx: &mut Context<'_, impl Io>) {
        self.collect_released(cx);
        self.reserve_memory(cx);
        self.add_to_batches(cx);
        // Nothing of this turn has left yet.
        self.record_progress(cx);
    }

    pub(crate) fn send(&self, cx: &mut Context<'_, impl Io>, to: ServerId, body: Body) {
        cx.effects.send(to, &self.message(body));
    }

    pub(crate) fn send_with_tail(&self, cx: &mut Context<'_, impl Io>, to: ServerId, body: Body, tail: Bytes) {
        if matches!(body, Body::Changes { .. }) {
            cx.shared.probes.record_copy(cx.now, tail.len());
        }
        cx.effects.send(to, &Message { star: self.star, epoch: self.view.epoch, body, tail });
    }

    pub(crate) fn broadcast(&self, cx: &mut Context<'_, impl Io>, body: Body) {
        cx.effects.broadcast(self.view.peers(), &self.message(body));
    }

    pub(crate) fn message(&self, body: Body) -> Message {
        Message { star: self.star, epoch: self.view.epoch, body, tail: Bytes::new() }
    }

    /// Whether nothing is unfinished here.
    pub(crate) fn is_idle(&self) -> bool {
        self.buffer.is_empty()
            && self.order.committed() == self.order.last()
            && self.reads.waiting.is_empty()
            && self.reads.asked.is_empty()
            && self.reads.disk.is_idle()
            && self.reads.postponed.is_empty()
            && (self.installed || !self.view.exists() || self.view.peers().is_empty())
    }

    pub(crate) fn with_scrub(&mut self, act: impl FnOnce(&mut Scrub, Shard<'_>)) {
        act(&mut self.scrub, Shard { view: &self.view, committed: self.order.committed(), recent: &self.copy.recent });
    }

    /// Has an outvoted server compare all its keys with a member's, once it is a learner again.
    fn restart_outvoted_copy(&mut self, cx: &mut Context<'_, impl Io>) {
        if self.scrub.is_outvoted && self.view.learners.contains(&cx.me()) && self.view.serving().next().is_some() {
            self.scrub.is_outvoted = false;
            cx.shared.counters.replicas_repaired += 1;
            self.run_learner(cx, |_, _| Some(Decision::Restart));
        }
    }

    /// Some time has passed.
    pub(crate) fn on_tick(&mut self, cx: &mut Context<'_, impl Io>) {
        self.write_clock.invalidate();
        self.sessions.expire(cx.now, cx.config.session_age_max);
        self.release_writes(cx);
        self.maintain_space(cx);
        self.answer_while_blocked(cx);
        self.refuse_without_copies(cx);
        self.retransmit(cx);
        self.ask_reads_again(cx);
        self.handle_index_damage(cx);
        self.with_scrub(|scrub, shard| scrub.on_tick(cx, shard));
        self.restart_outvoted_copy(cx);
        self.tend_catch_up(cx);
        self.watch_join(cx);
        self.repair_log(cx);
        self.update_attachment(cx);
        self.expire_value_repairs(cx);
        self.maintain_objects(cx);
        self.leaving.on_tick(cx.now, cx.config.repair_after, || self.buffer.values().any(|write| write.is_own));
    }
}
