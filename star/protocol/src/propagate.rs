//! A write leaves its origin: a small one for the leader, and a large one for every member.

use bytes::Bytes;
use star_core::{
    admission::no_lease,
    error::ErrorCode,
    ids::{ClientId, Seq, ServerId},
    key::Key,
    message::ResponseBody,
    protocol::Effects,
    replication::requests::{Asker, NewWrite, Operation, charged_bytes},
    store::{Modified, NoSpace, Place, StoredEncoding, prelude::*},
};

use super::{
    chain::{CHAINS, chain_of, links_of, next_in_chain},
    cold_keys::retry_after_flush,
    config::Bug,
    context::{Context, Io},
    message::{Body, Message, PassOn, WriteHead, WriteId},
    min_copies,
    replica::{Buffered, Replica},
    sessions::Standing,
    space::{Allowance, FREE_MEMORY_ADVICE},
};

/// What a server knows of a write when a copy of it arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Arrival {
    New,
    /// Its stamp came first.
    Stamped,
    /// An earlier copy came, perhaps without the whole value.
    Buffered,
    /// It is a late copy, which nothing needs.
    Finished,
}

impl Replica {
    /// A client's write: this server is its origin. `modified` replaces the current time.
    #[inline(always)]
    pub(crate) fn begin(
        &mut self,
        cx: &mut Context<'_, impl Io>,
        asker: Asker,
        write: NewWrite,
        allowance: Allowance,
        modified: Option<Modified>,
    ) {
        let charged = charged_bytes(write.value.len() as u32);
        let refusal = self
            .refuse_write(cx, &write)
            .or_else(|| if write.is_admitted { None } else { cx.shared.refuse_overload(cx.config, charged) });
        if let Some(refusal) = refusal {
            return cx.reject_write(asker, &write, &refusal);
        }
        let modified = modified.unwrap_or_else(|| self.write_time(cx));
        if cx.must_queue(&write) {
            return cx.enqueue(asker, write, allowance, modified);
        }
        self.start_write(cx, asker, write, allowance, modified);
    }

    /// Returns why this star takes no write from this server now, if so.
    #[inline(always)]
    pub(crate) fn refuse_write(&self, cx: &Context<'_, impl Io>, write: &NewWrite) -> Option<ResponseBody> {
        if let Some(refusal) = self.refuse_service(cx) {
            // A client reports its last refusal, whichever server that came from.
            let is_short = self.copy_shortage.has_lasted(cx.now) && cx.lease_valid() && !self.view.members.is_empty();
            return Some(if is_short {
                min_copies::refusal(cx.shared.cluster.as_deref(), &self.view, false)
            } else {
                refusal
            });
        }
        self.refuse_while_blocked(cx, &write.request_id).or_else(|| {
            // If only the leader refused it, a late copy could be stamped once the order has reached the id.
            (self.sessions.is_ahead(&write.request_id, self.order.ready()) && !cx.config.has_bug(Bug::FutureIdAccepted))
                .then(|| self.sessions.refusal(self.star, cx.config.stars, self.order.committed()))
        })
    }

    /// Places the value of an admitted write, and sends the write out.
    #[inline(always)]
    pub(crate) fn start_write(
        &mut self,
        cx: &mut Context<'_, impl Io>,
        asker: Asker,
        write: NewWrite,
        allowance: Allowance,
        modified: Modified,
    ) {
        let place = match write.operation {
            Operation::Set(encoding) => match place(cx, &write.key, encoding, &write.value, allowance) {
                Ok(place) => Some(place),
                Err(full) => return reject_for_space(cx, asker, &write, full),
            },
            Operation::Delete => None,
        };
        self.originate(cx, Some(asker), write, place, allowance, modified);
        self.advance(cx);
    }

