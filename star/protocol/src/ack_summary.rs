//! Summarizes acks, so that a lone write takes messages in proportion to the number of members.
//!
//! A turn that has only acks to send gives them only to the servers that wait for them. These are *partial acks*. The write's origin
//! collects them, and later sends all members a *summary*: the seq that every member has acknowledged in this epoch. A summary means what
//! those acks mean, so safety does not depend on it.

mod bug;
#[cfg(test)]
mod tests;

use std::{mem, time::Duration};

use star_core::{
    ids::{Seq, ServerId, StarId},
    store::{Availability, Store, prelude::*},
    time::Time,
};

pub use self::bug::LoneWriteBug;
use super::{
    cold_keys::fetch_key,
    config::NodeConfig,
    context::{Context, Io},
    message::{Operation, Stamp},
    node::StarNode,
    replica::{Buffered, Replica},
    write_batch::VALUE_BYTES_MAX,
};

/// From this many commits between two ticks on, another write is likely to follow, and summaries wait for its batch.
const STREAM_COMMITS_MIN: u64 = 4;
/// A tick sends the summaries that have waited this long.
const WAIT_MAX: Duration = Duration::from_millis(10);
/// The values that a star's waiting summary may keep uncommitted at the other members.
const WAITING_BYTES_MAX: u64 = 64 << 10;

/// The summaries of a server's stars that wait for its next batch to all members.
#[derive(Debug, Default)]
pub(crate) struct SummaryQueue {
    waiting: Vec<StarId>,
    /// When the oldest of them began to wait.
    since: Time,
    is_overdue: bool,
    has_stream: bool,
    committed_at_tick: u64,
    /// Whether this turn sends writes or stamps, which go to all members.
    sends_to_all: bool,
}

impl SummaryQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Takes the server's total number of commits.
    pub(crate) fn on_tick(&mut self, now: Time, committed: u64) {
        self.has_stream = committed - mem::replace(&mut self.committed_at_tick, committed) >= STREAM_COMMITS_MIN;
        self.is_overdue = !self.waiting.is_empty() && now.since(self.since) >= WAIT_MAX;
    }

    /// Lets a star's summary wait, if it may. Returns whether it waits.
    fn try_hold(&mut self, now: Time, star: StarId) -> bool {
        if !self.has_stream || self.sends_to_all || self.is_overdue {
            return false;
        }
        if self.waiting.is_empty() {
            self.since = now;
        }
        if !self.waiting.contains(&star) {
            self.waiting.push(star);
        }
        true
    }

    pub(crate) fn end_turn(&mut self) {
        self.is_overdue = false;
    }
}

/// What a server must still summarize of one star, in the current epoch.
#[derive(Debug, Default)]
pub(crate) struct SummaryProgress {
    /// Whether there are at least three members. Fewer gain nothing from partial acks, summaries and relayed writes.
    pub(crate) is_enabled: bool,
    /// The highest partial ack that this server has sent or received.
    partial: Seq,
    /// The last ready write whose origin is this server.
    own: Seq,
    /// The last of those whose summary must not wait, because members need space back.
    own_prompt: Seq,
    /// The size of their values since the last summary that this server has sent.
    own_bytes: u64,
    /// The highest summary that any server is known to have sent.
    summarized: Seq,
    /// Whether the last ack to all members requested immediate acks.
    has_requested_urgent: bool,
}

impl SummaryProgress {
    pub(crate) fn record_partial_ack(&mut self, ready: Seq) {
        self.partial = self.partial.max(ready);
    }

    /// Returns whether some members may depend on this server to learn of a commit.
    pub(crate) fn is_owed(&self) -> bool {
        self.summarized < self.partial.min(self.own)
    }

    /// Returns whether the members must still be told that this server wants immediate acks, or no longer does.
    pub(crate) fn is_request_due(&self, hurry: bool) -> bool {
        self.is_enabled && hurry != self.has_requested_urgent
    }
}

impl<S: Store> StarNode<S> {
    /// Finds out whether this turn has messages for all members, and adds the stars whose summaries then stop waiting.
    pub(crate) fn plan_summaries(&mut self) {
        let mut touched = self.shared.touched.iter().map(|star| &self.replicas[usize::from(star.0)]);
        let sends_to_all = touched
            .any(|replica| replica.outgoing.has_writes_or_stamps() && !replica.relays(&self.config, &self.shared));
        self.shared.summaries.sends_to_all = sends_to_all;
        if sends_to_all || self.shared.summaries.is_overdue {
            while let Some(star) = self.shared.summaries.waiting.pop() {
                self.replicas[usize::from(star.0)].touch(&mut self.shared);
            }
        }
    }
}

