//! Decodes single-key read requests on a reader thread, looks them up in the shared-memory store, and encodes the responses.

use std::sync::Arc;

use star_core::{
    KeyRef,
    message::{
        ResponseBody,
        frame::{NextRead, ReadFrame, encode_response, next_read},
    },
    security::Rights,
};
use star_objstore::{Answer, Batch, ReadStats, Reader};

/// The number of reads that are prefetched and served as one batch.
pub(crate) const BATCH_READS: usize = star_objstore::AHEAD;

/// Longer values are left to the server's thread, which sends them without a copy.
const VALUE_BYTES_MAX: usize = 16 << 10;

/// The limit on a connection's unsent responses. Further reads are left to the server's thread.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// A reader thread's access to the mapped store, which turns read requests into responses.
pub(crate) struct Responder {
    reader: Arc<Reader>,
    reads: Arc<ReadStats>,
    key_bytes_max: usize,
    value: Vec<u8>,
    /// The reads, and the bytes of their values, that are not in the metrics yet.
    pub(crate) unrecorded: (u64, u64),
}

/// The outcome of [`Responder::answer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Served {
    /// Bytes of the input that were consumed.
    pub(crate) used: usize,
    /// Reads that were answered.
    pub(crate) answered: u32,
    /// Whether the server's thread must handle the rest of the input.
    pub(crate) needs_server: bool,
}

impl Responder {
    pub(crate) fn new(reader: Arc<Reader>, reads: Arc<ReadStats>, key_bytes_max: usize) -> Self {
        Self { reader, reads, key_bytes_max, value: Vec::new(), unrecorded: (0, 0) }
    }

    /// Prefetches the first read of each input, so that the cache misses of clients with one request each overlap.
    pub(crate) fn prefetch<'a>(&self, inputs: impl Iterator<Item = &'a [u8]>) {
        let mut keys = [KeyRef::new(""); BATCH_READS];
        let mut count = 0;
        for input in inputs.take(BATCH_READS) {
            if let NextRead::Whole(read) = next_read(input) {
                keys[count] = KeyRef::new(read.key);
                count += 1;
            }
        }
        self.reader.prefetch(&keys[..count]);
    }

    /// Serves the reads at the front of `input`, which begins at a frame boundary, and appends the responses to `output`.
    /// With `rights`, it stops at the first key that they do not cover.
    pub(crate) fn answer(&mut self, input: &[u8], output: &mut Vec<u8>, rights: Option<&Rights>) -> Served {
        let mut used = 0;
        let mut answered = 0;
        let needs_server = loop {
            let mut reads = [ReadFrame { id: 0, key: "", frame_bytes: 0 }; BATCH_READS];
            let mut keys = [KeyRef::new(""); BATCH_READS];
            let mut count = 0;
            let mut at = used;
            let next = loop {
                match next_read(&input[at..]) {
                    // The server's thread refuses and counts it.
                    NextRead::Whole(read) if rights.is_some_and(|rights| !rights.may_read(read.key)) => {
                        break NextRead::Other;
                    }
                    NextRead::Whole(read) if count < BATCH_READS => {
                        reads[count] = read;
                        keys[count] = KeyRef::new(read.key);
                        count += 1;
                        at += read.frame_bytes;
                    }
                    next => break next,
                }
            };
            if count > 1 {
                self.reader.prefetch(&keys[..count]);
            }
            for read in &reads[..self.answer_batch(&reads[..count], &keys, output)] {
                used += read.frame_bytes;
                answered += 1;
            }
            match next {
                _ if used < at => break true,
                NextRead::Whole(_) => {}
                NextRead::Partial => break false,
                NextRead::Other => break true,
            }
        };
        self.reads.add_answered(u64::from(answered));
        Served { used, answered, needs_server }
    }

    /// Serves reads up to the first one that needs the server's thread, and returns their number.
    #[inline]
    fn answer_batch(&mut self, reads: &[ReadFrame<'_>], keys: &[KeyRef<'_>], output: &mut Vec<u8>) -> usize {
        let Self { reader, key_bytes_max, value, .. } = self;
        let before = output.len();
        let answered = reader.batch(|batch| {
            let mut answered = 0;
            let mut bytes = 0;
            for (read, key) in reads.iter().zip(keys) {
                // Invalid keys are left to the server's thread, which sends the error.
                if output.len() > OUTPUT_BYTES_MAX || read.key.is_empty() || read.key.len() > *key_bytes_max {
                    break;
                }
                let Some(body) = look_up(reader, batch, *key, value) else { break };
                encode_response(read.id, &body, value.len(), output);
                output.extend_from_slice(value);
                answered += 1;
                bytes += value.len();
            }
            (answered, bytes)
        });
        let Some((answered, bytes)) = answered else {
            // The lease has expired, so these responses may be stale.
            output.truncate(before);
            return 0;
        };
        self.unrecorded = (self.unrecorded.0 + answered as u64, self.unrecorded.1 + bytes as u64);
        answered
    }
}

/// Returns the response to a read, with its bytes in `value`. Returns `None` if the server's thread must serve it.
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
        None => match reader.get_short(key, VALUE_BYTES_MAX, value) {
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
        message::{
            Request, RequestBody,
            frame::{FrameKind, encode},
        },
        store::{Commit, Encoding, GroupAccess, Hint, prelude::*},
    };
    use star_objstore::{MappedStore, Options};

    use super::*;

    #[test]
    fn no_response_is_sent_after_the_lease_has_expired() {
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
        let mut store = MappedStore::create(&options).expect("a store");
        let key = Key::new("k");
        let place = store.place(&key, Encoding::Raw, 1).expect("free space");
        store.fill(place, 0, b"v");
        store.mark_dirty(&key, Hint::default()).expect("free space");
        store.publish(Commit::new(&key, place, Version(1)));
        store.set_serving(StarId(0), true);
        let mut responder =
            Responder::new(Arc::new(Reader::open(&options.path).expect("a readable store")), Arc::default(), 10);
        let get = Request::from(RequestBody::Get { key });
        let mut input = Vec::new();
        let mut output = Vec::new();
        (0..40).for_each(|id| encode(FrameKind::Request, id, &get, &[], &mut input));

        store.set_lease(Time(u64::MAX));
        let all = Served { used: input.len(), answered: 40, needs_server: false };
        assert_eq!(responder.answer(&input, &mut output, None), all);

        let earlier = output.clone();
        store.set_lease(Time(1));
        assert_eq!(responder.answer(&input, &mut output, None), Served { used: 0, answered: 0, needs_server: true });
        assert_eq!(output, earlier);
    }
}
