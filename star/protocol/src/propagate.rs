//! Moves a write's value: into the store of its origin, and from there to other members, directly, along a chain or around slow links.

use bytes::Bytes;
use star_types::{
    error::ErrorCode,
    ids::ServerId,
    key::Key,
    message::ResponseBody,
    protocol::Effects,
    replication::requests::{Asker, NewWrite},
    store::{NoSpace, Place, StoredEncoding, prelude::*},
};

use crate::{
    chain::{CHAINS, chain_of, links_of, next_in_chain},
    cold_keys::retry_after_flush,
    context::{Context, Io},
    membership::Membership,
    message::{Body, Message, PassOn, WriteHead, WriteId},
    space::{Allowance, FREE_MEMORY_ADVICE},
    uncommitted_writes::UncommittedWrites,
};

#[inline]
pub(crate) fn place(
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
pub(crate) fn reject_for_space(cx: &mut Context<'_, impl Io>, asker: Asker, write: &NewWrite, full: NoSpace) {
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

/// Returns how the first receiver forwards a large write of this server.
pub(crate) fn way_of(cx: &mut Context<'_, impl Io>, view: &Membership, head: &WriteHead) -> PassOn {
    if view.peers().len() < 2 || (head.value_bytes as usize) < cx.config.chain_from_bytes {
        PassOn::No
    } else if cx.shared.slow.any() {
        chain_without_slow_links(cx, view, head.id.number)
    } else {
        PassOn::Chain
    }
}

/// The first chain of a write of this server that has no slow link in it; if there is none, no chain.
fn chain_without_slow_links(cx: &mut Context<'_, impl Io>, view: &Membership, number: u64) -> PassOn {
    let (me, slow) = (cx.me(), &cx.shared.slow);
    let is_free = |chain: &u8| {
        let order = chain_of(&view.members, number, *chain);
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

/// Sends a write to some members, to those behind a slow link by another one, which passes it on: one for each.
pub(crate) fn send_around(
    cx: &mut Context<'_, impl Io>,
    view: &Membership,
    to: &[ServerId],
    head: &WriteHead,
    value: &Bytes,
) {
    if !cx.shared.slow.any() {
        return send_value(cx, view, to, head, value);
    }
    let (me, slow) = (cx.me(), &cx.shared.slow);
    let mut straight = to.to_vec();
    let mut free = view.peers().to_vec();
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
    send_value(cx, view, &straight, head, value);
    for (by, member) in around {
        send_value(cx, view, &[by], &WriteHead { pass_on: PassOn::To(member), ..head.clone() }, value);
    }
}

/// To whom this server passes on what it gets of a write, and what that one does with it.
pub(crate) fn passes_on(view: &Membership, me: ServerId, id: WriteId, pass_on: PassOn) -> Option<(ServerId, PassOn)> {
    if let PassOn::To(member) = pass_on {
        return view.peers().contains(&member).then_some((member, PassOn::No));
    }
    let next = next_in_chain(&chain_of(&view.members, id.number, pass_on.chain()?), me);
    // At the origin the next is never the origin, for a chain has others in it.
    (next != id.origin).then_some((next, pass_on))
}

/// Sends a write to some servers, its value in pieces.
pub(crate) fn send_value(
    cx: &mut Context<'_, impl Io>,
    view: &Membership,
    to: &[ServerId],
    head: &WriteHead,
    value: &Bytes,
) {
    let piece_bytes = cx.config.piece_bytes;
    let tail = value.slice(..value.len().min(piece_bytes));
    let message = Message { tail, ..view.message(Body::Write(head.clone())) };
    cx.effects.broadcast(to, &message);
    let mut offset = piece_bytes;
    while offset < value.len() {
        let tail = value.slice(offset..value.len().min(offset + piece_bytes));
        let body = Body::Piece { write: head.id, offset: offset as u32, pass_on: head.pass_on };
        cx.effects.broadcast(to, &Message { tail, ..view.message(body) });
        offset += piece_bytes;
    }
}

/// Sends a write that is held here to one server directly, from the store.
pub(crate) fn send_again(
    cx: &mut Context<'_, impl Io>,
    view: &Membership,
    buffer: &UncommittedWrites,
    to: &[ServerId],
    id: WriteId,
) {
    let Some(write) = buffer.get(&id).filter(|write| write.is_complete()) else { return };
    let value = Bytes::copy_from_slice(write.value(cx.store));
    cx.shared.counters.sent_again += 1;
    send_value(cx, view, to, &WriteHead { pass_on: PassOn::No, ..write.head.clone() }, &value);
}
