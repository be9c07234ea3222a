//! Serves reads of objects with trailers, and reads of ranges. For clients that cannot read chunks, it assembles the bytes here.
//!
//! Chunks never change, so the read takes effect when the trailer is read. If a chunk is gone later, the read starts again.

use std::iter::Peekable;

use star_core::{
    error::{ASSEMBLY_REFUSED, ErrorCode},
    memory::LargeResponse,
    message::{ObjectResponse, ReadPart, ResponseBody},
    object::{ChunkRanges, ObjectInfo, Run, Trailer},
    protocol::Effects,
    store::{Availability, Store},
};

use crate::{
    cold_keys::fetch_key,
    config::NodeConfig,
    context::Context,
    message::Message,
    read::{Read, ReadKind},
    replica::Replica,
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
    pub(crate) wanted_bytes: usize,
    /// Set if the read exceeds the memory budget.
    permit: Option<LargeResponse>,
}

fn response(kind: ReadKind, info: ObjectInfo, offset: u64) -> ResponseBody {
    match kind {
        ReadKind::Get => ResponseBody::Value { version: info.version, encoding: info.encoding },
        ReadKind::Object { .. } => ObjectResponse::Bytes(info, offset).into(),
    }
}

/// Returns whether the object that a read has found is still the key's, and no write to the key is in flight.
fn is_current(store: &impl Store, read: &Read, info: &ObjectInfo) -> bool {
    fetch_key(store, &read.key, true) == Availability::Ready && store.look_up(&read.key) == (Some(info.version), false)
}

impl Replica {
    /// Responds to a read with the key's committed object, once its bytes are available.
    pub(crate) fn respond<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, read: Read) {
        let Some(read) = self.with_key(cx, read) else { return };
        let Some(header) = cx.store.header_of(&read.key) else {
            return cx.answer(read.asker, &ResponseBody::NotFound, &[]);
        };
        let info = header.info();
        let runs = header.trailer.map(Trailer::runs).unwrap_or_default();
        let (part, if_version) = match read.kind {
            ReadKind::Get => (ReadPart::Bytes((..).into()), None),
            ReadKind::Object { part, if_version } => (part, if_version),
        };
        if if_version.is_some_and(|wanted| wanted != info.version) {
            return cx.answer(read.asker, &ResponseBody::Conflict { version: info.version }, &[]);
        }
        let range = match part {
            ReadPart::BytesOrRuns(_) if !runs.is_empty() => {
                self.record_reader(cx, &read.key);
                return cx.answer(read.asker, &ObjectResponse::Runs(info, runs).into(), &[]);
            }
            ReadPart::Bytes(range) | ReadPart::BytesOrRuns(range) => range.within(info.size),
            _ => return cx.answer(read.asker, &ObjectResponse::Info(info).into(), &[]),
        };
        if !runs.is_empty() {
            return self.begin_assembly(cx, read, (info, runs), range);
        }
        let Some(bytes) = cx.store.fetch_range(&read.key, range.start as usize..range.end as usize) else {
            return self.wait_for_disk(cx, read);
        };
        let (body, bytes) = if bytes.len() as u64 == range.end - range.start {
            (response(read.kind, info, range.start), bytes)
        } else {
            (ResponseBody::error(ErrorCode::Internal, "the object is shorter than its recorded size"), &[][..])
        };
        read.asker.answer(cx.effects, &mut cx.shared.gathers, &body, bytes);
    }

    fn begin_assembly<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        read: Read,
        (info, runs): (ObjectInfo, Vec<Run>),
        range: std::ops::Range<u64>,
    ) {
        let wanted_bytes = (range.end - range.start) as usize;
        let NodeConfig { value_bytes_max, assembly_bytes_max, .. } = *cx.config;
        if wanted_bytes > value_bytes_max {
            let text = format!(
                "the response would have {wanted_bytes} bytes; the limit is {value_bytes_max} ([limits] value_bytes_max). Read the \
                 object in ranges with READ, or with a client of release 0.1.2 or later"
            );
            return cx.answer(read.asker, &ResponseBody::error(ErrorCode::TooLarge, text), &[]);
        }
        let total_bytes = cx.shared.assembling_bytes + wanted_bytes;
        let fits_buffers = total_bytes <= BUFFERS_MAX * value_bytes_max;
        let needs_permit = fits_buffers && total_bytes > assembly_bytes_max;
        let permit =
            needs_permit.then(|| read.asker.permit(cx.effects, &mut cx.shared.gathers, wanted_bytes)).flatten();
        if !fits_buffers || needs_permit && permit.is_none() {
            let text = format!(
                "server {} {ASSEMBLY_REFUSED} for its free memory. Retry later, or read the object in ranges",
                cx.config.name
            );
            return cx.answer(read.asker, &ResponseBody::error(ErrorCode::Overloaded, text), &[]);
        }
        cx.shared.assembling_bytes += wanted_bytes;
        let offset = range.start;
        let bytes = Vec::with_capacity(wanted_bytes);
        let left = ChunkRanges::new(runs, range).peekable();
        self.assemble(cx, Assembly { read, info, offset, left, bytes, wanted_bytes, permit });
    }

    /// Copies the chunks that are in memory, and responds after the last one.
    fn assemble<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, mut assembly: Assembly) {
        while let Some(part) = assembly.left.peek() {
            let key = part.run.chunk_key(part.index, self.star, cx.config.stars);
            match fetch_key(cx.store, &key, true) {
                Availability::Ready => {}
                Availability::Pending => return self.reads.assemblies.push(assembly),
                _ => {
                    let error = self.index_damage_error(cx);
                    return assembly.fail(cx, &error);
                }
            }
            let Some(bytes) = cx.store.fetch_range(&key, part.range.clone()) else {
                match self.refuse_unreadable(cx, &key) {
                    None => return self.reads.assemblies.push(assembly),
                    Some(refusal) if is_current(cx.store, &assembly.read, &assembly.info) => {
                        return assembly.fail(cx, &refusal);
                    }
                    // Other servers may have deleted their copies, so the failed repair says nothing of the key's object.
                    Some(_) => break,
                }
            };
            if bytes.len() < part.range.len() {
                break;
            }
            assembly.bytes.extend_from_slice(bytes);
            assembly.left.next();
        }
        let Assembly { read, info, offset, bytes, wanted_bytes, permit, .. } = assembly;
        cx.shared.assembling_bytes -= wanted_bytes;
        if bytes.len() == wanted_bytes {
            let body = response(read.kind, info, offset);
            return read.asker.answer_owned(cx.effects, &mut cx.shared.gathers, &body, bytes, permit);
        }
        drop((bytes, permit));
        if is_current(cx.store, &read, &info) && self.serves(cx.me()) {
            let text = format!("a chunk of {:?} is lost. Write the object again, or delete it", read.key);
            cx.answer(read.asker, &ResponseBody::error(ErrorCode::Damaged, text), &[]);
        } else {
            self.read(cx, read);
        }
    }

    /// Continues the reads that wait for a chunk from the disk.
    pub(crate) fn continue_assemblies<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        for assembly in std::mem::take(&mut self.reads.assemblies) {
            self.assemble(cx, assembly);
        }
    }
}

impl Assembly {
    /// Ends the read with an error.
    pub(crate) fn fail<S: Store, E: Effects<Message>>(self, cx: &mut Context<'_, S, E>, refusal: &ResponseBody) {
        cx.shared.assembling_bytes -= self.wanted_bytes;
        cx.answer(self.read.asker, refusal, &[]);
    }
}
