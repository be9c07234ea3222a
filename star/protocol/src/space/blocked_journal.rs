//! Answers requests while a member cannot write its journal, so that none of them waits for as long as a disk is full.
//!
//! No write commits without that member's ack. It normally leaves the star. If it is still there after a timeout, it notifies the others,
//! and each of them refuses new writes and answers the requests that wait.

use std::time::Duration;

use star_core::{
    error::ErrorCode,
    ids::{RequestId, ServerId},
    message::ResponseBody,
    protocol::Effects,
    store::prelude::*,
    time::Time,
};

use crate::{
    context::{Context, Io},
    message::Body,
    replica::{Replica, Waiter},
    space::{LEAVE_TIMEOUT, WARN_EVERY, WARNING_LASTS},
};

/// The timeout of a star's only member. Removing unused files may free space meanwhile.
const ALONE_TIMEOUT: Duration = Duration::from_secs(1);

const UNFINISHED: &str = "the write is not finished, and may be applied later";

/// What a replica knows of blocked journals in its star.
#[derive(Debug, Default)]
pub(crate) struct Blockage {
    /// The member that blocks the star, as of the last tick.
    member: Option<ServerId>,
    /// The sender of the last notice, and when the notice expires.
    notice: Option<(ServerId, Time)>,
    /// When this server may send its next notice.
    next_notice: Time,
}

impl Blockage {
    pub(crate) fn record_notice(&mut self, now: Time, from: ServerId) {
        self.notice = Some((from, now + WARNING_LASTS));
    }
}

#[cold]
fn error(cx: &Context<'_, impl Io>, member: ServerId, code: ErrorCode, outcome: &str) -> ResponseBody {
    let name = cx.shared.cluster.as_ref().map_or_default(|cluster| cluster.names([member].into_iter()));
    let text = format!(
        "{outcome}: server {name} cannot write its journal, because it has no disk space, inodes or file descriptors left. Its log \
         says which. Remove other files from that disk, or enlarge it, but keep the journal's files"
    );
    ResponseBody::error(code, text)
}

fn is_same_request(one: &RequestId, other: &RequestId) -> bool {
    match (one, other) {
        (
            RequestId::Counted { client, number, .. },
            RequestId::Counted { client: its_client, number: its_number, .. },
        ) => (client, number) == (its_client, its_number),
        (RequestId::Text(text), RequestId::Text(its_text)) => text == its_text,
        _ => false,
    }
}

impl Replica {
    /// Returns the response to a write while the star is blocked. `NO_SPACE` promises that no attempt of it is applied later.
    #[inline]
    pub(crate) fn refuse_while_blocked(&self, cx: &Context<'_, impl Io>, id: &RequestId) -> Option<ResponseBody> {
        let member = self.space.blockage.member?;
        if self.buffer.values().any(|write| is_same_request(&write.head.request_id, id)) {
            return Some(error(cx, member, ErrorCode::Unfinished, UNFINISHED));
        }
        Some(error(cx, member, ErrorCode::NoSpace, "this attempt of the write was not applied"))
    }

    /// Finds out whether the star is blocked, and if so answers all requests that wait for a commit.
    pub(crate) fn answer_while_blocked(&mut self, cx: &mut Context<'_, impl Io>) {
        self.space.blockage.member = self.blocking_member(cx);
        let Some(member) = self.space.blockage.member else { return };
        if member == cx.me() {
            self.notify_peers(cx);
        }
        let unfinished = error(cx, member, ErrorCode::Unfinished, UNFINISHED);
        // A delete without a stamp keeps its client, because `expire_before` would take it for an internal one.
        let waiting = self.buffer.values_mut().filter(|write| write.seq.is_some() || write.place.is_some());
        for asker in waiting.filter_map(|write| write.asker.take()) {
            cx.answer(asker, &unfinished, &[]);
        }
        self.answer_waiting_reads(cx, member);
    }

    fn blocking_member(&self, cx: &Context<'_, impl Io>) -> Option<ServerId> {
        let timeout = if self.view.peers().is_empty() { ALONE_TIMEOUT } else { LEAVE_TIMEOUT };
        let is_blocked = cx.store.journal_blocked_since().is_some_and(|since| cx.now.since(since) >= timeout);
        let peer = self.space.blockage.notice.filter(|(_, expiry)| cx.now < *expiry).map(|(peer, _)| peer);
        is_blocked.then(|| cx.me()).or(peer).filter(|member| self.view.is_member(*member))
    }

    fn notify_peers(&mut self, cx: &mut Context<'_, impl Io>) {
        if cx.now < self.space.blockage.next_notice {
            return;
        }
        self.space.blockage.next_notice = cx.now + WARN_EVERY;
        self.broadcast(cx, Body::JournalBlocked);
    }

    /// Returns whether no write that is uncommitted here can be committed elsewhere, because this server has not acked it.
    /// The committed objects are then the latest ones.
    fn has_all_committed(&self, cx: &Context<'_, impl Io>) -> bool {
        self.installed && self.order.committed() >= self.promised(cx.config) && self.refuse_service(cx).is_none()
    }

    /// Serves the reads and lists that wait from the committed objects where that is linearizable, and refuses the others.
    fn answer_waiting_reads(&mut self, cx: &mut Context<'_, impl Io>, member: ServerId) {
        let refusal = error(cx, member, ErrorCode::NoSpace, "the read depends on a write that cannot finish");
        let is_current = self.has_all_committed(cx);
        let asked = std::mem::take(&mut self.reads.asked).into_values().map(|(read, _)| read);
        let mut reads: Vec<_> = asked.chain(std::mem::take(&mut self.reads.postponed)).collect();
        for waiter in std::mem::take(&mut self.reads.waiting).into_values().flatten() {
            match waiter {
                Waiter::Read(read) => reads.push(read),
                Waiter::List(number) if is_current => cx.shared.lists.release(self.star, number),
                Waiter::List(number) => {
                    if let Some(list) = cx.shared.lists.take_waiting(number) {
                        cx.effects.reply(list.token, &refusal, &[]);
                    }
                }
                // That server repeats its question, or answers the read itself.
                Waiter::Remote { .. } => {}
            }
        }
        for read in reads {
            let Some(read) = self.with_key(cx, read) else { continue };
            let header = cx.store.header_of(&read.key);
            let may_be_expired = header.and_then(|header| header.trailer?.expires_ms()).is_some();
            if is_current && !may_be_expired && cx.store.value_fault(&read.key).is_none() {
                self.respond(cx, read);
            } else {
                cx.answer(read.asker, &refusal, &[]);
            }
        }
    }
}
