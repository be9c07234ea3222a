//! `AppendEntries` calls to one member that stay in flight after they have timed out.
//!
//! The leader waits briefly for a response, and then sends the same entries again. Over a longer round trip it would never see an
//! acknowledgement. Here a late response answers the call that is then current.

use star_control::embedded::CarryError;
use star_core::network::Cause;
use tokio::task::JoinSet;

use crate::{
    rpc::{AppendEntriesResponse, Told},
    types::{LogId, Vote},
};

type Response = Result<Told, CarryError>;

/// What one call asks a member to hold: the entries after `prev`, up to `last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Range {
    pub(crate) vote: Vote,
    pub(crate) prev: Option<LogId>,
    pub(crate) last: Option<LogId>,
}

#[derive(Default)]
pub(crate) struct Pipeline {
    in_flight: JoinSet<Completed>,
    sent: u64,
    /// The number of the last call that was answered. A conflict from before it is outdated: the member may have the entry now.
    answered: u64,
}

impl Pipeline {
    /// Starts `call`, and returns the first response that answers it. The call continues if this future is dropped.
    pub(crate) async fn send(
        &mut self,
        range: Range,
        call: impl Future<Output = Response> + Send + 'static,
    ) -> Response {
        self.sent += 1;
        let number = self.sent;
        self.in_flight.spawn(async move { Completed { number, range, response: call.await } });
        while let Some(joined) = self.in_flight.join_next().await {
            let response = match joined {
                Ok(Completed { number: of, response, .. }) if of == number => response,
                Ok(Completed {
                    number: of, response: Ok(Told::Append(AppendEntriesResponse::Conflict(_))), ..
                }) if of <= self.answered => continue,
                Ok(Completed { range: earlier, response: Ok(Told::Append(late)), .. }) => {
                    match translate(earlier, late, range) {
                        Some(response) => Ok(Told::Append(response)),
                        None => continue,
                    }
                }
                _ => continue,
            };
            if matches!(response, Ok(Told::Append(_))) {
                self.answered = number;
            }
            return response;
        }
        Err(CarryError::NoAnswer(Cause::Other, "the call was cancelled".into()))
    }
}

/// A call that has returned, with its number and the entries that it sent.
#[derive(Debug)]
struct Completed {
    number: u64,
    range: Range,
    response: Response,
}

/// What the response to an earlier call says about the current one, if anything.
fn translate(earlier: Range, late: AppendEntriesResponse, current: Range) -> Option<AppendEntriesResponse> {
    if earlier.vote != current.vote {
        return None;
    }
    let matching = match late {
        AppendEntriesResponse::Success => earlier.last,
        AppendEntriesResponse::PartialSuccess(matching) => matching,
        AppendEntriesResponse::HigherVote(_) => return Some(late),
        AppendEntriesResponse::Conflict(_) => return (earlier.prev == current.prev).then_some(late),
    };
    if matching >= current.last {
        Some(AppendEntriesResponse::Success)
    } else {
        (matching > current.prev).then_some(AppendEntriesResponse::PartialSuccess(matching))
    }
}
