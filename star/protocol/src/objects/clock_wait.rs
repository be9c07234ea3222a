//! Delays writes with a lifetime until the server knows the clocks of a majority. One wrong clock could otherwise decide a deadline.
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

use crate::{message::Message, node::StarNode};

/// How long a write waits. Peers report every second.
const WAIT_MAX: Duration = Duration::from_secs(2);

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
            "server {} cannot compute the write's deadline, because too few other servers have sent it their time. Try another server",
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
