//! Dispatches the frames that a server receives on a connection: client requests, peer and control-plane messages, and fault-injection
//! commands. Rejects invalid and oversized frames.

use bytes::Bytes;
use tracing::{debug, warn};

use super::{Handler, Next};
use crate::{
    admission::{PARTS_MAX, refuse_declared_parts},
    error::{ErrorCode, Failure},
    gateways,
    key::Key,
    message::{
        Asked, Fault, Local, Request, RequestBody, ResponseBody, Wire, decode_set,
        frame::{Frame, FrameError, FrameKind},
        from_postcard, json, to_postcard,
    },
    protocol::{Input, Protocol},
    security::{Access, Action, Refusal, login::Login, tls::HANDSHAKE_BYTE},
    server::{
        Hello, State,
        inbox::Received,
        io::JSON_REQUEST,
        links::ACCEPTED_TICKET,
        operation::Operation,
        pipeline::{GROUP_BYTES_MAX, WriteGroup},
    },
};

impl<P: Protocol> Handler<'_, P> {
    /// Handles a frame in `received`. JSON writes may take the next frames from `rest` too.
    #[inline]
    pub(super) fn on_frame(&mut self, frame: Frame<&[u8]>, received: &Received, rest: &mut &[u8]) -> Next {
        let is_read = frame.is_read();
        self.reader.streak.record(is_read);
        match frame {
            Frame::Compact { kind: FrameKind::Peer, header, tail, .. } => self.on_peer(header, received.keep(tail)),
            Frame::Compact { kind: FrameKind::Request, id, header, tail } => {
                self.state.load.reads += u64::from(is_read);
                self.state.load.writes += u64::from(!is_read);
                let value = received.keep(tail);
                if id != JSON_REQUEST
                    && let Some(body) = decode_set(header)
                {
                    self.begin_request();
                    return self.submit(id, Request { body, value });
                }
                self.on_request(id, header, value)
            }
            other => {
                self.step_inputs();
                self.on_rare_frame(other, received, rest)
            }
        }
    }

    #[inline(never)]
    fn on_rare_frame(&mut self, frame: Frame<&[u8]>, received: &Received, rest: &mut &[u8]) -> Next {
        match frame {
            Frame::Json(text) => return self.on_json(text, rest),
            Frame::Compact { kind: FrameKind::Hello, id, header, .. } => return self.on_hello(id, header),
            Frame::Compact { kind: FrameKind::Control, id, .. } => return self.on_control(id),
            Frame::Compact { kind: FrameKind::Fault, id, header, tail } => {
                self.begin_request();
                match Fault::decode(header, received.keep(tail)) {
                    Ok(fault) => return self.on_fault(id, &fault),
                    Err(why) => self.answer(id, &ResponseBody::error(ErrorCode::BadRequest, why)),
                }
            }
            Frame::Compact { kind: FrameKind::Local, id, header, tail } => {
                return self.on_local(id, header, received.keep(tail));
            }
            Frame::Compact { kind: FrameKind::Gateway, id, header, .. } => return self.on_gateway_message(id, header),
            Frame::Compact { kind: FrameKind::Response, header, .. } if self.is_link() => {
                warn!(from = ?self.reader.from, why = ?from_postcard::<ResponseBody>(header), "a peer rejected a message");
            }
            Frame::Compact { kind, .. } => {
                self.refuse(ErrorCode::BadRequest, &format!("a server does not accept frames of kind {kind:?}"));
                return Next::End;
            }
            Frame::TooLarge { id, frame_bytes } => {
                self.on_too_large(id, frame_bytes, self.reader.frame_limits[usize::from(id.is_none())]);
            }
        }
        Next::Read
    }

    fn is_link(&mut self) -> bool {
        self.state.io.get(self.id).is_some_and(|connection| connection.link.is_some())
    }

    fn on_json(&mut self, text: &[u8], rest: &mut &[u8]) -> Next {
        let escaped_bytes_max = self.shared.limits.escaped_bytes_max;
        if text.len() as u64 > escaped_bytes_max && memchr::memchr(b'\\', text).is_some() {
            self.on_too_large(None, text.len() as u64, escaped_bytes_max);
            return Next::Read;
        }
        let asked = self.parse_json(text);
        if let Some(login) = asked.is_err().then(|| Login::decode(text)).flatten() {
            return self.on_login(&login);
        }
        self.with(|connection| connection.speaks_json = true);
        if !matches!(asked, Ok(Asked::Request(_))) {
            self.begin_request();
        }
        match asked {
            Ok(Asked::Request(request)) => return self.on_json_request(request, rest),
            Ok(Asked::Fault(fault)) => return self.on_fault(JSON_REQUEST, &fault),
            Ok(Asked::Local(question)) => return self.ask_local(JSON_REQUEST, question),
            Err(failure) => self.answer(JSON_REQUEST, &ResponseBody::Error(failure)),
        }
        Next::Read
    }

    fn parse_json(&self, text: &[u8]) -> Result<Asked, Failure> {
        json::check_limits(text, self.shared.limits.value_bytes_max).and_then(|()| json::asked(text))
    }

    /// Starts a request, and with a write also those in `rest` that may be in flight with it.
    fn on_json_request(&mut self, mut request: Request, rest: &mut &[u8]) -> Next {
        self.state.load.writes += u64::from(!matches!(request.body, RequestBody::Get { .. }));
        let mut group = WriteGroup::default();
        let may_group = !rest.is_empty() && self.state.io.requests_allowed(self.id) > 0;
        let Some(mut key) = may_group.then(|| group.admit(&request)).flatten() else {
            self.begin_request();
            return self.submit(JSON_REQUEST, request);
        };
        while let Some(connection) = self.state.io.get(self.id) {
            let id = connection.ordered.push();
            self.begin_request();
            if self.submit(id, request) == Next::End {
                return Next::End;
            }
            self.step_inputs();
            let Some(next) = self.next_of_group(&mut group, (id, &key), rest) else { break };
            (request, key) = next;
        }
        Next::Read
    }

    /// Takes the next frame from `rest` if it joins the group, after the write with this id and key. Any other frame, also an invalid
    /// one, is parsed again after the group.
    fn next_of_group(
        &mut self,
        group: &mut WriteGroup,
        (id, key): (u64, &Key),
        rest: &mut &[u8],
    ) -> Option<(Request, Key)> {
        let earlier = self.state.protocol.position_of(self.id.token(id), key)?;
        let mut after = *rest;
        let Ok(Some(Frame::Json(text))) = self.reader.decoder.clone().decode_in_place(&mut after) else { return None };
        let is_short = text.len() as u64 <= self.shared.limits.escaped_bytes_max.min(GROUP_BYTES_MAX as u64);
        if !is_short || id + 1 >= self.state.io.under_way_max() as u64 {
            return None;
        }
        let Ok(Asked::Request(request)) = self.parse_json(text) else { return None };
        let key = group.admit(&request)?;
        self.state.protocol.commit_after(self.now, earlier, &key).then(|| {
            *rest = after;
            (request, key)
        })
    }

    /// Queues a request that has begun for the protocol, unless the client lacks the right.
    #[inline]
    fn submit(&mut self, frame_id: u64, request: Request) -> Next {
        self.reader.inputs.push(Input::Request { token: self.id.token(frame_id), request });
        if self.is_restricted { self.authorize_last_request() } else { Next::Read }
    }

    #[inline(never)]
    fn on_request(&mut self, frame_id: u64, header: &[u8], tail: Bytes) -> Next {
        if frame_id == JSON_REQUEST {
            return self.refuse_reserved_id();
        }
        self.begin_request();
        if header.len() > PARTS_MAX
            && let Some(refusal) = refuse_declared_parts(header)
        {
            self.answer(frame_id, &refusal);
            return Next::Read;
        }
        match Request::decode(header, tail) {
            Ok(request) => return self.submit(frame_id, request),
            Err(why) => self.answer(frame_id, &ResponseBody::error(ErrorCode::BadRequest, why)),
        }
        Next::Read
    }

    fn on_local(&mut self, frame_id: u64, header: &[u8], tail: Bytes) -> Next {
        if frame_id == JSON_REQUEST {
            return self.refuse_reserved_id();
        }
        self.begin_request();
        match Local::decode(header, tail) {
            Ok(question) => return self.ask_local(frame_id, question),
            Err(why) => self.answer(frame_id, &ResponseBody::error(ErrorCode::BadRequest, why)),
        }
        Next::Read
    }

    /// The protocol never sees the message, so an idle server stays idle.
    fn on_gateway_message(&mut self, frame_id: u64, header: &[u8]) -> Next {
        if frame_id == JSON_REQUEST {
            return self.refuse_reserved_id();
        }
        self.begin_request();
        if let Err(denial) = self.authorize_restricted(Access::authorize_gateway) {
            return self.deny(frame_id, denial);
        }
        let registry = self.state.io.gateways.clone();
        let response = match (registry, gateways::Message::decode(header)) {
            (Some(registry), Ok(message)) => registry.handle(message),
            (None, _) => ResponseBody::error(ErrorCode::Disabled, "this server does not track gateways"),
            (_, Err(why)) => ResponseBody::error(ErrorCode::BadRequest, why),
        };
        self.answer(frame_id, &response);
        Next::Read
    }

    fn ask_local(&mut self, frame_id: u64, mut question: Local) -> Next {
        if let Err(denial) = self.authorize(Action::Local(&mut question)) {
            return self.deny_operation(frame_id, Operation::of_local(&question), denial);
        }
        self.state.ask_local(self.now, self.id.token(frame_id), question);
        Next::Read
    }

    #[cold]
    fn refuse_reserved_id(&mut self) -> Next {
        self.refuse(ErrorCode::BadRequest, "frame id 2^64 - 1 is reserved; use another");
        Next::Read
    }

    pub(super) fn begin_request(&mut self) {
        self.state.io.begin_request(self.id);
    }

    fn on_fault(&mut self, frame_id: u64, fault: &Fault) -> Next {
        if let Err(denial) = self.authorize(Action::Fault) {
            return self.deny(frame_id, denial);
        }
        let State { faults, io, .. } = &mut *self.state;
        let answer = faults.have(fault, io);
        self.answer(frame_id, &answer);
        Next::Read
    }

    fn on_hello(&mut self, ticket: u64, header: &[u8]) -> Next {
        let Some(ours) = self.shared.hello.get() else {
            self.refuse(ErrorCode::BadRequest, "a hello must be the first frame of a connection");
            return Next::End;
        };
        match from_postcard::<Hello>(header) {
            Ok(hello) if hello.cluster == ours.cluster && hello.to == ours.server && hello.server != ours.server => {
                debug!(server = %hello.server, incarnation = %hello.incarnation, "received a peer's hello");
                let state = &mut *self.state;
                let is_first = state.io.get(self.id).is_some_and(|one| one.peer.replace(hello.server).is_none());
                if is_first && ticket < ACCEPTED_TICKET {
                    let mut response = Vec::new();
                    to_postcard(&Hello { to: hello.server, ..ours.clone() }, &mut response);
                    state.io.send_frame(self.id, FrameKind::Hello, ACCEPTED_TICKET, &response);
                }
                if !state.io.is_failed(hello.server) {
                    if ticket == ACCEPTED_TICKET {
                        state.reach.linked(hello.server);
                    }
                    state.reach.greeted(hello.server);
                    state.io.greeted(hello.server, ticket, self.id);
                }
                Next::Read
            }
            Ok(hello) => {
                debug!(?hello, ?ours, "rejecting a hello for another cluster or server");
                Next::End
            }
            Err(why) => {
                self.refuse(ErrorCode::BadRequest, &why);
                Next::End
            }
        }
    }

    fn on_peer(&mut self, header: &[u8], tail: Bytes) -> Next {
        let peer = self.state.io.get(self.id).and_then(|connection| connection.peer);
        let Some(from) = peer else {
            self.refuse(ErrorCode::BadRequest, "received a peer message before the peer's hello");
            return Next::End;
        };
        if self.state.io.is_failed(from) {
            return Next::Read;
        }
        match P::Message::decode(header, tail) {
            Ok(message) => {
                self.state.load.peer_messages += 1;
                self.reader.inputs.push(Input::Message { from, message });
                Next::Read
            }
            Err(why) => {
                warn!(%from, %why, "closing a link: cannot decode a peer's message");
                Next::End
            }
        }
    }

    /// Rejects a control frame. A valid control-plane connection is handed off before it gets here.
    fn on_control(&mut self, frame_id: u64) -> Next {
        if self.shared.control_door.is_none() {
            let text = "this server has no control-plane replica; connect to one that has";
            self.answer(frame_id, &ResponseBody::error(ErrorCode::Disabled, text));
            return Next::Read;
        }
        self.refuse(ErrorCode::BadRequest, "a control frame must be the first frame of a connection");
        Next::End
    }

    fn on_too_large(&mut self, frame_id: Option<u64>, frame_bytes: u64, max: u64) {
        let hint = if max < self.shared.limits.frame_bytes_max {
            " with this server's memory budget. Store the value in chunks, or give the server more memory"
        } else {
            ""
        };
        let text = format!("the message has {frame_bytes} bytes; the limit is {max}{hint}");
        let body = ResponseBody::error(ErrorCode::TooLarge, text);
        match frame_id {
            Some(frame_id) => self.answer(frame_id, &body),
            None => self.state.io.refuse(self.id, true, &body),
        }
    }

    pub(super) fn on_broken_stream(&mut self, error: FrameError, input: &[u8]) -> Next {
        if let Some(next) = matches!(error, FrameError::Absurd { .. }).then(|| self.deny_long_frame(input)).flatten() {
            return next;
        }
        if let FrameError::Protocol(mismatch) = error {
            debug!(from = ?self.reader.from, %mismatch, "refusing a connection");
            self.with(|connection| connection.access.count(Refusal::BadProtocol));
            self.state.io.send_unasked(self.id, |out| mismatch.refuse(out));
            return Next::End;
        }
        let is_tls_offer =
            error == FrameError::Garbage(HANDSHAKE_BYTE) && self.with_access(|access| access.is_tls()) == Some(false);
        if !is_tls_offer {
            debug!(from = ?self.reader.from, %error, "closing a connection after an invalid frame");
            self.with(|connection| connection.access.count(Refusal::BadProtocol));
        }
        let code = match error {
            FrameError::Absurd { .. } => ErrorCode::TooLarge,
            _ => ErrorCode::BadRequest,
        };
        let is_json = match error {
            FrameError::Garbage(_) => true,
            FrameError::UnknownKind(_) | FrameError::Protocol(_) => false,
            FrameError::Absurd { is_json, .. } => is_json,
        };
        let hint = if is_tls_offer { ", and this server has no key folder for TLS" } else { "" };
        let body = ResponseBody::error(code, format!("{error}{hint}; the connection is closed"));
        self.state.io.refuse(self.id, is_json, &body);
        Next::End
    }

    pub(super) fn refuse(&mut self, code: ErrorCode, text: &str) {
        let body = ResponseBody::error(code, text);
        let as_json = self.state.io.get(self.id).is_some_and(|connection| connection.speaks_json);
        self.state.io.refuse(self.id, as_json, &body);
    }

    pub(super) fn answer(&mut self, frame_id: u64, body: &ResponseBody) {
        self.state.io.respond(self.id.token(frame_id), body, &[]);
    }
}
