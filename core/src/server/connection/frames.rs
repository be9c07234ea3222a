//! Dispatches the frames that a server receives on a connection: client requests, peer and control-plane messages, and fault-injection
//! commands. Rejects invalid and oversized frames.

use bytes::Bytes;
use tracing::{debug, warn};

use super::{Connection, Next};
use crate::{
    admission::{PARTS_MAX, refuse_declared_parts},
    error::ErrorCode,
    gateways,
    message::{
        Asked, Fault, Local, Request, ResponseBody, Wire,
        frame::{Frame, FrameError, FrameKind},
        from_postcard, json,
    },
    protocol::{Input, Protocol},
    security::{Access, Action, Refusal, login::Login, tls::HANDSHAKE_BYTE},
    server::{Hello, State, io::JSON_REQUEST, operation::Operation},
};

impl<P: Protocol + 'static> Connection<'_, P> {
    pub(super) fn on_frame(&mut self, frame: Frame) -> Next {
        let is_read = frame.is_read();
        self.streak.record(is_read);
        match frame {
            Frame::Compact { kind: FrameKind::Peer, header, tail, .. } => self.on_peer(&header, tail),
            Frame::Compact { kind: FrameKind::Request, id, header, tail } => {
                let next = self.on_request(id, &header, tail);
                let pressure = &mut self.shared.state.borrow_mut().pressure;
                if is_read {
                    pressure.reads += 1;
                } else {
                    pressure.writes += 1;
                }
                next
            }
            other => {
                self.step_inputs();
                self.on_rare_frame(other)
            }
        }
    }

    fn on_rare_frame(&mut self, frame: Frame) -> Next {
        match frame {
            Frame::Json(text) => return self.on_json(&text),
            Frame::Compact { kind: FrameKind::Hello, id, header, .. } => return self.on_hello(id, &header),
            Frame::Compact { kind: FrameKind::Control, id, .. } => return self.on_control(id),
            Frame::Compact { kind: FrameKind::Fault, id, header, tail } => {
                self.begin_request();
                match Fault::decode(&header, tail) {
                    Ok(fault) => return self.on_fault(id, &fault),
                    Err(why) => self.answer(id, &ResponseBody::error(ErrorCode::BadRequest, why)),
                }
            }
            Frame::Compact { kind: FrameKind::Local, id, header, tail } => return self.on_local(id, &header, tail),
            Frame::Compact { kind: FrameKind::Gateway, id, header, .. } => return self.on_gateway_message(id, &header),
            Frame::Compact { kind: FrameKind::Response, header, .. } if self.is_link() => {
                warn!(from = ?self.from, why = ?from_postcard::<ResponseBody>(&header), "a peer rejected a message");
            }
            Frame::Compact { kind, .. } => {
                self.refuse(ErrorCode::BadRequest, &format!("a server does not accept frames of kind {kind:?}"));
                return Next::End;
            }
            Frame::TooLarge { id, frame_bytes } => {
                self.on_too_large(id, frame_bytes, self.frame_limits[usize::from(id.is_none())]);
            }
        }
        Next::Read
    }

    fn is_link(&self) -> bool {
        self.shared.state.borrow_mut().io.get(self.id).is_some_and(|connection| connection.link.is_some())
    }

