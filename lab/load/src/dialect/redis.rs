//! RESP, the protocol of Redis. Answers come in the order of the requests.
//!
//! One `WAIT` confirms all writes that the connection sent before it. Until Redis answers a `WAIT`, it runs no further
//! command of that connection. So a `WAIT` behind each write would let them pass one at a time, each with a round trip to
//! the replicas. Here requests go out as soon as they are ready, and at most one `WAIT` is under way: the next one follows
//! when it is answered, and covers all writes that were sent meanwhile.

use std::{collections::VecDeque, io::Write};

use bytes::{Buf, Bytes, BytesMut};
use star_core::{Key, RequestId};

use super::{Answer, Dialect, Outcome, line};

/// How long a `WAIT` waits for the replicas, in milliseconds.
const WAIT_MS: u32 = 5000;

#[derive(Debug)]
pub(super) struct Redis {
    replicas: usize,
    /// The `WAIT` command, made once.
    wait: Vec<u8>,
    /// What was asked, in order.
    asked: VecDeque<Asked>,
    /// Whether a `WAIT` is under way.
    is_waiting: bool,
    /// Whether writes were sent since the last `WAIT`.
    has_uncovered: bool,
    /// Writes that the server has done, while the replicas are not known to have them.
    unconfirmed: Vec<u64>,
    /// Answers to writes whose `WAIT` was answered, not handed out yet.
    confirmed: VecDeque<Answer>,
}

#[derive(Clone, Copy, Debug)]
enum Asked {
    Get(u64),
    Set(u64),
    Wait,
}

/// One answer of the server.
enum Reply {
    /// `OK` and the like.
    Fine,
    Number(u64),
    Value(Bytes),
    Nil,
    Error(String),
}

impl Redis {
    pub(super) fn new(replicas: usize) -> Self {
        let mut wait = Vec::new();
        command(&[b"WAIT", replicas.to_string().as_bytes(), WAIT_MS.to_string().as_bytes()], &mut wait);
        Self {
            replicas,
            wait,
            asked: VecDeque::new(),
            is_waiting: false,
            has_uncovered: false,
            unconfirmed: Vec::new(),
            confirmed: VecDeque::new(),
        }
    }

    /// Ends the `WAIT` under way: this is what became of all writes before it.
    fn confirm(&mut self, outcome: &Outcome) {
        self.is_waiting = false;
        let answer = |id| Answer { id, outcome: outcome.clone(), value: Bytes::new() };
        self.confirmed.extend(self.unconfirmed.drain(..).map(answer));
    }
}

impl Dialect for Redis {
    fn get(&mut self, id: u64, key: &Key, out: &mut Vec<u8>) {
        command(&[b"GET", key.as_str().as_bytes()], out);
        self.asked.push_back(Asked::Get(id));
    }

    fn set(&mut self, id: u64, key: &Key, value: &[u8], _: RequestId, out: &mut Vec<u8>) {
        command(&[b"SET", key.as_str().as_bytes(), value], out);
        self.asked.push_back(Asked::Set(id));
        self.has_uncovered = self.replicas > 0;
    }

    fn before_flush(&mut self, out: &mut Vec<u8>) {
        if self.has_uncovered && !self.is_waiting {
            out.extend_from_slice(&self.wait);
            self.asked.push_back(Asked::Wait);
            (self.has_uncovered, self.is_waiting) = (false, true);
        }
    }

