//! Answers requests while a member cannot write its journal, so that none of them waits for as long as a disk is full.
//!
//! No write commits without that member's ack. It normally leaves the star. If it is still there after a timeout, it notifies the others,
//! and each of them refuses new writes and answers the requests that wait.

use std::time::Duration;

use star_types::{
    error::ErrorCode,
    ids::{RequestId, ServerId},
    message::ResponseBody,
    store::prelude::*,
    time::Time,
};

use crate::{
    context::{Context, Io},
    membership::Membership,
    message::Body,
    space::{LEAVE_TIMEOUT, WARN_EVERY, WARNING_LASTS},
    uncommitted_writes::UncommittedWrites,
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

    /// Returns the response to a write while the star is blocked. `NO_SPACE` promises that no attempt of it is applied later.
    #[inline]
    pub(crate) fn refuse_write(
        &self,
        cx: &Context<'_, impl Io>,
        buffer: &UncommittedWrites,
        id: &RequestId,
    ) -> Option<ResponseBody> {
        let member = self.member?;
        if buffer.values().any(|write| is_same_request(&write.head.request_id, id)) {
            return Some(error(cx, member, ErrorCode::Unfinished, UNFINISHED));
        }
        Some(error(cx, member, ErrorCode::NoSpace, "this attempt of the write was not applied"))
    }

    /// Finds out whether a member blocks the star. If so, answers the writes that wait for a commit, and returns that member.
    pub(crate) fn on_tick(
        &mut self,
        cx: &mut Context<'_, impl Io>,
        view: &Membership,
        buffer: &mut UncommittedWrites,
    ) -> Option<ServerId> {
        self.member = self.blocking_member(cx, view);
        let member = self.member?;
        if member == cx.me() {
            self.notify_peers(cx, view);
        }
        let unfinished = error(cx, member, ErrorCode::Unfinished, UNFINISHED);
        // A delete without a stamp keeps its client, because `expire_before` would take it for an internal one.
        let waiting = buffer.values_mut().filter(|write| write.seq.is_some() || write.place.is_some());
        for asker in waiting.filter_map(|write| write.asker.take()) {
            cx.answer(asker, &unfinished, &[]);
        }
        Some(member)
    }

    fn blocking_member(&self, cx: &Context<'_, impl Io>, view: &Membership) -> Option<ServerId> {
        let timeout = if view.peers().is_empty() { ALONE_TIMEOUT } else { LEAVE_TIMEOUT };
        let is_blocked = cx.store.journal_blocked_since().is_some_and(|since| cx.now.since(since) >= timeout);
        let peer = self.notice.filter(|(_, expiry)| cx.now < *expiry).map(|(peer, _)| peer);
        is_blocked.then(|| cx.me()).or(peer).filter(|member| view.is_member(*member))
    }

    fn notify_peers(&mut self, cx: &mut Context<'_, impl Io>, view: &Membership) {
        if cx.now < self.next_notice {
            return;
        }
        self.next_notice = cx.now + WARN_EVERY;
        view.broadcast(cx, Body::JournalBlocked);
    }
}

#[cold]
pub(crate) fn error(cx: &Context<'_, impl Io>, member: ServerId, code: ErrorCode, outcome: &str) -> ResponseBody {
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
