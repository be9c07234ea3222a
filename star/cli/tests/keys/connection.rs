//! A client connection that sends exactly what a test gives it, with or without TLS.

use std::{
    io::{ErrorKind, Read, Write},
    net::{Shutdown, TcpStream},
    sync::Arc,
    time::Duration,
};

use bytes::BytesMut;
use rustls::{ClientConfig, ClientConnection};
use serde_json::{Value, json};
use star_control::{
    Revision,
    embedded::{Call, Envelope},
};
use star_core::{
    message::{
        Asked, Response, Wire,
        frame::{self, Decoder, Frame, FrameKind},
        json, to_postcard,
    },
    security::{KEYS_DOCUMENT, KeyFile},
};
use star_test_support::time_limit;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Codec {
    Json,
    Compact,
}

pub(crate) const CODECS: [Codec; 2] = [Codec::Json, Codec::Compact];

impl Codec {
    /// Encodes a request of the JSON protocol, so that one table of requests serves both codecs.
    pub(crate) fn encode(self, request: &Value) -> Vec<u8> {
        let text = request.to_string().into_bytes();
        match self {
            Self::Json => [&(text.len() as u64).to_be_bytes()[..], &text].concat(),
            Self::Compact => match json::asked(&text).expect("a valid request") {
                Asked::Request(request) => compact(FrameKind::Request, 1, &request),
                Asked::Local(request) => compact(FrameKind::Local, 1, &request),
                Asked::Fault(fault) => compact(FrameKind::Fault, 1, &fault),
            },
        }
    }
}

pub(crate) fn compact(kind: FrameKind, id: u64, message: &impl Wire) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::encode(kind, id, message, message.tail(), &mut bytes);
    bytes
}

pub(crate) fn frame_of(kind: FrameKind, header: &impl serde::Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::encode_with(kind, 1, 0, &mut bytes, |out| to_postcard(header, out));
    bytes
}

/// Returns a valid call to the control plane, which reads the list of client keys.
pub(crate) fn control_call() -> Vec<u8> {
    let call = Call::Watch { key: KEYS_DOCUMENT.to_owned(), after: Revision::ABSENT, wait: Duration::ZERO };
    frame_of(FrameKind::Control, &Envelope::Client(call))
}

pub(crate) fn get(key: &str) -> Value {
    json!({"type": "GET", "key": key})
}

pub(crate) fn set(key: &str, value: &str) -> Value {
    json!({"type": "SET", "key": key, "value": value})
}

pub(crate) fn auth(key: &KeyFile) -> Value {
    json!({"type": "AUTH", "id": key.id, "secret": key.secret.expose()})
}

/// Returns the code of an error, or the status of any other response.
#[track_caller]
pub(crate) fn outcome(response: &Value) -> &str {
    response["code"].as_str().or(response["status"].as_str()).expect("a status")
}

pub(crate) struct Connection {
    socket: TcpStream,
    tls: Option<ClientConnection>,
    input: BytesMut,
    decoder: Decoder,
}

impl Connection {
    pub(crate) fn plain(addr: &str) -> Self {
        let socket = TcpStream::connect(addr).expect("the server listens");
        socket.set_nodelay(true).expect("a socket");
        socket.set_read_timeout(Some(time_limit())).expect("a socket");
        socket.set_write_timeout(Some(time_limit())).expect("a socket");
        Self { socket, tls: None, input: BytesMut::new(), decoder: Decoder::new(1 << 30) }
    }

    /// Completes the client's part of the handshake. The server checks the client's certificate only after that.
    pub(crate) fn tls(addr: &str, config: Arc<ClientConfig>) -> Self {
        let mut connection = Self::plain(addr);
        let mut tls = crate::keys::certificates::begin_handshake(config);
        while tls.is_handshaking() {
            tls.complete_io(&mut connection.socket).expect("a handshake");
        }
        connection.tls = Some(tls);
        connection
    }

    /// Returns the TLS records for these bytes. They must be sent next.
    pub(crate) fn encrypt(&mut self, bytes: &[u8]) -> Vec<u8> {
        let Some(tls) = &mut self.tls else { return bytes.to_vec() };
        tls.set_buffer_limit(None);
        tls.writer().write_all(bytes).expect("an unlimited buffer");
        let mut records = Vec::new();
        while tls.wants_write() {
            tls.write_tls(&mut records).expect("memory");
        }
        records
    }