    /// Sends out an admitted write whose value is at `place`. [`Self::advance`] is due.
    #[inline(always)]
    pub(crate) fn originate(
        &mut self,
        cx: &mut Context<'_, impl Io>,
        asker: Option<Asker>,
        write: NewWrite,
        place: Option<Place>,
        allowance: Allowance,
        modified: Modified,
    ) {
        let value_bytes = write.value.len() as u32;
        cx.shared.last_write += 1;
        cx.shared.overload.record_accepted(charged_bytes(value_bytes));
        let id = WriteId { origin: cx.me(), number: cx.shared.last_write };
        let mut head = WriteHead {
            id,
            request_id: write.request_id,
            key: write.key,
            operation: write.operation,
            condition: write.condition,
            value_bytes,
            behind: WriteHead::behind_for(id.number - self.buffer.add_own(id)),
            modified,
            uses_reserve: allowance == Allowance::Reserve,
            pass_on: PassOn::No,
        };
        cx.shared.own.add(&head);
        if self.installed {
            self.send_out(cx, &mut head, &write.value);
        }
        self.buffer.insert(Buffered { is_own: true, asker, ..Buffered::new(head, place, self.view.epoch, cx.now) });
        self.on_complete(cx, id);
    }

    /// Returns what this server knows of a write that has arrived.
    #[inline]
    fn classify(&mut self, me: ServerId, head: &WriteHead) -> Arrival {
        let is_late = self.buffer.is_late_copy(head);
        if let Some(write) = self.buffer.get(&head.id) {
            return if write.is_own { Arrival::Finished } else { Arrival::Buffered };
        }
        if self.buffer.missing_at(&head.id).is_some() {
            return Arrival::Stamped; // Also where an earlier life of this server was the origin.
        }
        // The leader answers a repeated request; to everyone else its write is nothing new.
        let is_finished = head.id.origin == me
            || is_late
            || (!self.view.is_leader() && self.sessions.judge(head, || Seq(ClientId::BORN_MAX), None) != Standing::New);
        if is_finished { Arrival::Finished } else { Arrival::New }
    }

    /// Why this server can do nothing for a client of this star now, if so.
    #[inline]
    pub(crate) fn refuse_service(&self, cx: &Context<'_, impl Io>) -> Option<ResponseBody> {
        let joins = cx.config.has_bug(Bug::JoiningServesReads) && self.view.is_member(cx.me());
        if !self.view.is_serving() && !joins {
            return Some(self.not_serving_error(cx));
        }
        (!cx.lease_valid()).then(|| no_lease(&cx.config.name))
    }

    #[cold]
    fn not_serving_error(&self, cx: &Context<'_, impl Io>) -> ResponseBody {
        let (me, star) = (&cx.config.name, self.star);
        let others = self.view.serving().filter(|member| *member != cx.me());
        let text = match cx.shared.cluster.as_ref().map(|cluster| cluster.names(others)) {
            Some(names) if !names.is_empty() => format!("server {me} does not serve star {star}: ask one of {names}"),
            _ if let Some(why) = cx.shared.cluster.as_ref().and_then(|cluster| cluster.why_blocked(&self.view)) => {
                format!("star {star} is not served: {why}")
            }
            _ => format!("server {me} has no view of star {star} with a serving member; try another server"),
        };
        ResponseBody::error(ErrorCode::NotServing, text)
    }

    /// Returns how the first receiver forwards a large write of this server.
    fn way_of(&self, cx: &mut Context<'_, impl Io>, head: &WriteHead) -> PassOn {
        if self.view.peers().len() < 2 || (head.value_bytes as usize) < cx.config.chain_from_bytes {
            PassOn::No
        } else if cx.shared.slow.any() {
            self.chain_without_slow_links(cx, head.id.number)
        } else {
            PassOn::Chain
        }
    }

    /// The first chain of a write of this server that has no slow link in it; if there is none, no chain.
    fn chain_without_slow_links(&self, cx: &mut Context<'_, impl Io>, number: u64) -> PassOn {
        let (me, slow) = (cx.me(), &cx.shared.slow);
        let is_free = |chain: &u8| {
            let order = chain_of(&self.view.members, number, *chain);
            links_of(&order, me).all(|(from, to)| !slow.is_slow(from, to))
        };
        let free = (0..CHAINS).find(is_free);
        cx.shared.counters.went_around += u64::from(free != Some(0));
        match free {
            Some(0) => PassOn::Chain,
            Some(chain) => PassOn::OtherChain(chain),
            None => PassOn::No,
        }
    }

