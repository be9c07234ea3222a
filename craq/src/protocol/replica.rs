//! One shard at one server, which is one node of a chain.
//!
//! The sections of [`Replica`]'s methods follow the life of a write. Takeover, catch-up and repair come last.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use star::protocol::{
    message::Remembered,
    sessions::{Name, Sessions, Standing},
};
use star_control::View;
use star_core::{
    admission::no_lease,
    collections::Set,
    error::ErrorCode,
    ids::{Epoch, Seq, ServerId, StarId, Version},
    key::Key,
    message::ResponseBody,
    protocol::Effects,
    replication::{
        catch_up::{CatchUp, Since, store_object},
        dirty_keys::DirtyKeys,
        early_messages::EarlyMessages,
        graceful_leave::GracefulLeave,
        log::Log,
        requests::{Asker, NewWrite, charged_bytes},
        retransmit::{RetransmitTimer, retransmit_timeout},
    },
    store::{Hint, Modified, Object, Objects, Place, first_keys},
    time::Time,
};

use super::{
    chain::Chain,
    changes::ChangeLog,
    config::{Acks, Bug, NodeConfig, Reads},
    context::{Context, PREFETCHED},
    decided::Decided,
    invariants::Observation,
    message::{
        Body, Changed, ChangedObject, Changes, Entry, ForwardedWrite, Message, Operation, Outcome, Position, WriteId,
    },
};

/// The most writes in one message.
const WRITES_MAX: usize = 1024;

/// Values longer than this travel alone, without being copied into one message with others.
const LARGE_BYTES: usize = 4096;

/// The most own writes sent again at a time.
const WRITES_AT_A_TIME: usize = 256;

/// One star at one server.
#[derive(Debug)]
pub struct Replica {
    pub(crate) star: StarId,
    /// The view that this server acts on. Its epoch only grows.
    pub(crate) view: View,
    /// The view's members from the head to the tail.
    pub(crate) chain: Chain,
    /// The other members, if this server is one.
    peers: Vec<ServerId>,
    /// Whether this server has taken over the order of this view: nothing is passed on, committed or acked before.
    pub(crate) installed: bool,
    /// The last seq that the one before had when this server installed the view. All that was committed in the views
    /// before is in `(0, base]`.
    base: Seq,

    /// The writes after `committed`, without a gap. `committed <= ready() <= log.last()`.
    pub(crate) log: Log<Pending>,
    /// The tail has every write up to here; they are applied here. Never falls within a foundation.
    pub(crate) committed: Seq,
    /// The keys that a write in the log changes. The store's dirty marks are the same set.
    pub(crate) dirty: DirtyKeys,
    /// The highest version that a deleted key of this star ever had: a key that comes back goes on from here.
    version_floor: Version,
    /// The results of requests, in the table that Star has too.
    pub(crate) sessions: Sessions,
    changes: ChangeLog,

    /// Unfinished writes of this server's clients, by their numbers.
    pub(crate) own: BTreeMap<u64, OwnWrite>,
    pub(crate) last_own: u64,
    /// Those of them that go to the head at the end of this turn.
    forward_due: Vec<u64>,
    /// At the head: which writes of each origin were decided in this epoch, or were in the log when it began.
    decided: BTreeMap<ServerId, Decided>,
    /// At the head: bytes of the values that it has ordered and not applied; part of the server's sum.
    promised_bytes: u64,
    /// What the one after this has been sent.
    down: Down,
    /// Whether `committed` has changed in this turn.
    ack_due: bool,
    /// Whether something is missing here that the one before can send again.
    position_due: bool,
    /// The last seq here when something was found missing, so that it is said once.
    missed_after: Option<Seq>,

    /// Reads and lists that wait for the next question to the tail.
    pub(crate) readers: Vec<Waiter>,
    /// What the tail was asked and has not answered.
    asked: BTreeMap<u64, Asked>,
    last_asked: u64,
    /// At a tail that does not have all yet that was committed before its time: what it was asked.
    questions: Vec<Question>,

    early: EarlyMessages<Message>,
    /// What is applied, and how much has come of a value that is not here as a whole.
    progress: RetransmitTimer<(Seq, u32)>,
    catch_up: CatchUp,
    leaving: GracefulLeave,
}

/// An uncommitted write. Only the last one in a chain's log can have an incomplete value.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) entry: Entry,
    /// The location of the value in the store; `None` if the write has no value.
    pub(crate) place: Option<Place>,
    /// The position of the key in the store.
    hint: Hint,
    /// The length of the value's prefix that has been received.
    pub(crate) received_bytes: u32,
    /// When the write arrived.
    since: Time,
}

impl Pending {
    pub(crate) fn is_complete(&self) -> bool {
        self.received_bytes == self.entry.value_bytes
    }
}

/// A write of this server's clients, from its arrival until it is committed here.
#[derive(Debug)]
pub(crate) struct OwnWrite {
    head: ForwardedWrite,
    value: Bytes,
    asker: Asker,
    /// Its place, once it has come down the chain.
    pub(crate) seq: Option<Seq>,
    /// When it was last sent to the head, and how often before.
    said_at: Time,
    repeats: u32,
}

/// A write that the head is to order.
struct Write {
    id: WriteId,
    head: ForwardedWrite,
    value: Bytes,
}

/// What the one after this server has been sent in this epoch.
#[derive(Debug, Default)]
struct Down {
    /// Whether it has been told the order; nothing is sent to it before.
    is_linked: bool,
    /// The first write that it has not been sent.
    next: Seq,
    /// How many bytes of the value of the one before it has been sent.
    sent_bytes: u32,
    /// What it said of itself before this server had the order.
    reported: Option<Position>,
    /// Bytes of large values that came in this turn, so that they can go on without a copy.
    fresh: VecDeque<(Seq, u32, Bytes)>,
}

impl Down {
    /// Keeps bytes that came in this turn until its end, if passing them on by reference is worth it.
    fn keep_fresh(&mut self, seq: Seq, offset: u32, bytes: Bytes) {
        if bytes.len() > LARGE_BYTES {
            self.fresh.push_back((seq, offset, bytes));
        }
    }

    /// The bytes at `offset` of a value, if they came in this turn.
    fn find_fresh(&self, seq: Seq, offset: u32, len: usize) -> Option<Bytes> {
        let holds = |(of, start, bytes): &&(Seq, u32, Bytes)| {
            *of == seq && *start <= offset && (offset - start) as usize + len <= bytes.len()
        };
        let (_, start, bytes) = self.fresh.iter().find(holds)?;
        let at = (offset - start) as usize;
        Some(bytes.slice(at..at + len))
    }
}

/// Who waits for the tail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Waiter {
    /// A read.
    Read(Asker, Key),
    /// A list, by its number at the node.
    List(u64),
}

/// A question to the tail that is not answered yet.
#[derive(Debug)]
struct Asked {
    body: Body,
    waiters: Vec<Waiter>,
    /// When it was last asked.
    at: Time,
}

/// What the tail is asked.
#[derive(Debug)]
struct Question {
    from: ServerId,
    ask: u64,
    /// A key to read; `None`: what is committed?
    key: Option<Key>,
}

/// The part of an answer that is put together.
#[derive(Default)]
struct Part {
    objects: Vec<Changed>,
    results: Vec<Remembered>,
    values: Vec<u8>,
}

impl Part {
    fn is_full(&self, config: &NodeConfig) -> bool {
        self.values.len() >= config.part_bytes || self.objects.len() >= config.part_entries
    }

    fn add_object(&mut self, store: &impl Objects, key: Key) {
        let object = store.get(&key).object.map(|object| {
            self.values.extend_from_slice(object.value);
            let value_bytes = object.value.len() as u32;
            ChangedObject { version: object.version, encoding: object.encoding, value_bytes }
        });
        self.objects.push(Changed { key, object });
    }
}

