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
    compat::Feature,
    ids::{Seq, ServerId, StarId},
    store::Store,
    time::Time,
};

pub use self::bug::LoneWriteBug;
use super::{
    config::NodeConfig,
    context::{Context, Io},
    message::{Operation, WriteHead},
    node::StarNode,
    replica::Replica,
    write_batch::VALUE_BYTES_MAX,
};

/// From this many commits between two ticks on, another write is likely to follow, and summaries wait for its batch.
const STREAM_COMMITS_MIN: u64 = 4;
/// A tick sends the summaries that have waited this long.
const WAIT_MAX: Duration = Duration::from_millis(10);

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
    /// Whether there are at least three members, which all understand partial acks, summaries and relayed writes.
    pub(crate) is_supported: bool,
    /// The highest partial ack that this server has sent or received.
    partial: Seq,
    /// The last ready write whose origin is this server.
    own: Seq,
    /// The last of those that is large, or a delete. Members need its space back soon, so its summary does not wait.
    own_prompt: Seq,
    /// The highest summary that any server is known to have sent.
    summarized: Seq,
    /// Whether the last ack to all members requested immediate acks.
    has_requested_urgent: bool,
}

impl SummaryProgress {
    /// Records that a write of this server is ready. `head` is `None` if its stamp needs no write.
    #[inline]
    pub(crate) fn record_own(&mut self, seq: Seq, head: Option<&WriteHead>) {
        self.own = seq;
        if head.is_some_and(|head| head.operation == Operation::Delete || head.value_bytes as usize > VALUE_BYTES_MAX) {
            self.own_prompt = seq;
        }
    }

    pub(crate) fn record_partial_ack(&mut self, ready: Seq) {
        self.partial = self.partial.max(ready);
    }

    /// Returns whether some members may depend on this server to learn of a commit.
    fn is_owed(&self) -> bool {
        self.summarized < self.partial.min(self.own)
    }

    /// Returns whether a read that waits here must first ask the members for their acks.
    pub(crate) fn lacks_urgent_acks(&self) -> bool {
        self.is_supported && !self.has_requested_urgent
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
    pub(crate) fn reset_summary(&mut self, cx: &Context<'_, impl Io>) {
        let is_supported = self.peers.len() > 1
            && self.outgoing.peers_support_batches
            && self.view.members.iter().all(|member| cx.supports(*member, Feature::AckSummary));
        self.outgoing.summary = SummaryProgress { is_supported, ..SummaryProgress::default() };
    }

    /// Decides whether this turn's ack is a partial one, and records that.
    ///
    /// All members get it if its request for immediate acks has changed, or if a write's origin is no member and so cannot collect.
    pub(crate) fn choose_partial_ack(&mut self, cx: &Context<'_, impl Io>, ready: Seq, hurry: bool) -> bool {
        let summary = &self.outgoing.summary;
        let is_partial = summary.is_supported
            && !cx.shared.summaries.sends_to_all
            && !self.outgoing.has_writes_or_stamps()
            && hurry == summary.has_requested_urgent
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