    /// Sends a new write of this server. The leader's small ones leave with their stamps.
    #[inline]
    fn send_out(&mut self, cx: &mut Context<'_, impl Io>, head: &mut WriteHead, value: &Bytes) {
        let leader = self.view.leader;
        if !cx.config.is_small(head) {
            head.pass_on = self.way_of(cx, head);
            match self.passes_on(cx.me(), head.id, head.pass_on) {
                Some((next, _)) => self.send_value(cx, &[next], head, value),
                None => self.send_around(cx, self.view.peers(), head, value),
            }
        } else if leader != cx.me() {
            if cx.shared.slow.any() && cx.shared.slow.is_slow(cx.me(), leader) {
                self.send_around(cx, &[leader], head, value);
            } else {
                self.leader_link.unsent.push(head.id.number);
            }
        }
    }

    /// Sends an unstamped write of this server again, to those of these members that need it.
    pub(crate) fn send_own_again(&mut self, cx: &mut Context<'_, impl Io>, to: &[ServerId], id: WriteId) {
        if !self.buffer.get(&id).is_some_and(|write| cx.config.is_small(&write.head)) {
            self.send_again(cx, to, id);
        } else if to.contains(&self.view.leader) {
            cx.shared.counters.sent_again += 1;
            self.leader_link.unsent.push(id.number);
        }
    }

    /// Sends a write to some members, to those behind a slow link by another one, which passes it on: one for each.
    fn send_around(&self, cx: &mut Context<'_, impl Io>, to: &[ServerId], head: &WriteHead, value: &Bytes) {
        if !cx.shared.slow.any() {
            return self.send_value(cx, to, head, value);
        }
        let (me, slow) = (cx.me(), &cx.shared.slow);
        let mut straight = to.to_vec();
        let mut free = self.view.peers().to_vec();
        let mut around: Vec<(ServerId, ServerId)> = Vec::new();
        for member in to.iter().copied().filter(|member| slow.is_slow(me, *member)) {
            let helps = |by: &ServerId| !slow.is_slow(me, *by) && !slow.is_slow(*by, member);
            let helpers: Vec<ServerId> = free.iter().copied().filter(|by| *by != member && helps(by)).collect();
            if !helpers.is_empty() {
                // By turns, so that the links to the member share what the slow one does not carry.
                let by = helpers[(head.id.number % helpers.len() as u64) as usize];
                straight.retain(|one| *one != member && *one != by);
                free.retain(|one| *one != member && *one != by);
                around.push((by, member));
            }
        }
        cx.shared.counters.went_around += u64::from(!around.is_empty());
        self.send_value(cx, &straight, head, value);
        for (by, member) in around {
            self.send_value(cx, &[by], &WriteHead { pass_on: PassOn::To(member), ..head.clone() }, value);
        }
    }

    /// To whom this server passes on what it gets of a write, and what that one does with it.
    fn passes_on(&self, me: ServerId, id: WriteId, pass_on: PassOn) -> Option<(ServerId, PassOn)> {
        if let PassOn::To(member) = pass_on {
            return self.view.peers().contains(&member).then_some((member, PassOn::No));
        }
        let next = next_in_chain(&chain_of(&self.view.members, id.number, pass_on.chain()?), me);
        // At the origin the next is never the origin, for a chain has others in it.
        (next != id.origin).then_some((next, pass_on))
    }

    /// Sends a write to some servers, its value in pieces.
    fn send_value(&self, cx: &mut Context<'_, impl Io>, to: &[ServerId], head: &WriteHead, value: &Bytes) {
        let piece_bytes = cx.config.piece_bytes;
        let tail = value.slice(..value.len().min(piece_bytes));
        let message = Message { tail, ..self.message(Body::Write(head.clone())) };
        cx.effects.broadcast(to, &message);
        let mut offset = piece_bytes;
        while offset < value.len() {
            let tail = value.slice(offset..value.len().min(offset + piece_bytes));
            let body = Body::Piece { write: head.id, offset: offset as u32, pass_on: head.pass_on };
            cx.effects.broadcast(to, &Message { tail, ..self.message(body) });
            offset += piece_bytes;
        }
    }

