//! What a reader thread answers: reads of one key that the mapped store answers at once.

use std::sync::Arc;

use star_core::{
    KeyRef,
    message::{
        ResponseBody,
        frame::{FrameKind, NextRead, ReadFrame, encode_with, next_read},
        to_postcard,
    },
};
use star_objstore::{Answer, Reader, Reads};

/// So many reads are looked at together: the store can fetch what they need at the same time.
pub(crate) const AHEAD: usize = star_objstore::AHEAD;

/// The server's thread sends longer values from where they are, without a copy.
const VALUE_BYTES_MAX: usize = 16 << 10;

/// So much is answered before it is known that the client takes it.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// Answers reads from a mapped store.
pub(crate) struct Answers {
    reader: Arc<Reader>,
    reads: Arc<Reads>,
    key_bytes_max: usize,
    value: Vec<u8>,
}

/// How far answers went.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Progress {
    /// Bytes of the input that are done with.
    pub(crate) used: usize,
    /// Reads that were answered.
    pub(crate) answered: u32,
    /// Whether the server's thread must go on with the rest.
    pub(crate) wants_more: bool,
}

impl Answers {
    pub(crate) fn new(reader: Arc<Reader>, reads: Arc<Reads>, key_bytes_max: usize) -> Self {
        Self { reader, reads, key_bytes_max, value: Vec::new() }
    }

    /// Prefetches the first read of each of these inputs, so that clients with one request each wait for memory together.
    pub(crate) fn expect<'a>(&self, inputs: impl Iterator<Item = &'a [u8]>) {
        let (mut keys, mut count) = ([KeyRef::new(""); AHEAD], 0);
        for input in inputs.take(AHEAD) {
            if let NextRead::Whole(read) = next_read(input) {
                keys[count] = KeyRef::new(read.key);
                count += 1;
            }
        }
        self.reader.prefetch(&keys[..count]);
    }

    /// Answers the reads at the front of `input`, which begins with a frame, into `output`.
    pub(crate) fn answer(&mut self, input: &[u8], output: &mut Vec<u8>) -> Progress {
        let (mut used, mut answered) = (0, 0);
        let wants_more = loop {
            let mut reads = [ReadFrame { id: 0, key: "", frame_bytes: 0 }; AHEAD];
            let mut keys = [KeyRef::new(""); AHEAD];
            let (mut count, mut at) = (0, used);
            let next = loop {
                match next_read(&input[at..]) {
                    NextRead::Whole(read) if count < AHEAD => {
                        (reads[count], keys[count]) = (read, KeyRef::new(read.key));
                        (count, at) = (count + 1, at + read.frame_bytes);
                    }
                    next => break next,
                }
            };
            if count > 1 {
                self.reader.prefetch(&keys[..count]);
            }
            for (read, key) in reads[..count].iter().zip(keys) {
                if output.len() > OUTPUT_BYTES_MAX || !self.answer_one(*read, key, output) {
                    break;
                }
                (used, answered) = (used + read.frame_bytes, answered + 1);
            }
            match next {
                _ if used < at => break true,
                NextRead::Whole(_) => {}
                NextRead::Partial => break false,
                NextRead::Other => break true,
            }
        };
        self.reads.note(u64::from(answered));
        Progress { used, answered, wants_more }
    }

    /// False, and nothing is written, where it takes more than a look at the store.
    #[inline]
    fn answer_one(&mut self, read: ReadFrame<'_>, key: KeyRef<'_>, output: &mut Vec<u8>) -> bool {
        // What the server refuses, it refuses with a reason.
        if read.key.is_empty() || read.key.len() > self.key_bytes_max {
            return false;
        }
        let (value, mut is_long) = (&mut self.value, false);
        let found = self.reader.try_get(key, |found| {
            is_long = found.bytes() > VALUE_BYTES_MAX;
            (!is_long && found.copy_into(value)).then_some(())
        });
        let body = match found {
            Some(((), version, encoding)) => ResponseBody::Value { version, encoding },
            None if is_long => return false,
            None => match self.reader.get(key, value) {
                Answer::Found { version, encoding } => ResponseBody::Value { version, encoding },
                Answer::NotFound => ResponseBody::NotFound,
                Answer::Ask(_) => return false,
            },
        };
        encode_with(FrameKind::Response, read.id, value.len(), output, |out| to_postcard(&body, out));
        output.extend_from_slice(value);
        true
    }
}