    fn on_json(&self, text: &[u8]) -> Next {
        let escaped_bytes_max = self.shared.limits.escaped_bytes_max;
        if text.len() as u64 > escaped_bytes_max && memchr::memchr(b'\\', text).is_some() {
            self.on_too_large(None, text.len() as u64, escaped_bytes_max);
            return Next::Read;
        }
        let asked = json::check_limits(text, self.shared.limits.value_bytes_max).and_then(|()| json::asked(text));
        if let Some(login) = asked.is_err().then(|| Login::decode(text)).flatten() {
            return self.on_login(&login);
        }
        self.begin_request();
        self.with(|connection| connection.speaks_json = true);
        match asked {
            Ok(Asked::Request(mut request)) => match self.authorize_request(JSON_REQUEST, &mut request) {
                Ok(()) => self.shared.step_at(self.now, Input::Request { token: self.id.token(JSON_REQUEST), request }),
                Err(denial) => return self.deny_operation(JSON_REQUEST, Operation::of(&request.body), denial),
            },
            Ok(Asked::Fault(fault)) => return self.on_fault(JSON_REQUEST, &fault),
            Ok(Asked::Local(question)) => return self.ask_local(JSON_REQUEST, question),
            Err(failure) => self.answer(JSON_REQUEST, &ResponseBody::Error(failure)),
        }
        Next::Read
    }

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
            Ok(mut request) => match self.authorize_request(frame_id, &mut request) {
                Ok(()) => self.inputs.push(Input::Request { token: self.id.token(frame_id), request }),
                Err(denial) => return self.deny_operation(frame_id, Operation::of(&request.body), denial),
            },
            Err(why) => self.answer(frame_id, &ResponseBody::error(ErrorCode::BadRequest, why)),
        }
        Next::Read
    }

    fn on_local(&self, frame_id: u64, header: &[u8], tail: Bytes) -> Next {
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
    fn on_gateway_message(&self, frame_id: u64, header: &[u8]) -> Next {
        if frame_id == JSON_REQUEST {
            return self.refuse_reserved_id();
        }
        self.begin_request();
        if let Err(denial) = self.authorize_restricted(Access::authorize_gateway) {
            return self.deny(frame_id, denial);
        }
        let registry = self.shared.state.borrow().io.gateways.clone();
        let response = match (registry, gateways::Message::decode(header)) {
            (Some(registry), Ok(message)) => registry.handle(message),
            (None, _) => ResponseBody::error(ErrorCode::Disabled, "this server does not track gateways"),
            (_, Err(why)) => ResponseBody::error(ErrorCode::BadRequest, why),
        };
        self.answer(frame_id, &response);
        Next::Read
    }

    fn ask_local(&self, frame_id: u64, mut question: Local) -> Next {
        if let Err(denial) = self.authorize(Action::Local(&mut question)) {
            return self.deny_operation(frame_id, Operation::of_local(&question), denial);
        }
        self.shared.ask_local(self.now, self.id.token(frame_id), question);
        Next::Read
    }

    #[cold]
    fn refuse_reserved_id(&self) -> Next {
        self.refuse(ErrorCode::BadRequest, "frame id 2^64 - 1 is reserved; use another");
        Next::Read
    }

    pub(super) fn begin_request(&self) {
        self.shared.state.borrow_mut().io.begin_request(self.id);
    }

    fn on_fault(&self, frame_id: u64, fault: &Fault) -> Next {
        if let Err(denial) = self.authorize(Action::Fault) {
            return self.deny(frame_id, denial);
        }
        let mut state = self.shared.state.borrow_mut();
        let State { faults, io, .. } = &mut *state;
        let answer = faults.have(fault, io);
        drop(state);
        self.answer(frame_id, &answer);
        Next::Read
    }

    fn on_hello(&self, ticket: u64, header: &[u8]) -> Next {
        let Some(ours) = self.shared.hello.get() else {
            self.refuse(ErrorCode::BadRequest, "a hello must be the first frame of a connection");
            return Next::End;
        };
        match from_postcard::<Hello>(header) {
            Ok(hello) if hello.cluster == ours.cluster && hello.to == ours.server && hello.server != ours.server => {
                debug!(server = %hello.server, incarnation = %hello.incarnation, "received a peer's hello");
                let mut state = self.shared.state.borrow_mut();
                if let Some(connection) = state.io.get(self.id) {
                    connection.peer = Some(hello.server);
                }
                if !state.io.is_failed(hello.server) {
                    state.reach.greeted(hello.server, self.shared.clock.now());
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
        let peer = self.shared.state.borrow_mut().io.get(self.id).and_then(|connection| connection.peer);
        let Some(from) = peer else {
            self.refuse(ErrorCode::BadRequest, "received a peer message before the peer's hello");
            return Next::End;
        };
        if self.shared.state.borrow().io.is_failed(from) {
            return Next::Read;
        }
        match P::Message::decode(header, tail) {
            Ok(message) => {
                self.shared.state.borrow_mut().pressure.peer_messages += 1;
                self.inputs.push(Input::Message { from, message });
                Next::Read
            }
            Err(why) => {
                warn!(%from, %why, "closing a link: cannot decode a peer's message");
                Next::End
            }
        }
    }

    /// Rejects a control frame. A valid control-plane connection is handed off before it gets here (see [`Self::enter`]).
    fn on_control(&self, frame_id: u64) -> Next {
        if self.shared.control_door.is_none() {
            let text = "this server has no control-plane replica; connect to one that has";
            self.answer(frame_id, &ResponseBody::error(ErrorCode::Disabled, text));
            return Next::Read;
        }
        self.refuse(ErrorCode::BadRequest, "a control frame must be the first frame of a connection");
        Next::End
    }

    fn on_too_large(&self, frame_id: Option<u64>, frame_bytes: u64, max: u64) {
        let hint = if max < self.shared.limits.frame_bytes_max {
            " with this server's memory budget. Store the value in chunks, or give the server more memory"
        } else {
            ""
        };
        let text = format!("the message has {frame_bytes} bytes; the limit is {max}{hint}");
        let body = ResponseBody::error(ErrorCode::TooLarge, text);
        match frame_id {
            Some(frame_id) => self.answer(frame_id, &body),
            None => self.shared.with_io(|io| io.refuse(self.id, true, &body)),
        }
    }

    pub(super) fn on_broken_stream(&self, error: FrameError) -> Next {
        if let Some(next) = matches!(error, FrameError::Absurd { .. }).then(|| self.deny_long_frame()).flatten() {
            return next;
        }
        if let FrameError::Protocol(mismatch) = error {
            debug!(from = ?self.from, %mismatch, "refusing a connection");
            self.with(|connection| connection.access.count(Refusal::BadProtocol));
            self.shared.with_io(|io| io.send_unasked(self.id, |out| mismatch.refuse(out)));
            return Next::End;
        }
        let is_tls_offer = error == FrameError::Garbage(HANDSHAKE_BYTE) && !self.is_tls;
        if !is_tls_offer {
            debug!(from = ?self.from, %error, "closing a connection after an invalid frame");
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
        self.shared.with_io(|io| io.refuse(self.id, is_json, &body));
        Next::End
    }

    pub(super) fn refuse(&self, code: ErrorCode, text: &str) {
        let body = ResponseBody::error(code, text);
        self.shared.with_io(|io| {
            let as_json = io.get(self.id).is_some_and(|connection| connection.speaks_json);
            io.refuse(self.id, as_json, &body);
        });
    }

    pub(super) fn answer(&self, frame_id: u64, body: &ResponseBody) {
        let token = self.id.token(frame_id);
        self.shared.with_io(|io| io.respond(token, body, &[]));
    }
}
