//! The memcached client of the load generator. Replies arrive in request order.
//!
//! Reads use the meta command `mg`. Up to version 1.6.34, memcached sends each reply to a classic `get` with a system call of its own,
//! but batches the replies to `mg`.

use std::{collections::VecDeque, io::Write};

use bytes::{Buf, Bytes, BytesMut};
use star_core::{Key, RequestId};

use super::{Answer, Dialect, Outcome, find, line};

/// The length of the line ending after a value.
const VALUE_TRAILER: usize = b"\r\n".len();

#[derive(Debug, Default)]
pub(super) struct Memcached {
    /// The requests in flight, oldest first.
    in_flight: VecDeque<InFlight>,
}

#[derive(Clone, Copy, Debug)]
struct InFlight {
    id: u64,
    is_read: bool,
}

impl Dialect for Memcached {
    fn get(&mut self, id: u64, key: &Key, out: &mut Vec<u8>) {
        write!(out, "mg {} v\r\n", key.as_str()).expect("writing to a Vec cannot fail");
        self.in_flight.push_back(InFlight { id, is_read: true });
    }

    fn set(&mut self, id: u64, key: &Key, value: &[u8], _: RequestId, out: &mut Vec<u8>) {
        write!(out, "set {} 0 0 {}\r\n", key.as_str(), value.len()).expect("writing to a Vec cannot fail");
        out.extend_from_slice(value);
        out.extend_from_slice(b"\r\n");
        self.in_flight.push_back(InFlight { id, is_read: false });
    }

    fn answer(&mut self, buffer: &mut BytesMut, _out: &mut Vec<u8>) -> Result<Option<Answer>, String> {
        let Some(end) = find(buffer, b"\r\n") else { return Ok(None) };
        let text = std::str::from_utf8(&buffer[..end]).map_err(|_| "a reply that is not UTF-8")?;
        let length = match text.strip_prefix("VA ").map(|rest| rest.split(' ').next().unwrap_or_default()) {
            Some(length) => Some(length.parse::<usize>().map_err(|_| format!("{text:?} has no length"))?),
            None => None,
        };
        if length.is_some_and(|length| buffer.len() < end + 2 + length + VALUE_TRAILER) {
            return Ok(None);
        }
        let InFlight { id, is_read } = *self.in_flight.front().ok_or("a reply without a request")?;
        let (outcome, value) = match (text, length) {
            (_, Some(length)) if is_read => {
                buffer.advance(end + 2);
                let value = buffer.split_to(length).freeze();
                (Outcome::Found(None), value)
            }
            ("EN", _) if is_read => (Outcome::NotFound, Bytes::new()),
            ("STORED", _) if !is_read => (Outcome::Written(None), Bytes::new()),
            (why, None) if why.contains("ERROR") => {
                (Outcome::Refused { code: why.to_owned(), unknown: true }, Bytes::new())
            }
            _ => return Err(format!("{text:?}, which does not match the request")),
        };
        let _ = line(buffer);
        self.in_flight.pop_front();
        Ok(Some(Answer { id, outcome, value }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_match_requests_in_order() {
        let mut memcached = Memcached::default();
        let mut out = Vec::new();
        let key = Key::new("k");
        memcached.set(1, &key, b"v\r\nw", RequestId::Unnamed, &mut out);
        memcached.get(2, &key, &mut out);
        memcached.get(3, &key, &mut out);
        memcached.set(4, &key, b"", RequestId::Unnamed, &mut out);
        assert_eq!(out, b"set k 0 0 4\r\nv\r\nw\r\nmg k v\r\nmg k v\r\nset k 0 0 0\r\n\r\n");
        let mut buffer = BytesMut::new();
        let mut answers = Vec::new();
        // Byte by byte: a reply may be split anywhere.
        for byte in b"STORED\r\nVA 4\r\nv\r\nw\r\nEN\r\nSERVER_ERROR out of memory\r\n" {
            buffer.extend_from_slice(&[*byte]);
            while let Some(answer) = memcached.answer(&mut buffer, &mut Vec::new()).expect("an answer") {
                answers.push((answer.id, answer.outcome, answer.value));
            }
        }
        let refused = Outcome::Refused { code: "SERVER_ERROR out of memory".to_owned(), unknown: true };
        assert_eq!(
            answers,
            [
                (1, Outcome::Written(None), Bytes::new()),
                (2, Outcome::Found(None), Bytes::from("v\r\nw")),
                (3, Outcome::NotFound, Bytes::new()),
                (4, refused, Bytes::new()),
            ]
        );
        assert!(memcached.answer(&mut BytesMut::from("EN\r\n"), &mut Vec::new()).is_err());
    }
}
