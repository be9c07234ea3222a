//! Assembles the bytes of an object from its chunks, for clients that cannot read chunks.
//!
//! Chunks never change, so the read takes effect when the trailer is read. If a chunk is gone later, the read starts again.

use std::iter::Peekable;

use star_types::{
    Failure, FailureKind,
    error::ErrorCode,
    ids::StarId,
    key::Key,
    memory::LargeResponse,
    message::ResponseBody,
    object::{ChunkRanges, ObjectInfo, Run},
    store::{Availability, Store},
};

use crate::{
    cold_keys::fetch_key,
    config::NodeConfig,
    context::{Context, Io},
    read::Read,
};

/// A server assembles at most this many times `[limits] value_bytes_max` at once.
const BUFFERS_MAX: usize = 2;

/// A read whose bytes are being copied from chunks.
#[derive(Debug)]
pub(crate) struct Assembly {
    read: Read,
    info: ObjectInfo,
    offset: u64,
    left: Peekable<ChunkRanges>,
    bytes: Vec<u8>,
    /// The final length of `bytes`, which counts against the server's limit.
    wanted_bytes: usize,
    /// Set if the read exceeds the memory budget.
    permit: Option<LargeResponse>,
}

impl Assembly {
    /// Reserves the memory for a range of an object, or refuses the read.
    pub(crate) fn begin(
        cx: &mut Context<'_, impl Io>,
        read: Read,
        (info, runs): (ObjectInfo, Vec<Run>),
        range: std::ops::Range<u64>,
    ) -> Option<Self> {
        let wanted_bytes = (range.end - range.start) as usize;
        let NodeConfig { value_bytes_max, assembly_bytes_max, .. } = *cx.config;
        if wanted_bytes > value_bytes_max {
            let text = format!(
                "the response would have {wanted_bytes} bytes; the limit is {value_bytes_max} ([limits] value_bytes_max). Read the \
                 object in ranges with READ, or with one of Star's own clients"
            );
            cx.answer(read.asker, &ResponseBody::error(ErrorCode::TooLarge, text), &[]);
            return None;
        }
        let total_bytes = cx.shared.assembling_bytes + wanted_bytes;
        let fits_buffers = total_bytes <= BUFFERS_MAX * value_bytes_max;
        let needs_permit = fits_buffers && total_bytes > LargeResponse::bytes_left_of(assembly_bytes_max);
        let permit =
            needs_permit.then(|| read.asker.permit(cx.effects, &mut cx.shared.gathers, wanted_bytes)).flatten();
        if !fits_buffers || needs_permit && permit.is_none() {
            let text = format!(
                "server {} is assembling too many large responses for its free memory. Retry later, or read the object in ranges",
                cx.config.name
            );
            let refusal = Failure::new(ErrorCode::Overloaded, text).with_kind(FailureKind::AssemblyRefused);
            cx.answer(read.asker, &ResponseBody::Error(refusal), &[]);
            return None;
        }
        cx.shared.assembling_bytes += wanted_bytes;
        let offset = range.start;
        let bytes = Vec::with_capacity(wanted_bytes);
        let left = ChunkRanges::new(runs, range).peekable();
        Some(Self { read, info, offset, left, bytes, wanted_bytes, permit })
    }

    pub(crate) fn wanted_bytes(&self) -> usize {
        self.wanted_bytes
    }

    /// Copies chunks until none is left, or the next one is gone. If it stops at a chunk that is not in memory, it returns that
    /// chunk's key and the key's availability: with `Ready`, only the value is missing.
    pub(crate) fn copy_chunks(&mut self, store: &impl Store, star: StarId, stars: u16) -> Option<(Key, Availability)> {
        while let Some(part) = self.left.peek() {
            let key = part.run.chunk_key(part.index, star, stars);
            let availability = fetch_key(store, &key, true);
            if availability != Availability::Ready {
                return Some((key, availability));
            }
            let Some(bytes) = store.fetch_range(&key, part.range.clone()) else { return Some((key, availability)) };
            if bytes.len() < part.range.len() {
                break;
            }
            self.bytes.extend_from_slice(bytes);
            self.left.next();
        }
        None
    }

    /// Returns whether the object is still the key's, and no write to the key is in flight.
    pub(crate) fn is_current(&self, store: &impl Store) -> bool {
        let key = &self.read.key;
        fetch_key(store, key, true) == Availability::Ready && store.look_up(key) == (Some(self.info.version), false)
    }

    /// Responds with the bytes, or with the loss of a chunk. Returns the read if it must start again instead.
    pub(crate) fn finish(self, cx: &mut Context<'_, impl Io>, serves: bool) -> Option<Read> {
        cx.shared.assembling_bytes -= self.wanted_bytes;
        if self.bytes.len() == self.wanted_bytes {
            let body = self.read.kind.response(self.info, self.offset);
            self.read.asker.answer_owned(cx.effects, &mut cx.shared.gathers, &body, self.bytes, self.permit);
            return None;
        }
        if !self.is_current(cx.store) || !serves {
            return Some(self.read);
        }
        drop((self.bytes, self.permit));
        let text = format!("a chunk of {:?} is lost. Write the object again, or delete it", self.read.key);
        cx.answer(self.read.asker, &ResponseBody::error(ErrorCode::Damaged, text), &[]);
        None
    }

    /// Ends the read with an error.
    pub(crate) fn fail(self, cx: &mut Context<'_, impl Io>, refusal: &ResponseBody) {
        cx.shared.assembling_bytes -= self.wanted_bytes;
        cx.answer(self.read.asker, refusal, &[]);
    }
}

#[cfg(test)]
mod tests {
    use star_types::{
        ids::Version,
        object::NewTrailer,
        store::{Commit, Encoding, StoredEncoding, prelude::*},
    };

    use super::*;
    use crate::test_cluster::Cluster;

    #[test]
    fn a_read_that_misses_a_chunk_waits_for_the_write_that_replaces_its_object() {
        let mut cluster = Cluster::new(3, |_| {});
        let key = Key::new("0-0");
        let info = ObjectInfo::plain(Version(0), 100, Encoding::Raw);
        let head = NewTrailer::new(info, vec![Run::new(7.into(), 100, 100)]).append_to(&[]);
        let store = cluster.nodes[0].store_mut();
        let place = store.place_value(&key, StoredEncoding::Extended, &head).unwrap();
        store.publish(Commit::new(&key, place, Version(1)));
        cluster.write(0, 1);
        cluster.turn(0, vec![Cluster::read_input(0)]);
        assert_eq!((cluster.written, cluster.values_read), (0, 0));
        cluster.deliver_all();
        assert_eq!((cluster.written, cluster.values_read), (1, 1));
    }
}