impl Replica {
    /// `first_own`: below all numbers that this life gives to writes.
    pub(crate) fn new(star: StarId, first_own: u64) -> Self {
        Self {
            star,
            view: View { star, ..View::default() },
            chain: Chain::default(),
            peers: Vec::new(),
            installed: false,
            base: Seq(0),
            log: Log::default(),
            committed: Seq(0),
            dirty: DirtyKeys::default(),
            version_floor: Version(0),
            sessions: Sessions::default(),
            changes: ChangeLog::default(),
            own: BTreeMap::new(),
            last_own: first_own,
            forward_due: Vec::new(),
            decided: BTreeMap::new(),
            promised_bytes: 0,
            down: Down::default(),
            ack_due: false,
            position_due: false,
            missed_after: None,
            readers: Vec::new(),
            asked: BTreeMap::new(),
            last_asked: 0,
            questions: Vec::new(),
            early: EarlyMessages::default(),
            progress: RetransmitTimer::default(),
            catch_up: CatchUp::default(),
            leaving: GracefulLeave::default(),
        }
    }

    /// The epoch this server acts in.
    pub fn epoch(&self) -> Epoch {
        self.view.epoch
    }

    /// The chain that this server acts in.
    pub fn chain(&self) -> &Chain {
        &self.chain
    }

    fn is_head(&self, me: ServerId) -> bool {
        self.chain.head() == Some(me)
    }

    pub(crate) fn is_tail(&self, me: ServerId) -> bool {
        self.chain.tail() == Some(me)
    }

    /// Whether this server may answer reads of this star while its lease lasts: it has every committed write.
    pub(crate) fn serves(&self, me: ServerId) -> bool {
        self.view.serves(me)
    }

    /// The last seq up to which this server has all, values too.
    pub(crate) fn ready(&self) -> Seq {
        let lacks = self.log.get(self.log.last()).is_some_and(|last| !last.is_complete());
        Seq(self.log.last().0 - u64::from(lacks))
    }