    /// Writes to the socket itself. If the server has closed it, the next read shows that.
    pub(crate) fn send_raw(&mut self, bytes: &[u8]) {
        if let Err(error) = self.socket.write_all(bytes) {
            assert!(matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset), "{error}");
        }
    }

    pub(crate) fn send(&mut self, bytes: &[u8]) {
        let records = self.encrypt(bytes);
        self.send_raw(&records);
    }

    pub(crate) fn finish_sending(&self) {
        // The server may have closed the connection already.
        let _ = self.socket.shutdown(Shutdown::Write);
    }

    /// Reads more input, and returns false at the end of the connection.
    #[track_caller]
    fn fill(&mut self) -> bool {
        let mut bytes = vec![0; 16 << 10];
        let read = match &mut self.tls {
            Some(tls) => loop {
                match tls.reader().read(&mut bytes) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    read => break read,
                }
                if let Err(error) = tls.read_tls(&mut self.socket) {
                    break Err(error);
                }
                match tls.process_new_packets() {
                    Ok(_) => {}
                    Err(rustls::Error::AlertReceived(_)) => return false,
                    Err(error) => panic!("the server sent invalid TLS: {error}"),
                }
            },
            None => self.socket.read(&mut bytes),
        };
        match read {
            Ok(count) => {
                self.input.extend_from_slice(&bytes[..count]);
                count > 0
            }
            Err(error) if matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::UnexpectedEof) => false,
            Err(error) if error.kind() == ErrorKind::Interrupted => true,
            Err(error) => panic!("the server neither responds nor closes the connection: {error}"),
        }
    }

    /// Returns the next frame; `None` at the end of the connection.
    #[track_caller]
    pub(crate) fn frame(&mut self) -> Option<Frame> {
        loop {
            if let Some(frame) = self.decoder.decode(&mut self.input).expect("frames") {
                return Some(frame);
            }
            if !self.fill() {
                return None;
            }
        }
    }

    /// Returns the next response as the JSON protocol has it; `None` at the end of the connection.
    #[track_caller]
    pub(crate) fn response(&mut self) -> Option<Value> {
        let text = match self.frame()? {
            Frame::Json(text) => text.to_vec(),
            Frame::Compact { kind: FrameKind::Response, header, tail, .. } => {
                let response = Response::decode(&header, tail).expect("a response");
                let mut message = Vec::new();
                json::response(&response.body, &response.value, &mut message);
                message.split_off(frame::JSON_LENGTH_BYTES)
            }
            Frame::Compact { kind: FrameKind::ControlAnswer, .. } => return Some(json!({"status": "CONTROL_ANSWER"})),
            other => panic!("not a response: {other:?}"),
        };
        Some(serde_json::from_slice(&text).expect("JSON"))
    }

    #[track_caller]
    pub(crate) fn exchange(&mut self, bytes: &[u8]) -> Value {
        self.send(bytes);
        self.response().expect("a response before the end of the connection")
    }

    #[track_caller]
    pub(crate) fn ask(&mut self, codec: Codec, request: &Value) -> Value {
        self.exchange(&codec.encode(request))
    }

    /// Sends a JSON request that must succeed.
    #[track_caller]
    pub(crate) fn ok(&mut self, request: &Value) -> Value {
        let response = self.ask(Codec::Json, request);
        assert_eq!(outcome(&response), "OK", "{}: {response}", request["type"]);
        response
    }

    /// Waits for the end of the connection, and returns the codes of all responses until then. All must be errors.
    #[track_caller]
    pub(crate) fn errors(&mut self) -> Vec<String> {
        std::iter::from_fn(|| self.error()).collect()
    }

    fn error(&mut self) -> Option<String> {
        let response = self.response()?;
        assert_eq!(response["status"], "ERROR", "the server served a request: {response}");
        Some(outcome(&response).to_owned())
    }

    /// Sends bytes, and returns the errors with which the server ends the connection by itself.
    #[track_caller]
    pub(crate) fn errors_until_closed(mut self, bytes: &[u8]) -> Vec<String> {
        self.send(bytes);
        self.errors()
    }

    /// Like [`Self::errors_until_closed`], but closes this side after the first error. A server waits half a second for that.
    #[track_caller]
    pub(crate) fn last_errors(mut self, bytes: &[u8]) -> Vec<String> {
        self.send(bytes);
        let first = self.error();
        self.finish_sending();
        first.into_iter().chain(self.errors()).collect()
    }

    /// Waits for the end of the connection, and returns all bytes until then.
    #[track_caller]
    pub(crate) fn rest(mut self) -> Vec<u8> {
        while self.fill() {}
        self.input.to_vec()
    }
}
