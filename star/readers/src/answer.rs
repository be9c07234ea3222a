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
use star_objstore::{Answer, Batch, Reader, Reads};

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
            for read in &reads[..self.answer_batch(&reads[..count], &keys, output)] {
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

    /// Answers reads up to the first one that needs the server's thread, and returns how many that were.
    #[inline]
    fn answer_batch(&mut self, reads: &[ReadFrame<'_>], keys: &[KeyRef<'_>], output: &mut Vec<u8>) -> usize {
        let Self { reader, key_bytes_max, value, .. } = self;
        let before = output.len();
        let answered = reader.batch(|batch| {
            let mut answered = 0;
            for (read, key) in reads.iter().zip(keys) {
                // What the server refuses, it refuses with a reason.
                if output.len() > OUTPUT_BYTES_MAX || read.key.is_empty() || read.key.len() > *key_bytes_max {
                    break;
                }
                let Some(body) = look_up(reader, batch, *key, value) else { break };
                encode_with(FrameKind::Response, read.id, value.len(), output, |out| to_postcard(&body, out));
                output.extend_from_slice(value);
                answered += 1;
            }
            answered
        });
        answered.unwrap_or_else(|| {
            // The lease has ended, so these answers may be stale.
            output.truncate(before);
            0
        })
    }
}

/// The answer to a read, with its bytes in `value`; `None` where it takes more than a look at the store.
#[inline]
fn look_up(reader: &Reader, batch: &mut Batch<'_>, key: KeyRef<'_>, value: &mut Vec<u8>) -> Option<ResponseBody> {
    let mut is_long = false;
    let found = batch.try_get(key, |found| {
        is_long = found.bytes() > VALUE_BYTES_MAX;
        (!is_long && found.copy_into(value)).then_some(())
    });
    match found {
        Some(((), version, encoding)) => Some(ResponseBody::Value { version, encoding }),
        None if is_long => None,
        None => match reader.get(key, value) {
            Answer::Found { version, encoding } => Some(ResponseBody::Value { version, encoding }),
            Answer::NotFound => Some(ResponseBody::NotFound),
            Answer::Ask(_) => None,
        },
    }
}

#[cfg(test)]
mod tests {
    use star_core::{
        Incarnation, Key, StarId, Time, Version,
        message::{Request, RequestBody, frame::encode},
        store::{Encoding, GroupAccess, Store},
    };
    use star_objstore::{MappedStore, Options};

    use super::*;

    #[test]
    fn no_answer_leaves_after_the_lease_has_ended() {
        let directory = tempfile::tempdir().expect("a directory");
        let options = Options {
            path: directory.path().join("store"),
            capacity_bytes: 1 << 20,
            entries_max: None,
            stars: 1,
            cluster: "test".into(),
            incarnation: Incarnation(1),
            group: GroupAccess::None,
            huge_pages: false,
        };
        let (mut store, key) = (MappedStore::create(&options).expect("a store"), Key::new("k"));
        let place = store.place(&key, Encoding::Raw, 1).expect("room");
        store.fill(place, 0, b"v");
        store.mark_dirty(&key).expect("room");
        store.publish(&key, place, Version(1), false);
        store.set_serving(StarId(0), true);
        let mut answers = Answers::new(Arc::new(Reader::open(&options.path).expect("it opens")), Arc::default(), 10);
        let (get, mut input, mut output) = (Request::from(RequestBody::Get { key }), Vec::new(), Vec::new());
        (0..40).for_each(|id| encode(FrameKind::Request, id, &get, &[], &mut input));

        store.set_lease(Time(u64::MAX));
        let all = Progress { used: input.len(), answered: 40, wants_more: false };
        assert_eq!(answers.answer(&input, &mut output), all);

        let earlier = output.clone();
        store.set_lease(Time(1));
        assert_eq!(answers.answer(&input, &mut output), Progress { used: 0, answered: 0, wants_more: true });
        assert_eq!(output, earlier);
    }
}