    /// A message of another server.
    pub(crate) fn on_message<S: Objects, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        from: ServerId,
        message: Message,
    ) {
        if message.epoch > self.view.epoch {
            return self.early.push(from, message);
        }
        if message.epoch < self.view.epoch {
            cx.shared.counters.ignored_old_epoch += 1;
            return;
        }
        if !self.view.is_member(from) && !self.view.learners.contains(&from) {
            cx.shared.counters.ignored_stranger += 1;
            return;
        }
        match message.body {
            Body::Forward { oldest, writes } => self.on_forward(cx, from, oldest, writes, message.tail),
            Body::Writes { first, entries } => self.on_writes(cx, from, first, entries, message.tail),
            Body::Piece { seq, offset } => self.on_piece(cx, from, seq, offset, message.tail),
            Body::Ack { committed } => self.on_ack(cx, from, committed),
            Body::Ask { ask } => self.on_question(cx, Question { from, ask, key: None }),
            Body::Answer { ask, committed } => self.on_answer(cx, ask, committed),
            Body::Read { ask, key } => self.on_question(cx, Question { from, ask, key: Some(key) }),
            Body::ReadAnswer { ask, body } => self.on_read_answer(cx, ask, &body, &message.tail),
            Body::Position(position) => self.on_position(cx, from, position),
            Body::AskPosition => self.on_ask_position(cx, from),
            Body::Install { from: same, base } => self.on_install(cx, from, same, base),
            Body::CatchUp { ask, since } => self.on_catch_up(cx, from, ask, since),
            Body::Changes { ask, changes } => self.on_changes(cx, ask, changes, &message.tail),
            Body::TooOld { ask } => self.on_too_old(cx, ask),
        }
    }

    /// The end of a turn: says once what the turn's inputs gave cause to say.
    pub(crate) fn end_turn<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.send_forwards(cx);
        self.send_down(cx);
        if std::mem::take(&mut self.ack_due) && self.installed {
            self.send_acks(cx);
        }
        if std::mem::take(&mut self.position_due) {
            self.send_position(cx);
        }
        self.send_questions(cx);
    }

    fn send_acks<S: Objects, E: Effects<Message>>(&self, cx: &mut Context<'_, S, E>) {
        let me = cx.me();
        let ack = Body::Ack { committed: self.acknowledged(cx) };
        match cx.config.acks {
            Acks::Chain => {
                if let Some(before) = self.chain.predecessor(me) {
                    self.send(cx, before, ack);
                }
            }
            Acks::Direct if self.is_tail(me) => cx.effects.broadcast(&self.peers, &self.message(ack)),
            Acks::Direct => {}
        }
    }

    fn send<S: Objects, E: Effects<Message>>(&self, cx: &mut Context<'_, S, E>, to: ServerId, body: Body) {
        cx.effects.send(to, &self.message(body));
    }

    fn message(&self, body: Body) -> Message {
        Message { star: self.star, epoch: self.view.epoch, body, tail: bytes::Bytes::new() }
    }

    /// Whether nothing is unfinished here.
    pub(crate) fn is_idle(&self) -> bool {
        self.own.is_empty()
            && self.committed == self.log.last()
            && self.readers.is_empty()
            && self.asked.is_empty()
            && (self.installed || !self.view.exists() || self.peers.is_empty())
    }

    /// Some time has passed.
    pub(crate) fn on_tick<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.repair(cx);
        self.tend_catch_up(cx);
        self.leaving.on_tick(cx.now, cx.config.repair_after, || !self.own.is_empty());
    }

    /// What this server holds of the star.
    pub fn observe(&self, me: ServerId) -> Observation<'_> {
        Observation {
            star: self.star,
            epoch: self.view.epoch,
            founded: self.view.founded,
            installed: self.installed,
            serving: self.serves(me),
            members: &self.view.members,
            ready: self.ready(),
            committed: self.committed,
            base: self.base,
            unfinished: self.log.len() + self.own.len(),
        }
    }

    /// The pending writes after `after`, with their seqs.
    pub fn pending_after(&self, after: Seq) -> impl Iterator<Item = (Seq, &Entry)> {
        self.log.iter_after(after).map(|(seq, pending)| (seq, &pending.entry))
    }

    // Forwarding
    //
    // A write's first hop: from the server that took it to the head of the chain. Clients may ask any node; a write
    // that comes in elsewhere goes to the head and comes back to its origin on its way down the chain.

    /// A client's write: this server is its origin.
    pub(crate) fn begin<S: Objects, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        asker: Asker,
        write: NewWrite,
    ) {
        let value_bytes = write.value.len() as u32;
        let refusal = self
            .refuse_service(cx)
            .or_else(|| if write.is_admitted { None } else { cx.refuse_overload(charged_bytes(value_bytes)) });
        if let Some(refusal) = refusal {
            return cx.answer(asker, &refusal, &[]);
        }
        cx.shared.own_bytes += charged_bytes(value_bytes);
        self.last_own += 1;
        let number = self.last_own;
        let NewWrite { key, operation, condition, request_id, value, .. } = write;
        let head = ForwardedWrite { number, request_id, key, operation, condition, value_bytes };
        self.own.insert(number, OwnWrite { head, value, asker, seq: None, said_at: cx.now, repeats: 0 });
        if self.is_head(cx.me()) {
            self.decide_own(cx, number);
        } else {
            self.forward_due.push(number);
        }
    }

    /// Why this server can do nothing for a client of this star now, if so.
    pub(crate) fn refuse_service<S: Objects, E: Effects<Message>>(
        &self,
        cx: &Context<'_, S, E>,
    ) -> Option<ResponseBody> {
        self.refuse_stranger(cx).or_else(|| (!cx.lease_valid()).then(|| no_lease(&cx.config.name)))
    }

    /// Refuses what only a serving member can do.
    fn refuse_stranger<S: Objects, E: Effects<Message>>(&self, cx: &Context<'_, S, E>) -> Option<ResponseBody> {
        (!self.serves(cx.me())).then(|| {
            let why = if self.view.exists() { "is not a serving member of" } else { "has not yet received a view of" };
            let text = format!("server {} {why} shard {}; try another server", cx.config.name, self.star);
            ResponseBody::error(ErrorCode::NotServing, text)
        })
    }

    /// At the head: orders a write of its own clients.
    fn decide_own<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, number: u64) {
        let Some(own) = self.own.get(&number) else { return };
        let id = WriteId { origin: cx.me(), number };
        let write = Write { id, head: own.head.clone(), value: own.value.clone() };
        self.decide(cx, write);
    }

    /// This server's writes that have no place in the order it knows, in order.
    fn homeless(&self) -> Vec<u64> {
        self.own.iter().filter(|(_, own)| own.seq.is_none()).map(|(number, _)| *number).collect()
    }

    /// Sends the homeless writes to the head, or orders them if this server is the head.
    fn send_own<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        let homeless = self.homeless();
        if self.is_head(cx.me()) {
            homeless.into_iter().for_each(|number| self.decide_own(cx, number));
        } else if !cx.config.has_bug(Bug::OwnWritesNotResent) {
            self.forward_due = homeless;
        }
    }

    /// Sends what is due to the head: small writes together, a large value alone and without a copy.
    fn send_forwards<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        if self.forward_due.is_empty() {
            return;
        }
        let due = std::mem::take(&mut self.forward_due);
        let Some(head) = self.chain.head().filter(|head| *head != cx.me()) else { return };
        let oldest = self.own.first_key_value().map_or(self.last_own, |(number, _)| *number);
        let mut writes = Vec::new();
        let mut values = BytesMut::new();
        for number in due {
            let Some(own) = self.own.get_mut(&number).filter(|own| own.seq.is_none()) else { continue };
            own.said_at = cx.now;
            let (write, value) = (own.head.clone(), own.value.clone());
            let is_large = value.len() > LARGE_BYTES;
            let is_full = writes.len() >= WRITES_MAX || values.len() + value.len() > cx.config.piece_bytes;
            if !writes.is_empty() && (is_large || is_full) {
                let body = Body::Forward { oldest, writes: std::mem::take(&mut writes) };
                cx.effects.send(head, &Message { tail: values.split().freeze(), ..self.message(body) });
            }
            if is_large {
                let body = Body::Forward { oldest, writes: vec![write] };
                cx.effects.send(head, &Message { tail: value, ..self.message(body) });
            } else {
                writes.push(write);
                values.extend_from_slice(&value);
            }
        }
        if !writes.is_empty() {
            let body = Body::Forward { oldest, writes };
            cx.effects.send(head, &Message { tail: values.freeze(), ..self.message(body) });
        }
    }

    /// At the head: writes that came in elsewhere.
    fn on_forward<S: Objects, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        from: ServerId,
        oldest: u64,
        writes: Vec<ForwardedWrite>,
        mut values: Bytes,
    ) {
        if !self.installed || !self.is_head(cx.me()) {
            return; // The origin sends them again, to whoever is the head then.
        }
        self.decided.entry(from).or_default().finished_below(oldest);
        let mut writes = writes.into_iter();
        for index in 0.. {
            if index % PREFETCHED == 0 && writes.len() > 1 {
                cx.store.expect(writes.as_slice().iter().take(PREFETCHED).map(|write| &write.key));
            }
            let Some(head) = writes.next() else { break };
            let value_bytes = head.value_bytes as usize;
            if value_bytes > values.len() {
                return; // Not what a server of ours sends.
            }
            let value = values.split_to(value_bytes);
            if self.decided.entry(from).or_default().take(head.number) {
                let id = WriteId { origin: from, number: head.number };
                self.decide(cx, Write { id, head, value });
            }
        }
    }

    /// An own write is out of the order again, or done: it takes no more room.
    fn finish_own<S: Objects, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        number: u64,
        body: &ResponseBody,
    ) {
        if let Some(own) = self.own.remove(&number) {
            cx.shared.own_bytes -= charged_bytes(own.head.value_bytes);
            cx.answer(own.asker, body, &[]);
        }
    }

    // The head
    //
    // The head gives each write its place in the order, its version and its outcome (§2.2, §2.3); test-and-set is decided
    // here as well (§4.1.1).

    /// Gives a write the next place. Only called at the head, once installed.
    fn decide<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, write: Write) {
        let Write { id, head, value } = write;
        let name = Name::of(&head.request_id).filter(|_| !cx.config.has_bug(Bug::RequestIdForgotten));
        let standing = name.map_or(Standing::New, |name| self.sessions.judge(name, || self.log.last().next(), None));
        let mut place = None;
        let mut hint = Hint::default();
        let outcome = match standing {
            Standing::Done(outcome) => outcome,
            Standing::Forgotten => Outcome::Forgotten,
            Standing::New => self.judge(cx, &head, &value, &mut place, &mut hint),
        };
        let mut entry = Entry {
            epoch: self.view.epoch,
            write: id,
            request_id: head.request_id,
            key: head.key,
            operation: head.operation,
            outcome,
            repeat: matches!(standing, Standing::Done(_)),
            value_bytes: 0,
        };
        if place.is_some() {
            entry.value_bytes = value.len() as u32;
            self.promised_bytes += u64::from(entry.value_bytes);
            cx.shared.promised_bytes += u64::from(entry.value_bytes);
        }
        let received_bytes = entry.value_bytes;
        cx.shared.counters.ordered += 1;
        self.enter(cx, Pending { entry, place, hint, received_bytes, since: cx.now });
        self.down.keep_fresh(self.log.last(), 0, value);
        self.advance(cx);
    }

    /// What comes of a write that is next in the order. A value that is to be written gets its place in the store, and
    /// its key its mark: what cannot be kept here must not be ordered.
    fn judge<S: Objects, E: Effects<Message>>(
        &self,
        cx: &mut Context<'_, S, E>,
        head: &ForwardedWrite,
        value: &[u8],
        place: &mut Option<Place>,
        hint: &mut Hint,
    ) -> Outcome {
        let (committed, found) = cx.store.look_for(&head.key);
        let committed = committed.unwrap_or_default();
        let latest = self.dirty.get(&head.key).map_or(committed, |dirty| dirty.version);
        if !head.condition.holds(latest) {
            return Outcome::Conflict(latest);
        }
        let base = if cx.config.has_bug(Bug::VersionReused) { committed } else { latest };
        if head.operation == Operation::Delete && latest == Version(0) {
            return Outcome::NotFound;
        }
        if let Operation::Set(encoding) = head.operation {
            if !self.has_room(cx, value.len() as u64) {
                return Outcome::NoSpace;
            }
            let Ok(room) = cx.store.place(&head.key, encoding, value.len()) else { return Outcome::NoSpace };
            cx.store.fill(room, 0, value);
            *place = Some(room);
        }
        let Some(marked) = cx.mark_dirty(&head.key, found) else {
            if let Some(room) = place.take() {
                cx.store.discard(room);
            }
            return Outcome::NoSpace;
        };
        *hint = marked;
        let base = if base == Version(0) { self.version_floor } else { base };
        Outcome::Written(base.max(head.condition.version_floor()).next())
    }

    /// Whether an object can be ordered, so that every node of the chain will have room for it. Heads of other chains
    /// give the same room away at the same time, so each has its part of what is free.
    fn has_room<S: Objects, E: Effects<Message>>(&self, cx: &Context<'_, S, E>, value_bytes: u64) -> bool {
        let usage = cx.store.usage();
        let promised_bytes = cx.shared.promised_bytes;
        let free_bytes = usage.capacity_bytes.saturating_sub(usage.used_bytes) + promised_bytes;
        let heads = self.view.members.len().min(cx.config.stars.into()).max(1);
        promised_bytes + value_bytes <= free_bytes / heads as u64
    }

    /// A value that this head ordered is applied or given up: its room is not promised any more.
    fn note_settled<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, entry: &Entry) {
        let bytes = u64::from(entry.value_bytes).min(self.promised_bytes);
        self.promised_bytes -= bytes;
        cx.shared.promised_bytes -= bytes;
    }

    /// Finds anew what this server has promised as the head, and which writes it need not order again.
    fn begin_as_head<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.decided.clear();
        for (_, pending) in self.log.iter() {
            let id = pending.entry.write;
            self.decided.entry(id.origin).or_default().take(id.number);
        }
        self.promised_bytes = self.log.iter().map(|(_, pending)| u64::from(pending.entry.value_bytes)).sum();
        cx.shared.promised_bytes += self.promised_bytes;
    }

    /// This server may not be the head any more.
    fn end_as_head<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.decided.clear();
        cx.shared.promised_bytes -= std::mem::take(&mut self.promised_bytes);
    }

    /// The seqs of this server's own writes in the log, found anew.
    fn tie_own(&mut self, me: star_core::ServerId, entry: &Entry, seq: Seq) {
        if entry.write.origin == me
            && let Some(own) = self.own.get_mut(&entry.write.number)
        {
            own.seq = Some(seq);
        }
    }

    // Passing writes on
    //
    // Writes go down the chain (§2.3): each node keeps a pending write beside the committed object, marks its key dirty,
    // and passes it on. What came in a turn goes on at its end, in one message unless values are large; a large value is
    // cut into pieces, and each is passed on when it comes, so a long chain is busy with one value all along.

    /// Writes from the one before.
    fn on_writes<S: Objects, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        from: ServerId,
        first: Seq,
        entries: Vec<Entry>,
        mut values: Bytes,
    ) {
        if !self.installed || self.chain.predecessor(cx.me()) != Some(from) {
            return;
        }
        let mut seq = first;
        let mut entries = entries.into_iter();
        for index in 0.. {
            if index % PREFETCHED == 0 && entries.len() > 1 {
                cx.store.expect(entries.as_slice().iter().take(PREFETCHED).map(|entry| &entry.key));
            }
            let Some(entry) = entries.next() else { break };
            let value = values.split_to(values.len().min(entry.value_bytes as usize));
            let is_next = seq == self.log.last().next() && self.ready() == self.log.last();
            if is_next {
                if !self.accept(cx, entry) {
                    break; // No room now; `repair` asks for it again.
                }
            } else if seq > self.log.last() {
                self.miss();
                break;
            }
            self.receive(cx, seq, 0, value);
            seq = seq.next();
        }
        self.advance(cx);
    }

    /// More bytes of a value from the one before.
    fn on_piece<S: Objects, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        from: ServerId,
        seq: Seq,
        offset: u32,
        bytes: Bytes,
    ) {
        if !self.installed || self.chain.predecessor(cx.me()) != Some(from) {
            return;
        }
        if seq > self.log.last() {
            return self.miss();
        }
        self.receive(cx, seq, offset, bytes);
        self.advance(cx);
    }

    /// Something before what came is missing: the one before is told, once.
    fn miss(&mut self) {
        let last = self.log.last();
        if self.missed_after != Some(last) {
            self.missed_after = Some(last);
            self.position_due = true;
        }
    }

    /// Takes the next write in, without the bytes of its value; false if there is no room for it.
    fn accept<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, entry: Entry) -> bool {
        let mut place = None;
        let mut hint = Hint::default();
        if entry.effect().is_some() {
            if let Operation::Set(encoding) = entry.operation {
                let Ok(room) = cx.store.place(&entry.key, encoding, entry.value_bytes as usize) else {
                    cx.shared.counters.no_space += 1;
                    return false;
                };
                place = Some(room);
            }
            let Some(marked) = cx.mark_dirty(&entry.key, hint) else {
                if let Some(room) = place {
                    cx.store.discard(room);
                }
                return false;
            };
            hint = marked;
        }
        self.enter(cx, Pending { entry, place, hint, received_bytes: 0, since: cx.now });
        true
    }

    /// Adds the next write to the log; its key is marked already.
    fn enter<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, pending: Pending) {
        let seq = self.log.last().next();
        let entry = &pending.entry;
        self.tie_own(cx.me(), entry, seq);
        self.note_dirty(seq, entry);
        if let Some(name) = entry.remembered_as() {
            self.sessions.insert(cx.now, seq, name, entry.outcome, cx.config.requests_max);
        }
        self.log.push(pending);
    }

    fn note_dirty(&mut self, seq: Seq, entry: &Entry) {
        let Some(version) = entry.effect() else { return };
        if entry.operation == Operation::Delete {
            self.version_floor = self.version_floor.max(version);
        }
        self.dirty.record(seq, &entry.key, entry.operation, version);
    }

    /// Finds the dirty keys again from the log, after its end was taken back.
    fn find_dirty(&mut self) {
        self.dirty.clear();
        let log = std::mem::take(&mut self.log);
        log.iter().for_each(|(seq, pending)| self.note_dirty(seq, &pending.entry));
        self.log = log;
    }

    /// Bytes of a value have come.
    fn receive<S: Objects, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        seq: Seq,
        offset: u32,
        bytes: Bytes,
    ) {
        let Some(pending) = self.log.get_mut(seq) else { return };
        let end = offset as usize + bytes.len();
        if end > pending.entry.value_bytes as usize || offset > pending.received_bytes {
            return; // Not of this value, or after a gap: the missing part is asked for again.
        }
        if end > pending.received_bytes as usize {
            if let Some(place) = pending.place {
                cx.store.fill(place, offset as usize, &bytes);
            }
            pending.received_bytes = end as u32;
            self.down.keep_fresh(seq, offset, bytes);
        }
    }

    /// Sends the one after all that it has not been sent.
    fn send_down<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        if let Some(to) = self.chain.successor(cx.me()).filter(|_| self.down.is_linked) {
            if self.down.next <= self.log.base() {
                // It was to be sent again, and was acknowledged meanwhile.
                (self.down.next, self.down.sent_bytes) = (self.log.base().next(), 0);
            }
            self.send_rest(cx, to);
            while self.down.next <= self.log.last() {
                self.send_writes(cx, to);
                self.send_rest(cx, to);
            }
        }
        self.down.fresh.clear();
    }

    /// Sends the bytes that have come of a value whose beginning was sent.
    fn send_rest<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, to: ServerId) {
        let seq = Seq(self.down.next.0.saturating_sub(1));
        let Some(received_bytes) = self.log.get(seq).map(|pending| pending.received_bytes) else { return };
        while self.down.sent_bytes < received_bytes {
            let offset = self.down.sent_bytes;
            let len = ((received_bytes - offset) as usize).min(cx.config.piece_bytes);
            let tail = self.value_part(cx, seq, offset, len);
            cx.effects.send(to, &Message { tail, ..self.message(Body::Piece { seq, offset }) });
            self.down.sent_bytes += len as u32;
        }
    }

    /// Sends the next writes in one message: many small ones, or one with a large value or the beginning of one.
    fn send_writes<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, to: ServerId) {
        let first = self.down.next;
        let small_max = LARGE_BYTES.min(cx.config.piece_bytes);
        let mut entries = Vec::new();
        let mut values = BytesMut::new();
        let mut seq = first;
        while let Some(pending) = self.log.get(seq).filter(|_| entries.len() < WRITES_MAX) {
            if pending.entry.value_bytes as usize > small_max || values.len() > cx.config.piece_bytes {
                break;
            }
            entries.push(pending.entry.clone());
            values.extend_from_slice(pending.place.map_or(&[][..], |place| cx.store.placed(place)));
            seq = seq.next();
        }
        let mut tail = values.freeze();
        if entries.is_empty()
            && let Some(pending) = self.log.get(seq)
        {
            entries.push(pending.entry.clone());
            tail = self.value_part(cx, seq, 0, (pending.received_bytes as usize).min(cx.config.piece_bytes));
            self.down.sent_bytes = tail.len() as u32;
            seq = seq.next();
        } else if let Some(pending) = self.log.get(Seq(seq.0 - 1)) {
            self.down.sent_bytes = pending.entry.value_bytes;
        }
        self.down.next = seq;
        cx.effects.send(to, &Message { tail, ..self.message(Body::Writes { first, entries }) });
    }

    fn value_part<S: Objects, E: Effects<Message>>(
        &self,
        cx: &Context<'_, S, E>,
        seq: Seq,
        offset: u32,
        len: usize,
    ) -> Bytes {
        self.down.find_fresh(seq, offset, len).unwrap_or_else(|| {
            let value = self.log.get(seq).and_then(|pending| pending.place).map_or(&[][..], |at| cx.store.placed(at));
            let start = offset as usize;
            Bytes::copy_from_slice(&value[start..start + len])
        })
    }

    // Committing
    //
    // What the tail has is committed (§2.3): it applies a write as soon as it has all of it, and acknowledgements tell the
    // others, which apply it then and answer its client where they are its origin.

    /// Something has come: at the tail it is committed by that.
    fn advance<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        if self.installed && self.is_tail(cx.me()) {
            self.commit_to(cx, self.ready());
            self.answer_questions(cx);
        } else if cx.config.has_bug(Bug::AckBeforeTail) {
            self.ack_due = true;
        }
    }

    /// What this server says to be committed.
    fn acknowledged<S: Objects, E: Effects<Message>>(&self, cx: &Context<'_, S, E>) -> Seq {
        if cx.config.has_bug(Bug::AckBeforeTail) { self.ready() } else { self.committed }
    }

    /// Another node says what is committed. It is of this epoch, and this server has taken over the order, so its log
    /// holds the same writes up to there.
    fn on_ack<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, from: ServerId, committed: Seq) {
        if self.installed && self.peers.contains(&from) {
            self.commit_to(cx, committed);
        }
    }

    /// Applies the writes up to `seq`, which the tail has, in order.
    fn commit_to<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, seq: Seq) {
        let seq = seq.min(self.ready());
        let writes = self.log.iter_after(self.committed).take_while(|(own, _)| *own <= seq);
        cx.store.prefetch_commits(writes.map(|(_, pending)| (pending.hint, pending.place)));
        while self.committed < seq {
            let Some(pending) = self.log.pop() else { break };
            self.committed = self.committed.next();
            self.ack_due = true;
            self.apply(cx, self.committed, pending);
        }
        cx.store.free_replaced();
    }

    /// Applies one committed write and answers its client if this server is its origin.
    fn apply<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, seq: Seq, pending: Pending) {
        cx.shared.counters.committed += 1;
        let Pending { entry, place, hint, .. } = pending;
        if let Some(version) = entry.effect() {
            let written = (version, Modified::NONE);
            self.dirty.apply(cx.store, seq, (&entry.key, hint), place, written);
        }
        if let Some(name) = entry.remembered_as() {
            self.sessions.settle(seq, name, entry.outcome, cx.config.requests_max);
        }
        self.note_settled(cx, &entry);
        if entry.write.origin == cx.me() {
            self.finish_own(cx, entry.write.number, &self.response(entry.outcome, cx.config.stars));
        }
        if entry.effect().is_some() {
            self.changes.push(seq, entry.key, cx.config.changes_max);
        }
    }

    /// Gives up the pending writes after `keep`: they are not of the order. Own ones among them go to the head again.
    fn cut_after<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, keep: Seq) {
        let cut = self.log.cut_after(keep);
        if cut.is_empty() {
            return;
        }
        for (index, Pending { entry, .. }) in cut.iter().enumerate().rev() {
            if let Some(name) = entry.remembered_as() {
                self.sessions.take_back(Seq(self.log.last().0 + 1 + index as u64), name);
            }
        }
        self.find_dirty();
        for Pending { entry, place, .. } in cut {
            if let Some(place) = place {
                cx.store.discard(place);
            }
            if entry.effect().is_some() && !self.dirty.contains_key(&entry.key) {
                cx.store.mark_clean(&entry.key);
            }
            if entry.write.origin == cx.me()
                && let Some(own) = self.own.get_mut(&entry.write.number)
            {
                own.seq = None;
                self.forward_due.push(entry.write.number);
            }
        }
    }

    /// The planted mistake of a new tail: what it had pending is forgotten, and its keys called clean.
    fn forget_pending<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        while let Some(Pending { entry, place, .. }) = self.log.pop() {
            if let Some(place) = place {
                cx.store.discard(place);
            }
            cx.store.mark_clean(&entry.key);
        }
        self.dirty.clear();
        self.committed = self.log.last();
    }

    /// Returns what the client is told.
    fn response(&self, outcome: Outcome, stars: u16) -> ResponseBody {
        match outcome {
            Outcome::Written(version) => ResponseBody::Written { version },
            Outcome::Conflict(version) => ResponseBody::Conflict { version },
            Outcome::NotFound => ResponseBody::NotFound,
            Outcome::Forgotten => self.sessions.refusal(self.star, stars, self.committed),
            Outcome::Incomplete
            | Outcome::Number(_)
            | Outcome::NotAnInteger
            | Outcome::Overflow
            | Outcome::Unreadable => ResponseBody::error(ErrorCode::BadRequest, "CRAQ stores no objects with chunks"),
            Outcome::NoSpace => {
                let text = "the write was not applied: the store of the chain's head is nearly full. \
                        Delete objects, or start the nodes with a larger --capacity";
                ResponseBody::error(ErrorCode::NoSpace, text)
            }
        }
    }

    // Reading
    //
    // Reads (§2.3, §2.4): a clean key is answered here, without a message; for a dirty one the tail is asked what is
    // committed.
    //
    // The paper's version query names a key and gets the number of its committed version. Here the tail answers with its
    // committed seq, which says the same for all keys at once: the reads of a whole turn share one question, and the answer
    // is an acknowledgement as well.
    //
    // Why this is linearizable: a write is committed when the tail has it, so every node before has marked its key by then.
    // A read that begins later meets it here, applied or dirty; if dirty, the tail says at a moment after the read began
    // what is committed, and the read is answered as of that moment. The lease makes sure that the node is still one of the
    // chain.

    /// A client's read.
    pub(crate) fn get<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, asker: Asker, key: &Key) {
        let reads = cx.config.reads;
        let refusal = match reads {
            Reads::Eventual | Reads::Bounded { .. } => self.refuse_stranger(cx),
            Reads::Apportioned | Reads::Tail => self.refuse_service(cx),
        };
        if let Some(refusal) = refusal {
            return cx.answer(asker, &refusal, &[]);
        }
        match reads {
            Reads::Eventual => return cx.answer_from_store(asker, key),
            Reads::Bounded { .. } if self.answer_bounded(cx, asker, key) => return,
            Reads::Bounded { .. } => {
                if let Some(refusal) = self.refuse_service(cx) {
                    return cx.answer(asker, &refusal, &[]);
                }
            }
            Reads::Apportioned | Reads::Tail => {}
        }
        if self.knows_latest(cx, key) {
            cx.shared.counters.reads_clean += 1;
            return cx.answer_from_store(asker, key);
        }
        cx.shared.counters.reads_asked += 1;
        self.readers.push(Waiter::Read(asker, key.clone()));
    }

    /// Whether what is committed here is the latest that any client can have been told of a key.
    fn knows_latest<S: Objects, E: Effects<Message>>(&self, cx: &Context<'_, S, E>, key: &Key) -> bool {
        let is_tail = self.is_tail(cx.me());
        if cx.config.reads.is_plain() && !is_tail {
            return false;
        }
        let is_clean = !cx.store.get(key).dirty || cx.config.has_bug(Bug::DirtyReadAtOnce);
        is_clean || (is_tail && self.may_answer(cx))
    }

    /// At the tail: whether it has all that was committed in the views before, so that what it has is what is committed.
    fn may_answer<S: Objects, E: Effects<Message>>(&self, cx: &Context<'_, S, E>) -> bool {
        self.installed && (self.committed >= self.base || cx.config.has_bug(Bug::TailAnswersEarly))
    }

    /// Answers with the newest object here if it is within the bounds; false if it is not.
    fn answer_bounded<S: Objects, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        asker: Asker,
        key: &Key,
    ) -> bool {
        let Reads::Bounded { versions, age } = cx.config.reads else { return false };
        if cx.now >= cx.shared.certain_until + age {
            return false; // It may be older than the bound.
        }
        let Some(dirty) = self.dirty.get(key) else {
            cx.answer_from_store(asker, key);
            return true;
        };
        let Some(newest) = self.log.get(dirty.last).filter(|newest| newest.is_complete()) else { return false };
        let committed = cx.store.get(key).object.map_or(0, |object| object.version.0);
        let version = newest.entry.effect().unwrap_or_default();
        let oldest = self.log.iter().next().map_or(cx.now, |(_, pending)| pending.since);
        if version.0 - committed.min(version.0) > versions || cx.now.since(oldest) > age {
            return false;
        }
        match (newest.entry.operation, newest.place) {
            (Operation::Set(encoding), Some(place)) => {
                let value = Bytes::copy_from_slice(cx.store.placed(place));
                let (body, value) = ResponseBody::of_object(Some(Object { value: &value, encoding, version }));
                cx.answer(asker, &body, value);
            }
            _ => cx.answer(asker, &ResponseBody::NotFound, &[]),
        }
        true
    }

    /// Whether a list of keys that begin with `prefix` must ask the tail first.
    pub(crate) fn list_must_ask<S: Objects, E: Effects<Message>>(&self, cx: &Context<'_, S, E>, prefix: &str) -> bool {
        let me = cx.me();
        if !self.serves(me) || cx.config.reads == Reads::Eventual || (self.is_tail(me) && self.may_answer(cx)) {
            return false;
        }
        let is_plain = cx.config.reads.is_plain() && !self.is_tail(me);
        is_plain || self.dirty.keys().any(|key| key.as_str().starts_with(prefix))
    }

    /// Asks the tail for all that waits, or answers it where this server is the tail itself.
    fn send_questions<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        if self.readers.is_empty() || !self.installed {
            return;
        }
        let Some(tail) = self.chain.tail() else { return };
        if tail == cx.me() {
            if self.may_answer(cx) {
                let waiters = std::mem::take(&mut self.readers);
                self.answer_waiters(cx, waiters);
            }
            return;
        }
        let mut waiters = std::mem::take(&mut self.readers);
        if cx.config.reads.is_plain() {
            // Each read goes to the tail by itself; what is left asks what is committed.
            let (reads, lists): (Vec<_>, Vec<_>) =
                waiters.into_iter().partition(|waiter| matches!(waiter, Waiter::Read(..)));
            for read in reads {
                self.ask(cx, tail, vec![read]);
            }
            waiters = lists;
        }
        if !waiters.is_empty() {
            self.ask(cx, tail, waiters);
        }
    }

    fn ask<S: Objects, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        tail: ServerId,
        waiters: Vec<Waiter>,
    ) {
        self.last_asked += 1;
        let ask = self.last_asked;
        let body = match &waiters[..] {
            [Waiter::Read(_, key)] if cx.config.reads.is_plain() => Body::Read { ask, key: key.clone() },
            _ => Body::Ask { ask },
        };
        cx.shared.counters.questions += 1;
        self.send(cx, tail, body.clone());
        self.asked.insert(ask, Asked { body, waiters, at: cx.now });
    }

    /// At the tail: another node asks. Needs no lease here: the asker is in the same view when it hears the answer, so
    /// nothing was committed without this server in between.
    fn on_question<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, question: Question) {
        if !self.is_tail(cx.me()) {
            return; // Both are in the same view: not what a server of ours asks.
        }
        if self.may_answer(cx) {
            self.answer_question(cx, question);
        } else if self.questions.iter().all(|known| (known.from, known.ask) != (question.from, question.ask)) {
            self.questions.push(question);
        }
    }

    /// At the tail: answers what it was asked too early.
    fn answer_questions<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        if !self.questions.is_empty() && self.may_answer(cx) {
            for question in std::mem::take(&mut self.questions) {
                self.answer_question(cx, question);
            }
        }
    }

    fn answer_question<S: Objects, E: Effects<Message>>(&self, cx: &mut Context<'_, S, E>, question: Question) {
        let Question { from, ask, key } = question;
        let Some(key) = key else {
            return self.send(cx, from, Body::Answer { ask, committed: self.committed });
        };
        let (body, value) = ResponseBody::of_object(cx.store.get(&key).object);
        let tail = Bytes::copy_from_slice(value);
        cx.effects.send(from, &Message { tail, ..self.message(Body::ReadAnswer { ask, body }) });
    }

    /// The tail says what is committed. This server is before it in the chain, so it has all of that.
    fn on_answer<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, ask: u64, committed: Seq) {
        if !self.installed || committed > self.ready() {
            return;
        }
        if let Some(asked) = self.asked.remove(&ask) {
            self.commit_to(cx, committed);
            self.answer_waiters(cx, asked.waiters);
        }
    }

    /// The tail answers a read.
    fn on_read_answer<S: Objects, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        ask: u64,
        body: &ResponseBody,
        value: &[u8],
    ) {
        let Some(asked) = self.asked.remove(&ask) else { return };
        for waiter in asked.waiters {
            if let Waiter::Read(asker, _) = waiter {
                match self.refuse_service(cx) {
                    Some(refusal) => cx.answer(asker, &refusal, &[]),
                    None => cx.answer(asker, body, value),
                }
            }
        }
    }

    /// Answers those who have waited; the lease may have run out meanwhile.
    fn answer_waiters<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, waiters: Vec<Waiter>) {
        for waiter in waiters {
            match waiter {
                Waiter::Read(asker, key) => match self.refuse_service(cx) {
                    Some(refusal) => cx.answer(asker, &refusal, &[]),
                    None => cx.answer_from_store(asker, &key),
                },
                Waiter::List(list) => cx.shared.lists.release(self.star, list),
            }
        }
    }

    /// What the tail of the view before was asked is asked anew.
    fn ask_anew(&mut self) {
        let asked = std::mem::take(&mut self.asked);
        self.readers.extend(asked.into_values().flat_map(|asked| asked.waiters));
    }

    // Takeover
    //
    // From one view to the next (§2.5), without losing an acknowledged write and without pausing clean reads.
    //
    // A committed write was received by every serving member of the view in which it was committed, so any of them may be
    // the next head: what it has, up to the moment when it adopts the new view, is the order from then on. Each node tells
    // the one before what it has; that one, once it has the order itself, names the point up to which both have the same
    // (INSTALL) and sends what follows. So the order comes down the new chain, whichever nodes were lost: a lost head is
    // replaced by its log's longest copy that serves, a lost tail by the one before, which then has the fewest writes that
    // are not committed, and a lost middle by its neighbours, who find out between them what is missing.

    /// Acts on a new view from now on. Views of older epochs are ignored.
    pub(crate) fn adopt<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, view: &View) {
        if view.epoch <= self.view.epoch {
            return;
        }
        let me = cx.me();
        if view.founded > self.view.founded {
            self.begin_anew(cx);
        }
        self.end_as_head(cx);
        self.view = view.clone();
        self.chain = Chain::in_mesh(view, self.star, cx.config.mesh_nodes);
        self.peers = view.members.iter().copied().filter(|other| *other != me && view.is_member(me)).collect();
        self.installed = false;
        self.down = Down { next: self.down.next, ..Down::default() };
        (self.ack_due, self.position_due, self.missed_after) = (false, false, None);
        self.questions.clear();
        self.ask_anew();
        self.restart_catch_up(me);
        // A value that has come in part: the rest may be at nobody who is still in the chain.
        self.cut_after(cx, self.ready());
        self.progress.touch(cx.now);
        self.leaving.on_view(cx.now, view.leaving.contains(&me));
        let is_readable = self.serves(me) && (self.is_tail(me) || cx.config.reads != Reads::Tail);
        cx.store.set_serving(self.star, is_readable);
        if !view.is_member(me) {
            self.leave(cx);
            self.tend_catch_up(cx);
        } else if self.is_head(me) {
            self.begin_as_head(cx);
            self.base = self.ready();
            self.after_install(cx);
        } else {
            self.send_position(cx);
            self.send_own(cx);
        }
        for (from, message) in self.early.take() {
            self.on_message(cx, from, message);
        }
    }

    /// What this server has, for the one before.
    fn position(&self) -> Position {
        let mut pending: Vec<(Epoch, u64)> = Vec::new();
        for (_, one) in self.log.iter().take_while(|(seq, _)| *seq <= self.ready()) {
            match pending.last_mut() {
                Some((epoch, count)) if *epoch == one.entry.epoch => *count += 1,
                _ => pending.push((one.entry.epoch, 1)),
            }
        }
        Position { installed: self.installed, committed: self.committed, pending }
    }

    fn send_position<S: Objects, E: Effects<Message>>(&self, cx: &mut Context<'_, S, E>) {
        if let Some(before) = self.chain.predecessor(cx.me()) {
            self.send(cx, before, Body::Position(self.position()));
        }
    }

    /// The one after says what it has.
    fn on_position<S: Objects, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        from: ServerId,
        position: Position,
    ) {
        if self.chain.successor(cx.me()) != Some(from) {
            return;
        }
        if self.installed {
            self.bring_up(cx, from, &position);
        } else {
            self.down.reported = Some(position);
        }
    }

    fn on_ask_position<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, from: ServerId) {
        if self.chain.predecessor(cx.me()) == Some(from) {
            self.send_position(cx);
        }
    }

    /// Sends the one after what it lacks, from the end of this turn on. Only once this server has the order.
    fn bring_up<S: Objects, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        to: ServerId,
        position: &Position,
    ) {
        // Whatever anyone knows to be committed is the same in all logs that hold it.
        self.commit_to(cx, position.committed);
        let forgets = cx.config.has_bug(Bug::NotResentToSuccessor);
        if position.installed {
            let next = position.ready().next();
            // Where it has all that was sent it may still lack pieces of the last value.
            if next <= self.down.next && !forgets {
                (self.down.next, self.down.sent_bytes) = (next, 0);
            }
            self.down.is_linked = true;
            return;
        }
        let same = self.same_up_to(position);
        let base = self.base.max(self.ready());
        self.send(cx, to, Body::Install { from: same, base });
        self.down.is_linked = position.ready() >= same;
        self.down.next = if forgets { same.next().max(self.down.next) } else { same.next() };
        self.down.sent_bytes = 0;
    }

    /// Up to where this server and another have the same writes: what either knows to be committed, and what follows with
    /// the same epochs. (Two writes of one seq and one epoch are the same, and so is all before them.)
    fn same_up_to(&self, position: &Position) -> Seq {
        let mut same = self.committed.max(position.committed.min(self.ready()));
        for theirs in position.epochs_after(same) {
            match self.log.get(same.next()) {
                Some(ours) if ours.entry.epoch == theirs && ours.is_complete() => same = same.next(),
                _ => break,
            }
        }
        same
    }

    /// The order comes down the chain.
    fn on_install<S: Objects, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        before: ServerId,
        from: Seq,
        base: Seq,
    ) {
        if self.installed || self.chain.predecessor(cx.me()) != Some(before) {
            return;
        }
        if self.ready() < from {
            return self.fall_behind(cx);
        }
        if !cx.config.has_bug(Bug::KeepsOwnPending) {
            self.cut_after(cx, from.max(self.committed));
        }
        self.base = base;
        self.after_install(cx);
    }

    /// This server has the order of its epoch.
    fn after_install<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.installed = true;
        self.ack_due = true;
        self.progress.touch(cx.now);
        if cx.config.has_bug(Bug::NewTailKeepsOld) && self.is_tail(cx.me()) {
            self.forget_pending(cx);
        }
        self.advance(cx);
        if self.is_head(cx.me()) {
            self.send_own(cx);
        }
        if let (Some(position), Some(to)) = (self.down.reported.take(), self.chain.successor(cx.me())) {
            self.bring_up(cx, to, &position);
        }
    }

    /// The star's history begins anew with this view, because all copies of its objects were lost: what this server may
    /// still hold is of the history before.
    fn begin_anew<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.leave(cx);
        self.forget_objects(cx);
        self.end_as_head(cx);
        let early = std::mem::take(&mut self.early);
        let last_asked = self.last_asked;
        *self = Self { view: self.view.clone(), early, last_asked, ..Self::new(self.star, self.last_own) };
    }

    /// This server is not a member any more: its clients must go elsewhere, and what it holds of the star is history.
    fn leave<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.cut_after(cx, self.committed);
        let text = "this server was removed from the chain before the write was acknowledged, so the write may or may not \
                    be applied. Retry on another server with the same request_id";
        let unfinished = ResponseBody::error(ErrorCode::Unfinished, text);
        for number in self.own.keys().copied().collect::<Vec<_>>() {
            self.finish_own(cx, number, &unfinished);
        }
        self.forward_due.clear();
        self.ask_anew();
        cx.shared.lists.give_up(self.star);
        let text = "this server is no longer a member of the key's chain; try another server";
        let refusal = ResponseBody::error(ErrorCode::NotServing, text);
        for waiter in std::mem::take(&mut self.readers) {
            match waiter {
                Waiter::Read(asker, _) => cx.answer(asker, &refusal, &[]),
                Waiter::List(_) => {}
            }
        }
    }

    // Catch-up
    //
    // How a server that lacks objects of a star gets them, before and while it becomes the chain's tail (§5.3).
    //
    // A *learner* asks a serving member (not the head, where there is another) for one part after another: first all keys in
    // order, as they are when each part is made; then, again and again, the keys that were changed since the first part was
    // made, found in the change log of a member, and with them the results of requests. An answer after which nothing newer is left makes the
    // learner exact: it holds the star as it was at one seq. It says so, the planner makes it a *joining* member, at the end
    // of the chain, and what was done in between comes the same way from the last serving member, which can commit nothing
    // more before.
    //
    // A server that was a member before begins with the changes since its own last seq.

    /// Whether this server has come as far as it must for the next step towards serving.
    pub(crate) fn may_advance(&self, me: ServerId) -> bool {
        if self.view.learners.contains(&me) {
            return self.catch_up.is_exact();
        }
        if self.view.leaving.contains(&me) {
            return self.leaving.is_ready();
        }
        self.view.joining.contains(&me) && self.installed && self.committed >= self.base
    }

    fn lacks_objects(&self, me: ServerId) -> bool {
        self.view.learners.contains(&me) || (self.view.joining.contains(&me) && self.catch_up.is_behind)
    }

    /// A new view: answers to questions of the one before are not taken any more.
    fn restart_catch_up(&mut self, me: ServerId) {
        let serves = self.serves(me);
        self.catch_up.restart(serves);
    }

    /// A joining member is behind what the others have committed.
    fn fall_behind<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        if !self.catch_up.is_behind {
            self.catch_up.is_behind = true;
            self.ask_for_changes(cx);
        }
    }

    /// Asks for the next part, unless an answer is still to be expected.
    fn tend_catch_up<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        if self.catch_up.is_due(cx.now, cx.config.repair_after) && self.lacks_objects(cx.me()) {
            self.ask_for_changes(cx);
        }
    }

    fn ask_for_changes<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        let (ask, since) = self.catch_up.next_request(cx.now, self.committed);
        if let Some(source) = self.source(cx.me()) {
            self.send(cx, source, Body::CatchUp { ask, since });
        }
    }

    /// Whom to ask: when the chain waits for this server, the last serving member, which can apply nothing more
    /// meanwhile; else a member that does not order writes, another one from time to time, in case one does not answer.
    fn source(&self, me: ServerId) -> Option<ServerId> {
        let others: Vec<ServerId> = self.view.serving().filter(|one| *one != me && !self.is_head(*one)).collect();
        if self.catch_up.is_behind || others.is_empty() {
            let serves = |one: &&ServerId| **one != me && self.serves(**one);
            return self.chain.order().iter().rev().find(serves).copied();
        }
        self.catch_up.choose_source(me, &others)
    }

    fn on_catch_up<S: Objects, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        from: ServerId,
        ask: u64,
        since: Since,
    ) {
        if !self.serves(cx.me()) {
            return; // The asker asks another.
        }
        let mut part = Part::default();
        let next = match since {
            Since::Objects { begun, after } => self.part_of_objects(cx, begun, after.as_deref(), &mut part),
            Since::Writes { after, objects_after } if objects_after >= self.changes.forgotten => {
                self.part_of_writes(cx, after, objects_after, &mut part)
            }
            // Which objects were changed since then is forgotten here.
            Since::Writes { .. } => return self.send(cx, from, Body::TooOld { ask }),
        };
        let Part { objects, results, values } = part;
        let evicted = self.sessions.evicted();
        let (committed, version_floor) = (self.committed, self.version_floor);
        let changes = Changes { next, committed, evicted, version_floor, objects, results };
        let body = Body::Changes { ask, changes };
        cx.effects.send(from, &Message { tail: Bytes::from(values), ..self.message(body) });
    }

    fn part_of_objects<S: Objects, E: Effects<Message>>(
        &self,
        cx: &Context<'_, S, E>,
        begun: Option<Seq>,
        after: Option<&str>,
        part: &mut Part,
    ) -> Since {
        // Parts can come from members that have applied less than the first one: what is missing since then comes later.
        let begun = begun.map_or(self.committed, |begun| begun.min(self.committed));
        let mut last = None;
        let mut is_all = true;
        cx.store.list(self.star, "", after, &mut |key| {
            if part.is_full(cx.config) {
                is_all = false;
                return false;
            }
            part.add_object(cx.store, Key::new(key));
            last = Some(key.into());
            true
        });
        if !is_all {
            return Since::Objects { begun: Some(begun), after: last };
        }
        // The requests that are remembered come next, and with them the objects changed since the beginning.
        Since::Writes { after: Seq(0), objects_after: begun }
    }

    fn part_of_writes<S: Objects, E: Effects<Message>>(
        &self,
        cx: &Context<'_, S, E>,
        after: Seq,
        objects_after: Seq,
        part: &mut Part,
    ) -> Since {
        let entries = cx.config.part_entries.max(1);
        let results = self.sessions.changes(after, self.committed, entries);
        let mut last = results.get(entries - 1).map_or(self.committed.max(after), |(seq, _)| *seq);
        let mut keys: Set<&Key> = Set::default();
        for (seq, key) in self.changes.since(after.max(objects_after)) {
            if *seq > last {
                break;
            }
            if keys.insert(key) {
                part.add_object(cx.store, key.clone());
            }
            if part.is_full(cx.config) {
                last = *seq;
            }
        }
        part.results.extend(results.iter().take_while(|(seq, _)| *seq <= last).map(|(_, one)| one.to_remembered()));
        Since::Writes { after: last, objects_after }
    }

    /// The member that was asked has forgotten what was done since: everything is wanted again.
    fn on_too_old<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, ask: u64) {
        if self.catch_up.is_latest(ask) && self.lacks_objects(cx.me()) {
            self.forget_objects(cx);
            self.ask_for_changes(cx);
        }
    }

    /// A part of what this server lacks.
    fn on_changes<S: Objects, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        ask: u64,
        changes: Changes,
        values: &Bytes,
    ) {
        if !self.catch_up.is_latest(ask) || !self.lacks_objects(cx.me()) {
            return; // A late answer.
        }
        let Changes { next, committed, evicted, version_floor, objects, results } = changes;
        self.catch_up.goal = self.catch_up.goal.max(committed);
        if !take_objects(cx, &objects, values) {
            return cx.shared.counters.no_space += 1; // The same part is asked for again.
        }
        if let (Some(Since::Objects { .. }), Since::Writes { .. }) = (&self.catch_up.since, &next) {
            self.sessions = Sessions::default();
        }
        let is_last = results.is_empty() && objects.is_empty();
        self.sessions.take(cx.now, results, evicted, cx.config.requests_max);
        self.version_floor = self.version_floor.max(version_floor);
        let is_whole = self.catch_up.is_complete(&next, committed);
        if is_whole {
            self.now_exact(cx, committed);
        } else if self.catch_up.advance(next) || !is_last {
            self.ask_for_changes(cx);
        }
    }

    /// This server holds the star as it was at `seq`.
    fn now_exact<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, seq: Seq) {
        self.cut_after(cx, self.committed);
        self.committed = seq;
        self.log = Log::after(seq);
        self.changes = ChangeLog::after(seq);
        if self.catch_up.finish(seq) {
            self.send_position(cx);
        }
    }

    /// Forgets all objects of the star, to begin with nothing.
    fn forget_objects<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.cut_after(cx, self.committed);
        first_keys(cx.store, self.star, usize::MAX).iter().for_each(|key| cx.store.remove(key, false));
        self.committed = Seq(0);
        self.log = Log::default();
        self.sessions = Sessions::default();
        self.changes = ChangeLog::default();
        self.catch_up.reset();
    }

    // Repair
    //
    // What heals lost messages: when nothing has moved for a while although something is unfinished, or when a link is new,
    // a server says again what may have been lost. All of it is idempotent.

    /// Says again what may have been lost, if nothing has moved for long enough.
    fn repair<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        if !self.view.is_member(cx.me()) {
            return;
        }
        self.forward_again(cx);
        self.ask_again(cx);
        let last = self.log.last();
        let part = self.log.get(last).filter(|pending| !pending.is_complete());
        let seen = (self.committed, part.map_or(0, |pending| pending.received_bytes));
        let is_done = self.installed && self.committed == last && self.missed_after != Some(last);
        if !self.progress.is_stuck(cx.now, cx.config.repair_after, is_done, seen) {
            return;
        }
        cx.shared.counters.repairs += 1;
        self.missed_after = None;
        self.send_position(cx);
        self.ask_successor(cx);
    }

    /// Asks the one after what it has: the answer acknowledges what it knows to be committed, and shows what it lacks.
    fn ask_successor<S: Objects, E: Effects<Message>>(&self, cx: &mut Context<'_, S, E>) {
        if self.installed
            && let Some(after) = self.chain.successor(cx.me())
        {
            self.send(cx, after, Body::AskPosition);
        }
    }

    /// Sends this server's own writes to the head again that have been without a place for long.
    fn forward_again<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        if self.own.is_empty() || self.is_head(cx.me()) || cx.config.has_bug(Bug::OwnWritesNotResent) {
            return;
        }
        let repair_after = cx.config.repair_after;
        let homeless = self.own.values_mut().filter(|own| own.seq.is_none()).take(WRITES_AT_A_TIME);
        for own in homeless {
            if cx.now.since(own.said_at) >= retransmit_timeout(repair_after, own.repeats, own.head.value_bytes) {
                own.repeats += 1;
                self.forward_due.push(own.head.number);
            }
        }
    }

    /// Asks the tail again what it has not answered for long.
    fn ask_again<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        let Some(tail) = self.chain.tail().filter(|_| self.installed) else { return };
        let mut due = Vec::new();
        for asked in self.asked.values_mut() {
            if cx.now.since(asked.at) >= cx.config.repair_after {
                asked.at = cx.now;
                due.push(asked.body.clone());
            }
        }
        for body in due {
            self.send(cx, tail, body);
        }
    }

    /// The link to a server is new: what was sent before may be lost.
    pub(crate) fn on_link_up<S: Objects, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, peer: ServerId) {
        let me = cx.me();
        if !self.peers.contains(&peer) {
            return;
        }
        if self.chain.predecessor(me) == Some(peer) {
            self.send_position(cx);
        }
        if self.chain.successor(me) == Some(peer) {
            self.ask_successor(cx);
        }
        if self.chain.head() == Some(peer) {
            self.send_own(cx);
        }
        if self.chain.tail() == Some(peer) && self.installed {
            let questions: Vec<Body> = self.asked.values().map(|asked| asked.body.clone()).collect();
            questions.into_iter().for_each(|body| self.send(cx, peer, body));
        }
    }
}

/// Applies objects as they are at another server; false if there is no room for one.
fn take_objects<S: Objects, E: Effects<Message>>(
    cx: &mut Context<'_, S, E>,
    objects: &[Changed],
    values: &Bytes,
) -> bool {
    let mut values = values.clone();
    for Changed { key, object } in objects {
        let Some(object) = object else {
            if !cx.config.has_bug(Bug::ResurrectedByCatchUp) {
                cx.store.remove(key, false);
            }
            continue;
        };
        if !store_object(
            cx.store,
            key,
            (object.version, Modified::NONE),
            object.encoding,
            object.value_bytes,
            &mut values,
        ) {
            return false;
        }
    }
    true
}
