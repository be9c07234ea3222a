//! Makes sure that every member has space for a write before the leader stamps it: a stamp cannot be taken back, and a commit needs all
//! members.
//!
//! The leader *promises* a write that fits its share of the space that every store has. For any other write it *asks* the members first,
//! and they allocate the value before they respond. Ordinary writes must leave each member's `reserve` free.

mod blocked_journal;
mod reserve;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use star_core::{
    error::ErrorCode,
    ids::{Seq, ServerId},
    message::ResponseBody,
    protocol::Effects,
    store::prelude::*,
    time::Time,
};

use self::blocked_journal::Blockage;
pub(crate) use self::reserve::Allowance;
use crate::{
    cold_keys::retry_after_any_flush,
    context::{Context, Io},
    message::{Body, Operation, WriteHead, WriteId},
    replica::Replica,
    retransmit::Backoff,
};

/// How often a member repeats [`Body::MemoryLow`], and how long the leader acts on it.
pub(crate) const WARN_EVERY: Duration = Duration::from_millis(250);
pub(crate) const WARNING_LASTS: Duration = Duration::from_secs(1);

/// A member offers to leave once it has had no space for a stamped write for this long. Eviction or a delete may free some before.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// A member with a full disk leaves its stars within this time, if the others can continue without it.
pub(crate) const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// What to do about [`ErrorCode::NoSpace`], if memory is full.
pub(crate) const FREE_MEMORY_ADVICE: &str =
    "Delete objects, or increase [store] capacity_bytes; if that is 0, free memory and space in [store] directory";

/// What one replica knows of the space in its star.
#[derive(Debug, Default)]
pub(crate) struct Space {
    /// At the leader: the uncommitted writes that it has asked about in this view. They are not part of `promised_bytes`.
    pub(crate) inquiries: BTreeMap<WriteId, Inquiry>,
    /// At the leader: until when it asks about every write.
    asks_until: Time,
    /// At a member: when it may next send [`Body::MemoryLow`].
    next_warning: Time,
    /// At a member: `ready` when a stamped write first found no space, and the time.
    stalled: Option<(Seq, Time)>,
    /// At an origin: its writes that a member refuses because of its disk.
    disk_refusals: BTreeSet<WriteId>,
    pub(crate) blockage: Blockage,
}

/// A write about which the leader has asked the members.
#[derive(Debug)]
pub(crate) struct Inquiry {
    key_hash: u64,
    /// The members that have not responded; empty after a refusal.
    awaited: Vec<ServerId>,
    is_refused: bool,
    request: Backoff,
}

impl Replica {
    /// At the leader: returns whether all members have space for a write, or `None` if [`Self::ask_for_space`] must find out.
    #[inline]
    pub(crate) fn has_space(&self, cx: &Context<'_, impl Io>, head: &WriteHead) -> Option<bool> {
        if head.operation == Operation::Delete {
            return Some(true);
        }
        if !head.is_allowed_in(cx.store) {
            return Some(false);
        }
        let promised_bytes = cx.shared.promised_bytes + u64::from(head.value_bytes);
        let can_promise =
            cx.now >= self.space.asks_until && self.fits_share(cx, promised_bytes, cx.store.assured_bytes());
        if can_promise && self.space.inquiries.is_empty() {
            Some(true)
        } else {
            self.space_by_inquiry(cx, head, can_promise)
        }
    }

    #[cold]
    fn space_by_inquiry(&self, cx: &Context<'_, impl Io>, head: &WriteHead, can_promise: bool) -> Option<bool> {
        if let Some(inquiry) = self.space.inquiries.get(&head.id) {
            return inquiry.awaited.is_empty().then_some(!inquiry.is_refused);
        }
        // A value does not overtake an earlier one for the same key.
        let is_earlier = |inquiry: &Inquiry| inquiry.key_hash == head.key.hash() && !inquiry.awaited.is_empty();
        if self.view.peers().is_empty() || can_promise && !self.space.inquiries.values().any(is_earlier) {
            return Some(true);
        }
        if self.keeps_promises(cx) { None } else { Some(false) }
    }

    /// Returns whether values that are placed here fit one leader's share of the space. The leaders of other stars promise the same space
    /// at the same time, and a new leader may do so before this server knows of it.
    fn fits_share(&self, cx: &Context<'_, impl Io>, promised_bytes: u64, free_bytes: u64) -> bool {
        let shares = self.view.members.len().min(cx.shared.leaders + 1);
        promised_bytes * shares as u64 <= free_bytes + promised_bytes
    }

    /// Returns whether this server's own promises still fit its share. Otherwise a value that it has just placed takes space that other
    /// members need for them.
    fn keeps_promises(&self, cx: &Context<'_, impl Io>) -> bool {
        self.fits_share(cx, cx.shared.promised_bytes, cx.store.free_bytes())
    }

    /// At the leader: asks the members to allocate a write's value, unless it has asked already.
    pub(crate) fn ask_for_space(&mut self, cx: &mut Context<'_, impl Io>, id: WriteId) {
        let Some(write) = self.buffer.get(&id).filter(|_| !self.space.inquiries.contains_key(&id)) else { return };
        self.broadcast(cx, Body::AskSpace(write.head.clone()));
        let key_hash = write.head.key.hash();
        let awaited = self.view.peers().to_vec();
        let request = Backoff::sent(cx.now);
        self.space.inquiries.insert(id, Inquiry { key_hash, awaited, is_refused: false, request });
    }

