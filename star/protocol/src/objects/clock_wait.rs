//! Delays writes with a lifetime until the server knows enough clocks. One wrong clock could otherwise decide a deadline.
//!
//! A server that has just started is ready a moment before its peers' reports arrive, so a refusal would come too early.

use std::time::Duration;

use bytes::Bytes;
use star_core::{
    error::ErrorCode,
    message::{ObjectRequest, ResponseBody},
    object::Expiry,
    protocol::{Effects, Token},
    store::Store,
    time::Time,
};

use super::ObjectBug;
use crate::{message::Message, node::StarNode};

/// How long a write waits. Peers report every second.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(2);

/// The most writes that wait. Their values may have `[limits] value_bytes_max` together.
const WRITES_MAX: usize = 1024;

/// A client's request, and when it arrived.
#[derive(Debug)]
pub(crate) struct Arrived {
    pub(crate) at: Time,
    pub(crate) token: Token,
    pub(crate) request: ObjectRequest,
    pub(crate) value: Bytes,
}

/// Returns whether a request's deadline is computed from the time of its write.
pub(super) fn has_lifetime(request: &ObjectRequest) -> bool {
    match request {
        ObjectRequest::Put { options, .. } => {
            matches!(options.expiry, Expiry::AfterMs(_))
        }
        ObjectRequest::Hold { runs, .. } => !runs.is_empty(),
        _ => false,
    }
}

impl<S: Store> StarNode<S> {
    /// Returns whether a request needs the time, and this server knows too few clocks.
    pub(super) fn awaits_clocks(&self, request: &ObjectRequest) -> bool {
        let clock = &self.shared.wall_clock;
        // A hold that ends early only fails its upload, so uploads continue while most servers are down.
        let sets_lifetime = matches!(request, ObjectRequest::Put { .. });
        (has_lifetime(request) || matches!(request, ObjectRequest::Time))
            && (clock.expects_reports(self.shared.now, &self.config) || sets_lifetime && !clock.knows_enough())
            && !self.config.has_bug(ObjectBug::DeadlineWithoutMajority)
    }

    /// Keeps a write until the next tick, or refuses it.
    pub(super) fn await_clocks<E: Effects<Message>>(&mut self, effects: &mut E, write: Arrived) {
        let waiting = &mut self.shared.awaiting_clocks;
        let bytes: usize = waiting.iter().chain([&write]).map(|write| write.value.len()).sum();
        if self.shared.now.since(write.at) < WAIT_MAX
            && waiting.len() < WRITES_MAX
            && bytes <= self.config.value_bytes_max
        {
            return waiting.push(write);
        }
        let text = format!(
            "server {} does not know the cluster's time, because too few servers have sent it theirs. Start the others. \
             Remove them only if its clock is right",
            self.config.name
        );
        effects.reply(write.token, &ResponseBody::error(ErrorCode::NotServing, text), &[]);
    }

    /// Handles the waiting writes again.
    pub(crate) fn retry_awaiting_clocks<E: Effects<Message>>(&mut self, effects: &mut E) {
        for write in std::mem::take(&mut self.shared.awaiting_clocks) {
            self.handle_object_request(effects, write);
        }
    }
}
