//! Passes a connection's frames to its [`Access`], and responds to those that it refuses.

use super::{Handler, Next};
use crate::{
    message::{
        ObjectRequest, RequestBody, ResponseBody,
        frame::{self, Frame, FrameKind},
    },
    protocol::{Input, Protocol},
    security::{
        Access, Action, Denial, Refusal,
        login::{self, Login},
    },
    server::{io::JSON_REQUEST, operation::Operation},
};

/// Returns whether a request is one of those with which `star status` judges a server.
fn is_of_status(body: &RequestBody) -> bool {
    match body {
        RequestBody::Object(request) => matches!(**request, ObjectRequest::TestWrite { .. }),
        other => matches!(other, RequestBody::Status),
    }
}

impl<P: Protocol> Handler<'_, P> {
    /// Returns `None` if the connection is gone.
    pub(super) fn with_access<T>(&mut self, use_it: impl FnOnce(&mut Access) -> T) -> Option<T> {
        self.state.io.get(self.id).map(|connection| use_it(&mut connection.access))
    }

    /// Notes whether the next frames need a check, and limits their size for a connection that is refused.
    pub(super) fn review_access(&mut self) {
        let connection = self.state.io.get(self.id);
        let state = connection
            .map(|one| (one.access.refusal().is_some(), !one.access.is_unrestricted() || one.visitor.is_some()));
        let is_refused;
        (is_refused, self.is_restricted) = state.unwrap_or((true, true));
        self.reader.decoder.set_limits(if is_refused { [login::FRAME_BYTES_MAX; 2] } else { self.reader.frame_limits });
    }

    /// Checks a frame of a restricted connection before it is decoded. `None`: it may be handled.
    pub(super) fn screen(&mut self, frame: &Frame<&[u8]>) -> Option<Next> {
        // A link is made again after a change of the mode or the CA. That is no refusal.
        if self.state.io.get(self.id).is_some_and(|one| one.is_between_servers() && one.access.refusal().is_some()) {
            return Some(Next::End);
        }
        let (frame_id, action) = match frame {
            Frame::Json(text) if let Some(login) = self.first_login(text) => {
                let next = self.on_login(&login);
                self.review_access();
                return Some(next);
            }
            Frame::Json(_) => (JSON_REQUEST, Action::Any),
            Frame::TooLarge { id, .. } => (id.unwrap_or(JSON_REQUEST), Action::Any),
            Frame::Compact {
                kind: FrameKind::Request | FrameKind::Local | FrameKind::Fault | FrameKind::Gateway,
                id,
                ..
            } => (*id, Action::Any),
            Frame::Compact { id, .. } => (*id, Action::ServerFrame),
        };
        let denial = self.authorize(action).err()?;
        self.begin_request();
        Some(self.deny(frame_id, denial))
    }

    /// Decodes a login on a connection that may send nothing else.
    fn first_login(&mut self, text: &[u8]) -> Option<Login> {
        self.with_access(Access::refusal)?.and_then(|_| Login::decode(text))
    }

    /// Checks an action, and may narrow it.
    #[inline]
    pub(super) fn authorize(&mut self, action: Action<'_>) -> Result<(), Box<Denial>> {
        if !self.is_restricted {
            return Ok(());
        }
        let needs_slot = !matches!(action, Action::Any);
        self.authorize_restricted(|access| access.authorize(action))?;
        if needs_slot { self.state.io.refuse_visitor(self.id).map_err(Box::new) } else { Ok(()) }
    }

    /// Checks the request that was queued last, and may narrow it. A refused one leaves the queue.
    #[inline(never)]
    pub(super) fn authorize_last_request(&mut self) -> Next {
        let Some(Input::Request { token, request }) = self.reader.inputs.last_mut() else { return Next::Read };
        let frame_id = token.request;
        let decision = match self.state.io.get(self.id) {
            Some(connection) if connection.visitor.is_some() && !is_of_status(&request.body) => {
                self.state.io.refuse_visitor(self.id)
            }
            Some(connection) => connection.access.authorize_request(self.now, frame_id, request),
            None => Err(Access::default().deny(Refusal::NoKey)),
        };
        let Err(denial) = decision else { return Next::Read };
        let operation = Operation::of(&request.body);
        self.reader.inputs.pop();
        self.deny_operation(frame_id, operation, Box::new(denial))
    }

    #[inline(never)]
    pub(super) fn authorize_restricted(
        &mut self,
        check: impl FnOnce(&mut Access) -> Result<(), Denial>,
    ) -> Result<(), Box<Denial>> {
        let gone = || Err(Access::default().deny(Refusal::NoKey));
        self.with_access(check).unwrap_or_else(gone).map_err(Box::new)
    }

    /// Responds to a request that has begun.
    #[cold]
    #[allow(clippy::boxed_local, reason = "the box keeps the result of the common case small")]
    pub(super) fn deny(&mut self, frame_id: u64, denial: Box<Denial>) -> Next {
        self.answer(frame_id, &ResponseBody::Error(denial.failure));
        if denial.ends_connection { Next::End } else { Next::Read }
    }

    /// Like [`Self::deny`], and counts the error for a known operation.
    #[cold]
    pub(super) fn deny_operation(&mut self, frame_id: u64, operation: Operation, denial: Box<Denial>) -> Next {
        self.state.io.record_start(self.id.token(frame_id), operation, self.now);
        self.deny(frame_id, denial)
    }

    pub(super) fn on_login(&mut self, login: &Login) -> Next {
        self.begin_request();
        if let Some(failure) = &login.invalid {
            self.answer(JSON_REQUEST, &ResponseBody::Error(failure.clone()));
            return Next::End;
        }
        match self.with_access(|access| access.log_in(login)) {
            Some(Ok(())) => {
                self.answer(JSON_REQUEST, &ResponseBody::Done);
                Next::Read
            }
            Some(Err(denial)) => self.deny(JSON_REQUEST, Box::new(denial)),
            None => Next::End,
        }
    }

    /// Refuses the frame at the front of `input`, which is too long even to be skipped, if the connection may send nothing anyway.
    pub(super) fn deny_long_frame(&mut self, input: &[u8]) -> Option<Next> {
        let denial = self.authorize(Action::Any).err()?;
        let id = input.get(12..frame::FIXED_BYTES).filter(|_| input[0] == frame::MAGIC);
        self.begin_request();
        Some(self.deny(id.and_then(|id| id.try_into().ok()).map_or(JSON_REQUEST, u64::from_le_bytes), denial))
    }
}