    pub(crate) fn on_ask_space(&mut self, cx: &mut Context<'_, impl Io>, from: ServerId, head: WriteHead) {
        let write = head.id;
        let lacks_disk = head.allowance() == Allowance::Ordinary && !cx.store.has_disk_room();
        if lacks_disk && cx.store.disk_trouble().is_some_and(|since| cx.now.since(since) < LEAVE_TIMEOUT) {
            // The write waits for a view without this server, or for the leader's next question.
            return;
        }
        self.take_write(cx, head, &[]);
        let is_allowed = self.buffer.get(&write).is_some_and(|write| write.head.is_allowed_in(cx.store));
        let is_allocated = is_allowed && self.keeps_promises(cx);
        if !is_allocated {
            self.report_full_disk(cx, write);
        }
        self.send(cx, from, Body::Space { write, is_allocated });
        self.advance(cx);
    }

    pub(crate) fn on_space(&mut self, cx: &mut Context<'_, impl Io>, from: ServerId, id: WriteId, is_allocated: bool) {
        let Some(inquiry) = self.space.inquiries.get_mut(&id).filter(|inquiry| inquiry.awaited.contains(&from)) else {
            return;
        };
        inquiry.is_refused = !is_allocated;
        inquiry.awaited.retain(|member| is_allocated && *member != from);
        if inquiry.awaited.is_empty() {
            self.stamp(cx, id);
            self.advance(cx);
        }
    }

    /// Reserves memory for the next writes, and warns the leader if memory or disk are short. The warning must precede the acks of this
    /// turn, because they let the leader promise more.
    #[inline]
    pub(crate) fn reserve_memory(&mut self, cx: &mut Context<'_, impl Io>) {
        let is_short = !cx.store.reserve_ahead(cx.now) || !cx.store.has_disk_room();
        if is_short && cx.now >= self.space.next_warning {
            let leader = self.view.leader;
            if self.view.is_member(cx.me()) && self.view.peers().contains(&leader) {
                self.space.next_warning = cx.now + WARN_EVERY;
                self.send(cx, leader, Body::MemoryLow);
            }
        }
    }

    pub(crate) fn on_memory_low(&mut self, now: Time) {
        self.space.asks_until = now + WARNING_LASTS;
    }

    /// Forgets the responses of an earlier view. Its leader may have been another, which needs the warning too.
    pub(crate) fn reset_space(&mut self) {
        self.space.inquiries.clear();
        self.space.next_warning = Time::ZERO;
    }

    /// Repeats questions that may be lost, and forgets what is finished.
    pub(crate) fn maintain_space(&mut self, cx: &mut Context<'_, impl Io>) {
        let mut inquiries = std::mem::take(&mut self.space.inquiries);
        inquiries.retain(|id, inquiry| {
            let Some(write) = self.buffer.get(id) else { return false };
            let is_open = write.seq.is_none() && !inquiry.awaited.is_empty();
            if is_open && inquiry.request.try_send(cx.now, cx.config, write.head.value_bytes) {
                cx.effects.broadcast(&inquiry.awaited, &self.message(Body::AskSpace(write.head.clone())));
            }
            true
        });
        self.space.inquiries = inquiries;
        self.space.disk_refusals.retain(|id| self.buffer.contains_key(id));
        let is_member = self.view.is_member(cx.me());
        self.space
            .stalled
            .take_if(|(ready, _)| !is_member || *ready != self.order.ready() || *ready == self.order.last());
    }

    /// Records that a stamped write has found no space here.
    pub(crate) fn record_stall(&mut self, now: Time) {
        self.space.stalled.get_or_insert((self.order.ready(), now));
    }

    /// Returns since when this member has blocked the star for lack of memory, if that is too long.
    pub(crate) fn stalled_since(&self, now: Time) -> Option<Time> {
        self.space.stalled.map(|(_, since)| since).filter(|since| now.since(*since) >= STALL_TIMEOUT)
    }

    /// Tells the origin of a refused write if the disk is the reason. A stamp has no field for that.
    pub(crate) fn report_full_disk(&self, cx: &mut Context<'_, impl Io>, write: WriteId) {
        if !cx.store.has_disk_room() && self.view.peers().contains(&write.origin) {
            self.send(cx, write.origin, Body::DiskFull { write });
        }
    }

    pub(crate) fn on_disk_full(&mut self, write: WriteId) {
        self.space.disk_refusals.insert(write);
    }

    /// Answers [`star_core::message::ObjectRequest::CheckSpace`] from this server's store. The other members are assumed to be alike.
    pub(crate) fn check_space(&self, cx: &Context<'_, impl Io>, value_bytes: u32) -> ResponseBody {
        self.refuse_service(cx).unwrap_or_else(|| {
            if cx.store.can_spare(value_bytes as usize) {
                return ResponseBody::Done;
            }
            let name = &cx.config.name;
            let text =
                format!("server {name} is full, and its reserve cannot spare {value_bytes} bytes. Delete objects");
            ResponseBody::error(ErrorCode::NoSpace, text)
        })
    }

    /// At the origin: returns the response to a write that the leader has refused for lack of space.
    #[cold]
    pub(crate) fn no_space_error(&self, cx: &Context<'_, impl Io>, write: WriteId, value_bytes: u32) -> ResponseBody {
        let star = self.star;
        let why = if self.space.disk_refusals.contains(&write) || !cx.store.has_disk_room() {
            format!(
                "the journal disk of a replica of star {star} is nearly full. Delete objects, or free space or inodes on that disk"
            )
        } else if let Some(refusal) = retry_after_any_flush(cx.store, value_bytes as usize) {
            return refusal;
        } else {
            format!(
                "the memory of a replica of star {star} is full, or it has reached [store] entries_max. {FREE_MEMORY_ADVICE}"
            )
        };
        ResponseBody::error(ErrorCode::NoSpace, format!("the write was not applied: {why}"))
    }
}
