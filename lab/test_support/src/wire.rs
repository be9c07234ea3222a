//! A client of the JSON protocol that shares no code with Star: each message is a length of eight bytes, then text.

use std::{
    io::{self, Read, Write},
    net::TcpStream,
    time::Duration,
};

use serde_json::Value;

use crate::time_limit;

/// A JSON connection to one server.
#[derive(Debug)]
pub struct Wire(pub TcpStream);

impl Wire {
    /// Connects to a server that must listen. Reads and writes wait as long as the test.
    #[track_caller]
    pub fn connect(addr: &str) -> Self {
        Self::try_connect(addr, time_limit()).expect("the server listens")
    }

    /// Connects to a server, with a timeout for reads and writes.
    pub fn try_connect(addr: &str, timeout: Duration) -> io::Result<Self> {
        let stream = TcpStream::connect(addr)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        Ok(Self(stream))
    }

    /// Sends a message over a new connection, and returns the answer. Returns `None` if the server is down or does not answer.
    pub fn ask_once(addr: &str, message: &Value) -> Option<Value> {
        Self::try_connect(addr, time_limit()).ok()?.try_ask(message)
    }

    /// Sends a message, and returns the answer.
    #[track_caller]
    pub fn ask(&mut self, message: &Value) -> Value {
        self.ask_bytes(message.to_string().as_bytes())
    }

    /// Sends a message, and returns the answer. Returns `None` if the connection ends or times out first.
    pub fn try_ask(&mut self, message: &Value) -> Option<Value> {
        self.send(message).and_then(|()| self.answer()).ok()
    }

    /// Sends any bytes as the text of a message, and returns the answer.
    #[track_caller]
    pub fn ask_bytes(&mut self, text: &[u8]) -> Value {
        self.0.write_all(&framed(text)).expect("the server reads");
        self.answer().expect("an answer")
    }

    /// Sends a message, and does not wait for the answer.
    pub fn send(&mut self, message: &Value) -> io::Result<()> {
        self.0.write_all(&framed(message.to_string().as_bytes()))
    }

    /// Reads the next answer.
    pub fn answer(&mut self) -> io::Result<Value> {
        Ok(serde_json::from_slice(&self.answer_text()?).expect("JSON"))
    }

    /// Reads the text of the next answer.
    pub fn answer_text(&mut self) -> io::Result<Vec<u8>> {
        let mut length = [0; 8];
        self.0.read_exact(&mut length)?;
        let mut text = vec![0; usize::try_from(u64::from_be_bytes(length)).expect("a length")];
        self.0.read_exact(&mut text)?;
        Ok(text)
    }

    /// Reads until the server closes the connection, and returns whether it did so in time.
    pub fn is_closed(&mut self) -> bool {
        let mut sink = [0; 4096];
        loop {
            match self.0.read(&mut sink) {
                Ok(0) => return true,
                Ok(_) => {}
                Err(error) => return error.kind() == io::ErrorKind::ConnectionReset,
            }
        }
    }
}

/// Returns the text of a message with its length in front.
pub fn framed(text: &[u8]) -> Vec<u8> {
    [&(text.len() as u64).to_be_bytes(), text].concat()
}