impl Replica {
    /// Starts the summaries of a new view.
    pub(crate) fn reset_summary(&mut self) {
        self.outgoing.summary = SummaryProgress { is_enabled: self.peers.len() > 1, ..SummaryProgress::default() };
    }

    /// Records that a write of this server has become ready.
    #[inline]
    pub(crate) fn record_own_ready(&mut self, cx: &Context<'_, impl Io>, stamp: &Stamp) {
        let summary = &mut self.outgoing.summary;
        summary.own = self.ready;
        if !summary.is_enabled || stamp.effect().is_none() {
            return;
        }
        let is_large = |bytes: u64| bytes > VALUE_BYTES_MAX as u64;
        let may_wait = |write: &Buffered| {
            let bytes = u64::from(write.head.value_bytes);
            summary.own_bytes += bytes;
            let replaced_bytes = || cx.store.header_of(&write.head.key).map_or(0, |header| header.info().size);
            write.head.operation != Operation::Delete
                && summary.own_bytes < WAITING_BYTES_MAX
                && !is_large(bytes)
                // A write may replace an object whose key cannot be read.
                && fetch_key(cx.store, &write.head.key, false) == Availability::Ready
                && !is_large(replaced_bytes())
        };
        if cx.shared.linger.has_concurrent_writes() || !self.buffer.get(&stamp.write).is_some_and(may_wait) {
            summary.own_prompt = self.ready;
        }
    }

    /// Decides whether this turn's ack is a partial one, and records that.
    ///
    /// All members get it if its request for immediate acks has changed. So they do if a write's origin may not collect: it is no member,
    /// or the write is from an earlier epoch.
    pub(crate) fn choose_partial_ack(&mut self, cx: &Context<'_, impl Io>, ready: Seq, hurry: bool) -> bool {
        let summary = &self.outgoing.summary;
        let is_partial = summary.is_enabled
            && !cx.shared.summaries.sends_to_all
            && !self.outgoing.has_writes_or_stamps()
            && hurry == summary.has_requested_urgent
            && ready > self.base
            && !cx.shared.ring.is_chosen_for(cx.now, &self.outgoing.ring)
            && self.outgoing.ack_awaited_by.iter().all(|origin| self.view.is_member(*origin))
            && !self.peers.iter().all(|peer| self.is_ack_urgent(cx.config, *peer));
        if is_partial {
            self.outgoing.summary.record_partial_ack(ready);
        }
        self.outgoing.summary.has_requested_urgent = hurry;
        is_partial
    }

    /// Returns the summary that this turn sends, if there is one.
    #[inline]
    pub(crate) fn take_summary(&mut self, cx: &mut Context<'_, impl Io>) -> Option<Seq> {
        if !self.outgoing.summary.is_owed() || !self.installed {
            return None;
        }
        let acked = self.seq_to_summarize(cx.config)?;
        let summary = &mut self.outgoing.summary;
        let may_wait = summary.own_prompt <= summary.summarized;
        if acked <= summary.summarized || (may_wait && cx.shared.summaries.try_hold(cx.now, self.star)) {
            return None;
        }
        summary.summarized = acked;
        summary.own_bytes = 0;
        cx.shared.summaries.waiting.retain(|star| *star != self.star);
        Some(acked)
    }

    fn seq_to_summarize(&self, config: &NodeConfig) -> Option<Seq> {
        let is_skipped = |member: ServerId| member == config.me && config.has_bug(LoneWriteBug::SummaryWithoutOwnAck);
        let lowest = self.acked.iter().filter(|(member, _)| !is_skipped(*member)).map(|(_, acked)| *acked).min();
        if config.has_bug(LoneWriteBug::SummaryOfReady) { Some(self.ready) } else { lowest }
    }

    /// Counts a summary as the acks of all other members.
    pub(crate) fn on_summary(&mut self, me: ServerId, acked: Seq) {
        for (_, known) in self.acked.iter_mut().filter(|(member, _)| *member != me) {
            *known = acked.max(*known);
        }
        self.outgoing.summary.summarized = self.outgoing.summary.summarized.max(acked);
    }
}