    fn answer(&mut self, buffer: &mut BytesMut, _out: &mut Vec<u8>) -> Result<Option<Answer>, String> {
        loop {
            if let Some(answer) = self.confirmed.pop_front() {
                return Ok(Some(answer));
            }
            let Some(reply) = reply(buffer)? else { return Ok(None) };
            let asked = self.asked.pop_front().ok_or("a reply without a request")?;
            let refused = |code: String| Outcome::Refused { code, unknown: true };
            let (id, outcome, value) = match (asked, reply) {
                (Asked::Set(id), Reply::Fine) if self.replicas > 0 => {
                    self.unconfirmed.push(id);
                    continue;
                }
                (Asked::Wait, Reply::Number(replicas)) => {
                    let few = replicas < self.replicas as u64;
                    self.confirm(&if few { refused("TOO_FEW_REPLICAS".to_owned()) } else { Outcome::Written(None) });
                    continue;
                }
                (Asked::Wait, Reply::Error(why)) => {
                    self.confirm(&refused(why));
                    continue;
                }
                (Asked::Set(id), Reply::Fine) => (id, Outcome::Written(None), Bytes::new()),
                (Asked::Set(id) | Asked::Get(id), Reply::Error(why)) => (id, refused(why), Bytes::new()),
                (Asked::Get(id), Reply::Nil) => (id, Outcome::NotFound, Bytes::new()),
                (Asked::Get(id), Reply::Value(value)) => (id, Outcome::Found(None), value),
                _ => return Err(format!("a reply that does not match the request {asked:?}")),
            };
            return Ok(Some(Answer { id, outcome, value }));
        }
    }
}

fn command(parts: &[&[u8]], out: &mut Vec<u8>) {
    let begin = |out: &mut Vec<u8>, sign: char, count: usize| {
        write!(out, "{sign}{count}\r\n").expect("memory takes all");
    };
    begin(out, '*', parts.len());
    for part in parts {
        begin(out, '$', part.len());
        out.extend_from_slice(part);
        out.extend_from_slice(b"\r\n");
    }
}