    /// Sends a write that is held here to one server directly, from the store.
    pub(crate) fn send_again(&self, cx: &mut Context<'_, impl Io>, to: &[ServerId], id: WriteId) {
        let Some(write) = self.buffer.get(&id).filter(|write| write.is_complete()) else { return };
        let value = Bytes::copy_from_slice(write.value(cx.store));
        cx.shared.counters.sent_again += 1;
        self.send_value(cx, to, &WriteHead { pass_on: PassOn::No, ..write.head.clone() }, &value);
    }

    pub(crate) fn on_write(&mut self, cx: &mut Context<'_, impl Io>, head: WriteHead, tail: &Bytes) {
        let id = head.id;
        if let Some((next, pass_on)) = self.passes_on(cx.me(), id, head.pass_on) {
            let head = WriteHead { pass_on, ..head.clone() };
            self.send_with_tail(cx, next, Body::Write(head), tail.clone());
        }
        self.take_write(cx, head, tail);
        self.advance(cx);
    }

    /// A write of another server, with the first bytes of its value.
    pub(crate) fn take_write(&mut self, cx: &mut Context<'_, impl Io>, head: WriteHead, bytes: &[u8]) {
        let id = head.id;
        let arrival = self.classify(cx.me(), &head);
        if arrival == Arrival::Finished {
            return;
        }
        if arrival == Arrival::Buffered {
            return self.receive(cx, id, 0, bytes);
        }
        let seq = if arrival == Arrival::Stamped { self.buffer.missing_at(&id) } else { None };
        let is_whole = bytes.len() == head.value_bytes as usize;
        if !self.place_write(cx, head, bytes, seq) {
            return;
        }
        self.buffer.forget_missing(&id);
        if is_whole {
            self.on_complete(cx, id);
        } else {
            self.receive(cx, id, 0, bytes);
        }
    }

    /// Adds another server's write to the buffer, with its value if `bytes` is all of that. Returns false if there is no space. The write
    /// then stays unknown here, and `retransmit` asks for it again.
    #[inline(always)]
    pub(crate) fn place_write(
        &mut self,
        cx: &mut Context<'_, impl Io>,
        head: WriteHead,
        bytes: &[u8],
        seq: Option<Seq>,
    ) -> bool {
        self.observe_time(cx, head.modified);
        let value_bytes = head.value_bytes as usize;
        let is_whole = bytes.len() == value_bytes;
        let place = match head.operation {
            Operation::Delete => None,
            Operation::Set(encoding) => {
                let placed = if is_whole {
                    cx.store.place_value(&head.key, encoding, bytes)
                } else {
                    cx.store.place(&head.key, encoding, value_bytes)
                };
                let placed = placed.or_else(|refusal| {
                    let allowance = if seq.is_some() { Allowance::Reserve } else { head.allowance() };
                    let whole = if is_whole { bytes } else { &[] };
                    allowance.place_after(refusal, cx.store, (&head.key, encoding, value_bytes), whole)
                });
                let Ok(place) = placed else {
                    self.no_room_for(cx, &head, seq.is_some());
                    return false;
                };
                Some(place)
            }
        };
        let received_bytes = if is_whole { head.value_bytes } else { 0 };
        self.buffer.insert(Buffered { received_bytes, seq, ..Buffered::new(head, place, self.view.epoch, cx.now) });
        true
    }

    /// There is no room for another server's write. The leader refuses it; at a member with its stamp, writes without one
    /// make room for it, and then `retransmit` asks for it again.
    #[cold]
    fn no_room_for(&mut self, cx: &mut Context<'_, impl Io>, head: &WriteHead, is_stamped: bool) {
        cx.shared.counters.no_space += 1;
        if self.installed && self.view.is_leader() {
            self.refuse_unheld(cx, head);
        } else if is_stamped {
            self.record_stall(cx.now);
            let unstamped = self.buffer.ids_where(|write| write.seq.is_none() && !write.is_own);
            unstamped.into_iter().for_each(|id| self.drop_write(cx, id));
        }
    }

