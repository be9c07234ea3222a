//! How a client names its writes, so that one that is sent again takes effect once.

use parking_lot::Mutex;
use star_core::{
    Clock, ErrorCode, Key, RequestId, Time,
    message::{ObjectRequest, RequestBody, Response, ResponseBody},
    session::{ClientIds, Numbers},
    status::ServerStatus,
};
use tokio::sync::Notify;

use super::{ClientError, attempts::Outcome};

/// The ids under which this client writes, and the numbers of its writes.
#[derive(Debug)]
pub(super) struct Names {
    session: Mutex<Session>,
    /// The lowest number that may be sent again has moved.
    moved: Notify,
}

#[derive(Debug)]
struct Session {
    ids: ClientIds,
    numbers: Numbers,
}

/// The numbers of one request. Once it is dropped the request is not sent again.
#[derive(Debug)]
pub(super) struct Ticket<'a> {
    names: &'a Names,
    first: u64,
    count: u64,
}

impl Names {
    pub(super) fn new() -> Self {
        let session = Session { ids: ClientIds::random(), numbers: Numbers::default() };
        Self { session: Mutex::new(session), moved: Notify::new() }
    }

    /// Gives a write a new request id. Waits while too many older writes are unfinished.
    pub(super) async fn assign(&self, body: &mut RequestBody, deadline: Time) -> Result<Ticket<'_>, ClientError> {
        let count = count_writes(body);
        if count > RequestId::WINDOW {
            let text = format!("the request has {count} writes, but the limit is {}; split it", RequestId::WINDOW);
            return Err(ClientError::refused(ErrorCode::TooLarge, text));
        }
        loop {
            // It gets every notification from here on, also before it is polled.
            let moved = self.moved.notified();
            if let Some(ticket) = self.try_assign(body) {
                return Ok(ticket);
            }
            if tokio::time::timeout(deadline.since(Clock.now()), moved).await.is_err() {
                let text = "this client has too many writes in flight; wait until some of them finish";
                return Err(ClientError::refused(ErrorCode::Overloaded, text));
            }
        }
    }

    /// Like [`Self::assign`], but returns `None` where that would wait.
    #[inline]
    pub(super) fn try_assign(&self, body: &mut RequestBody) -> Option<Ticket<'_>> {
        let count = count_writes(body);
        let mut session = self.session.lock();
        let (first, behind) = session.numbers.take(count)?;
        session.ids.assign(body, first, behind);
        Some(Ticket { names: self, first, count })
    }

    /// Takes the ids that the refusals of `sent` offer. Returns whether the refused writes may be sent again under those.
    pub(super) fn renew(&self, sent: &mut RequestBody, (answer, may_be_done): &Outcome, deadline: Time) -> bool {
        let response = match answer {
            Err(ClientError::Refused(refusal)) => &ResponseBody::Error(refusal.clone()),
            Ok(Response { body: body @ ResponseBody::Many(_), .. }) => body,
            _ => return false,
        };
        self.session.lock().ids.should_resend(sent, response, *may_be_done) && Clock.now() < deadline
    }

    /// Takes the ids that a server's status offers, so that a new client's first write is not refused.
    pub(super) fn take_offers(&self, status: &ServerStatus) {
        let stars = status.cluster.as_ref().map_or(0, |cluster| cluster.stars.len() as u16);
        self.session.lock().ids.take_offers(stars, &status.stars);
    }

    /// Returns whether the shard of `key` will refuse the next write, to offer an id.
    pub(super) fn lacks_offer(&self, key: &Key) -> bool {
        self.session.lock().ids.lacks_offer(key)
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        if self.names.session.lock().numbers.finish(self.first, self.count) {
            self.names.moved.notify_waiters();
        }
    }
}

fn count_writes(body: &RequestBody) -> u64 {
    if let RequestBody::SetMany { entries, .. } = body { entries.len() as u64 } else { 1 }
}

/// Returns whether a request changes objects.
pub(super) fn is_write(body: &RequestBody) -> bool {
    match body {
        RequestBody::Set { .. } | RequestBody::Delete { .. } | RequestBody::SetMany { .. } => true,
        RequestBody::Object(request) => {
            matches!(**request, ObjectRequest::DeletePrefix { .. }) || request.clone().request_id_mut().is_some()
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use star_core::{
        message::{BatchAction, SetEntry},
        store::Encoding,
    };

    use super::*;

    /// Returns the ticket of so many writes, with the `number` and `behind` of their request.
    async fn take(names: &Names, count: u64, deadline: Time) -> Result<(Ticket<'_>, (u64, u64)), ClientError> {
        let entry = SetEntry { key: Key::new("k"), encoding: Encoding::Raw, value_bytes: 0, born: 0 };
        let mut body = RequestBody::SetMany {
            entries: vec![entry; count as usize],
            request_id: RequestId::Unnamed,
            action: BatchAction::Set,
        };
        let ticket = names.assign(&mut body, deadline).await?;
        let Some(RequestId::Counted { number, behind, .. }) = body.request_id_mut() else { panic!("it has no id") };
        Ok((ticket, (*number, *behind)))
    }

    #[tokio::test]
    async fn numbers_come_back_when_their_requests_end() {
        let names = Names::new();
        let far = Clock.now() + Duration::from_secs(3600);
        let first = take(&names, 1, far).await.unwrap();
        let second = take(&names, RequestId::WINDOW - 1, far).await.unwrap();
        assert_eq!((first.1, second.1), ((0, 0), (1, 1)));
        assert!(take(&names, 1, Clock.now()).await.unwrap_err().has_code(ErrorCode::Overloaded));
        let (third, ()) = tokio::join!(take(&names, 1, far), async { drop(first) });
        assert_eq!(third.unwrap().1, (RequestId::WINDOW, RequestId::WINDOW - 1), "it waited for the first");
        assert!(take(&names, RequestId::WINDOW + 1, far).await.unwrap_err().has_code(ErrorCode::TooLarge));
    }
}