/// Takes one answer off the front, if it is there as a whole.
fn reply(buffer: &mut BytesMut) -> Result<Option<Reply>, String> {
    let Some(end) = super::find(buffer, b"\r\n") else { return Ok(None) };
    let text = std::str::from_utf8(&buffer[..end]).map_err(|_| "a reply that is not UTF-8")?;
    let number = |text: &str| text.parse::<i64>().map_err(|_| format!("expected a number, got {text:?}"));
    let simple = match text.split_at_checked(1).ok_or("an empty line")? {
        ("+", _) => Reply::Fine,
        ("-", why) => Reply::Error(why.split(' ').next().unwrap_or_default().to_owned()),
        (":", count) => Reply::Number(number(count)?.unsigned_abs()),
        ("$", length) => match usize::try_from(number(length)?) {
            Err(_) => Reply::Nil,
            Ok(length) if buffer.len() < end + 2 + length + 2 => return Ok(None),
            Ok(length) => {
                buffer.advance(end + 2);
                let value = buffer.split_to(length).freeze();
                buffer.advance(2);
                return Ok(Some(Reply::Value(value)));
            }
        },
        _ => return Err(format!("{text:?}")),
    };
    let _ = line(buffer);
    Ok(Some(simple))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answers(redis: &mut Redis, bytes: &[u8]) -> Vec<(u64, Outcome, Bytes)> {
        let (mut buffer, mut answers) = (BytesMut::new(), Vec::new());
        // Byte by byte: an answer may come in any parts.
        for byte in bytes {
            buffer.extend_from_slice(&[*byte]);
            while let Some(answer) = redis.answer(&mut buffer, &mut Vec::new()).expect("an answer") {
                answers.push((answer.id, answer.outcome, answer.value));
            }
        }
        answers
    }

    const WAIT: &str = "*3\r\n$4\r\nWAIT\r\n$1\r\n2\r\n$4\r\n5000\r\n";

    fn set(redis: &mut Redis, ids: impl IntoIterator<Item = u64>, out: &mut Vec<u8>) {
        ids.into_iter().for_each(|id| redis.set(id, &Key::new("k"), b"v", RequestId::Unnamed, out));
    }

    /// What is sent when the connection is flushed.
    fn flushed(redis: &mut Redis, out: &mut Vec<u8>) -> String {
        redis.before_flush(out);
        String::from_utf8(std::mem::take(out)).expect("text")
    }

    fn outcomes(redis: &mut Redis, bytes: &str) -> Vec<(u64, Outcome)> {
        answers(redis, bytes.as_bytes()).into_iter().map(|(id, outcome, _)| (id, outcome)).collect()
    }

    fn refused(code: &str) -> Outcome {
        Outcome::Refused { code: code.to_owned(), unknown: true }
    }

    #[test]
    fn one_wait_confirms_all_writes_that_were_sent_together() {
        let (mut redis, mut out) = (Redis::new(2), Vec::new());
        set(&mut redis, [7], &mut out);
        redis.get(8, &Key::new("k"), &mut out);
        set(&mut redis, [9], &mut out);
        redis.get(10, &Key::new("x"), &mut out);
        let sent = flushed(&mut redis, &mut out);
        assert!(sent.starts_with("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n*2\r\n$3\r\nGET\r\n"), "{sent}");
        assert!(sent.matches("WAIT").count() == 1 && sent.ends_with(WAIT), "{sent}");
        // Reads do not wait for the replicas.
        assert_eq!(
            answers(&mut redis, b"+OK\r\n$4\r\nv\r\nw\r\n+OK\r\n$-1\r\n"),
            [(8, Outcome::Found(None), Bytes::from("v\r\nw")), (10, Outcome::NotFound, Bytes::new())]
        );
        assert_eq!(outcomes(&mut redis, ":2\r\n"), [(7, Outcome::Written(None)), (9, Outcome::Written(None))]);
        redis.get(11, &Key::new("k"), &mut out);
        assert!(!flushed(&mut redis, &mut out).contains("WAIT"), "reads need none");
    }

    #[test]
    fn writes_sent_during_a_wait_share_the_next_one() {
        let (mut redis, mut out) = (Redis::new(2), Vec::new());
        set(&mut redis, [1], &mut out);
        assert!(flushed(&mut redis, &mut out).ends_with(WAIT));
        for id in [2, 3] {
            set(&mut redis, [id], &mut out);
            let sent = flushed(&mut redis, &mut out);
            assert!(sent.contains("SET") && !sent.contains("WAIT"), "{sent}");
        }
        // The answer to the WAIT is not that to the writes behind it, even if theirs come with it.
        assert_eq!(outcomes(&mut redis, "+OK\r\n:2\r\n+OK\r\n"), [(1, Outcome::Written(None))]);
        assert_eq!(flushed(&mut redis, &mut out), WAIT, "although nothing else is to be sent");
        assert_eq!(flushed(&mut redis, &mut out), "");
        let both = [(2, Outcome::Written(None)), (3, Outcome::Written(None))];
        assert_eq!(outcomes(&mut redis, "+OK\r\n:3\r\n"), both);
    }

    #[test]
    fn too_few_replicas_refuse_every_write_before_the_wait_but_those_refused_already() {
        let (mut redis, mut out) = (Redis::new(2), Vec::new());
        set(&mut redis, 1..4, &mut out);
        flushed(&mut redis, &mut out);
        let few = refused("TOO_FEW_REPLICAS");
        assert_eq!(
            outcomes(&mut redis, "+OK\r\n-OOM command not allowed\r\n+OK\r\n:1\r\n"),
            [(2, refused("OOM")), (1, few.clone()), (3, few)]
        );
        // What was refused says nothing about the next ones.
        set(&mut redis, 4..7, &mut out);
        flushed(&mut redis, &mut out);
        assert_eq!(
            outcomes(&mut redis, "-OOM x\r\n+OK\r\n+OK\r\n:2\r\n"),
            [(4, refused("OOM")), (5, Outcome::Written(None)), (6, Outcome::Written(None))]
        );
        set(&mut redis, [7], &mut out);
        flushed(&mut redis, &mut out);
        assert_eq!(outcomes(&mut redis, "+OK\r\n-ERR WAIT cannot be used\r\n"), [(7, refused("ERR"))]);
    }

    #[test]
    fn without_replicas_a_write_is_done_with_its_own_answer() {
        let (mut redis, mut out) = (Redis::new(0), Vec::new());
        set(&mut redis, [1], &mut out);
        assert!(!flushed(&mut redis, &mut out).contains("WAIT"));
        assert_eq!(outcomes(&mut redis, "+OK\r\n"), [(1, Outcome::Written(None))]);
    }

    #[test]
    fn what_does_not_fit_is_said() {
        assert!(Redis::new(0).answer(&mut BytesMut::from("+OK\r\n"), &mut Vec::new()).is_err());
        let mut redis = Redis::new(0);
        redis.get(1, &Key::new("k"), &mut Vec::new());
        assert!(redis.answer(&mut BytesMut::from(":1\r\n"), &mut Vec::new()).is_err());
    }
}