    pub(crate) fn on_piece(
        &mut self,
        cx: &mut Context<'_, impl Io>,
        (id, offset): (WriteId, u32),
        pass_on: PassOn,
        tail: &Bytes,
    ) {
        if let Some((next, pass_on)) = self.passes_on(cx.me(), id, pass_on) {
            self.send_with_tail(cx, next, Body::Piece { write: id, offset, pass_on }, tail.clone());
        }
        self.receive(cx, id, offset, tail);
        self.advance(cx);
    }

    /// Bytes of a value have come.
    fn receive(&mut self, cx: &mut Context<'_, impl Io>, id: WriteId, offset: u32, bytes: &[u8]) {
        let Some(write) = self.buffer.get_mut(&id).filter(|write| !write.is_own) else { return };
        write.epoch = self.view.epoch;
        let end = offset as usize + bytes.len();
        if end > write.head.value_bytes as usize || offset > write.received_bytes {
            return; // Not of this value, or after a gap: the missing part is asked for again.
        }
        if end > write.received_bytes as usize {
            if let Some(place) = write.place {
                cx.store.fill(place, offset as usize, bytes);
            }
            write.received_bytes = end as u32;
        }
        if write.is_complete() {
            self.on_complete(cx, id);
        }
    }

    /// All of a write is here. [`Self::advance`] is due.
    #[inline]
    fn on_complete(&mut self, cx: &mut Context<'_, impl Io>, id: WriteId) {
        if self.installed && self.view.is_leader() {
            self.stamp(cx, id);
        } else if let Some(index) = cx.store.key_index()
            && let Some(write) = self.buffer.get(&id)
        {
            // The leader reads the key from its own disk meanwhile.
            index.fetch_key(&write.head.key, false);
        }
    }

    /// Takes a write out that never will be done here, and gives its room back.
    pub(crate) fn drop_write(&mut self, cx: &mut Context<'_, impl Io>, id: WriteId) {
        let Some(write) = self.buffer.remove(&id) else { return };
        if let Some(place) = write.place {
            cx.store.discard(place);
        }
        if write.is_own {
            cx.shared.own.remove(&write.head);
        }
        if let Some(asker) = write.asker {
            let text = "this server was removed from the star before the write was acknowledged, so the write may or may not \
                        be applied. Retry on another server with the same request_id";
            cx.answer(asker, &ResponseBody::error(ErrorCode::Unfinished, text), &[]);
        }
    }
}

#[inline]
fn place(
    cx: &mut Context<'_, impl Io>,
    key: &Key,
    encoding: StoredEncoding,
    value: &Bytes,
    allowance: Allowance,
) -> Result<Place, NoSpace> {
    // A burst of writes that the leader would refuse must not occupy the reserve meanwhile.
    let placed = if cx.store.keeps_reserve() {
        cx.store.place_value(key, encoding, value)
    } else {
        Err(NoSpace { wanted_bytes: value.len() as u64, free_bytes: 0 })
    };
    placed.or_else(|refusal| allowance.place_after(refusal, cx.store, (key, encoding, value.len()), value))
}

/// Refuses a write whose value its origin cannot place.
#[cold]
fn reject_for_space(cx: &mut Context<'_, impl Io>, asker: Asker, write: &NewWrite, full: NoSpace) {
    let refusal = retry_after_flush(cx.store, write.value.len()).unwrap_or_else(|| {
        cx.shared.counters.no_space += 1;
        let name = &cx.config.name;
        let why = if full.free_bytes > full.wanted_bytes && !cx.store.has_free_entry() {
            format!("the store of server {name} has no entries left for new keys. Delete objects, or raise [store] entries_max")
        } else {
            let disk = if cx.store.has_disk_room() { "" } else { ", and so is its journal disk" };
            format!("the memory of server {name} is full{disk}: {full}. {FREE_MEMORY_ADVICE}")
        };
        ResponseBody::error(ErrorCode::NoSpace, format!("the write was not applied: {why}"))
    });
    cx.reject_write(asker, write, &refusal);
}
