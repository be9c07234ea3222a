//! Encodes and handles peer batches: all writes, ordering decisions (*stamps*) and acks that a server has for one peer after a turn (one
//! pass of its event loop), in one message ([`Body::Letter`]).
//!
//! Each star with writes, stamps or an ack to send has one section. The receiver advances that star once per section.
//!
//! All fields have fixed offsets, so a section is read without copying.
//!
//! ```text
//!  byte 0      2        10      11       19            27        31            35
//!  +-----------+--------+-------+--------+-------------+---------+-------------+--------+--------+
//!  | star      | epoch  | flags | ready  | first stamp | writes  | stamps      | writes | stamps |
//!  | u16       | u64    | u8    | u64    | its seq u64 | bytes   | their count |        |        |
//!  +-----------+--------+-------+--------+-------------+---------+-------------+--------+--------+
//!
//!  a stamp:  origin u16 | number u64 | outcome u8 | version u64 | repeat u8
//! ```
//!
//! A section with [`FLAG_ITEMS`] has the items of the [ring route](super::ring_route) in place of the writes, and nothing else. One with
//! [`FLAG_SUMMARY`] has only a [summary of acks](super::ack_summary), in place of `ready`. One with [`FLAG_RELAY`] has only a
//! [relayed write](super::relay), and its origin in place of `ready`.

use std::{mem, ops::Range};

use bytes::{Bytes, BytesMut};
use star_core::{
    ids::{Epoch, Seq, ServerId, StarId, Version, WriteId},
    protocol::Effects,
};

use super::{
    config::Bug,
    context::{Context, Io},
    message::{Body, Message, Outcome, Stamp},
    replica::Replica,
    ring_route::format_items,
    write_batch::decode_heads,
};

const HEADER_BYTES: usize = 35;
pub(crate) const STAMP_BYTES: usize = 20;

/// Section flags: `ready` is a valid ack; the sender requests immediate acks.
const FLAG_ACK: u8 = 1;
const FLAG_URGENT: u8 = 2;
/// The section has items of the ring route.
const FLAG_ITEMS: u8 = 4;
/// The sender has several writes of its own clients in flight.
const FLAG_CONCURRENT: u8 = 8;
/// Not all members get the ack; `ready` is a summary; the write is relayed.
const FLAG_PARTIAL: u8 = 16;
const FLAG_SUMMARY: u8 = 32;
const FLAG_RELAY: u8 = 64;

/// The peer batches of the current turn. Stars with the same set of peers share one batch.
#[derive(Debug, Default)]
pub(crate) struct PeerBatches(Vec<PeerBatch>);

#[derive(Debug)]
struct PeerBatch {
    to: Vec<ServerId>,
    /// The peers that get the batch immediately.
    urgent: Vec<ServerId>,
    /// Whether the others get it later. They need no batch that has only partial acks.
    is_for_all: bool,
    /// The star and the epoch of the first section.
    star: StarId,
    epoch: Epoch,
    sections: BytesMut,
}

/// The maximum number of batch buffers that are kept for reuse.
const REUSED_MAX: usize = 16;

impl PeerBatches {
    /// Returns the batch for these peers, to which a section of this star and epoch is added next.
    fn for_peers(&mut self, servers: &[ServerId], star: StarId, epoch: Epoch) -> &mut PeerBatch {
        let index = self.0.iter().position(|batch| batch.to == servers).unwrap_or_else(|| {
            let to = servers.to_vec();
            self.0.push(PeerBatch {
                to,
                urgent: Vec::new(),
                is_for_all: false,
                star,
                epoch,
                sections: BytesMut::new(),
            });
            self.0.len() - 1
        });
        let batch = &mut self.0[index];
        if batch.sections.is_empty() {
            batch.star = star;
            batch.epoch = epoch;
        }
        batch
    }

    /// Returns the buffer for a star's section that these servers get immediately.
    pub(crate) fn urgent_for(&mut self, servers: &[ServerId], star: StarId, epoch: Epoch) -> &mut BytesMut {
        let batch = self.for_peers(servers, star, epoch);
        batch.urgent.clone_from(&batch.to);
        &mut batch.sections
    }

    /// Sends all batches that are not empty.
    pub(crate) fn send<E: Effects<Message>>(&mut self, effects: &mut E) {
        for batch in self.0.iter_mut().filter(|batch| !batch.sections.is_empty()) {
            let PeerBatch { to, urgent, is_for_all, star, epoch, sections } = batch;
            let is_for_all = mem::take(is_for_all);
            let message = Message { star: *star, epoch: *epoch, body: Body::Letter, tail: sections.split().freeze() };
            if urgent.len() == to.len() {
                effects.broadcast(to, &message);
            } else {
                effects.broadcast(urgent, &message);
                to.iter()
                    .filter(|one| is_for_all && !urgent.contains(one))
                    .for_each(|one| effects.broadcast_later(&[*one], &message));
            }
            urgent.clear();
        }
        self.0.truncate(REUSED_MAX);
    }
}

/// The ack in a section.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Ack {
    /// The seq that the sender acknowledges.
    ready: Seq,
    /// Whether the sender requests immediate acks.
    hurry: bool,
    is_partial: bool,
}

/// One star's section of a peer batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Section {
    pub(crate) star: StarId,
    pub(crate) epoch: Epoch,
    flags: u8,
    ready: Seq,
    first: Seq,
    writes: Range<usize>,
    stamps: Range<usize>,
}

impl Section {
    /// Parses the section at offset `at`. Returns `None` at the end of the batch, or if the section is truncated.
    pub(crate) fn read(batch: &[u8], at: usize) -> Option<Self> {
        let header: &[u8; HEADER_BYTES] = batch.get(at..)?.first_chunk()?;
        let u64_at = |at: usize| u64::from_le_bytes(header[at..at + 8].try_into().expect("eight bytes"));
        let u32_at = |at: usize| u32::from_le_bytes(header[at..at + 4].try_into().expect("four bytes")) as usize;
        let flags = header[10];
        let writes = at + HEADER_BYTES..(at + HEADER_BYTES).checked_add(u32_at(27))?;
        let stamps = writes.end..writes.end.checked_add(u32_at(31).checked_mul(STAMP_BYTES)?)?;
        (stamps.end <= batch.len()).then(|| Self {
            star: StarId(u16::from_le_bytes([header[0], header[1]])),
            epoch: Epoch(u64_at(2)),
            flags,
            ready: Seq(u64_at(11)),
            first: Seq(u64_at(19)),
            writes,
            stamps,
        })
    }

    fn has_flag(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    fn ack(&self) -> Option<Ack> {
        let ack = Ack { ready: self.ready, hurry: self.has_flag(FLAG_URGENT), is_partial: self.has_flag(FLAG_PARTIAL) };
        self.has_flag(FLAG_ACK).then_some(ack)
    }

    /// Returns the offset of the next section.
    pub(crate) fn end(&self) -> usize {
        self.stamps.end
    }
}

/// Appends a section that consists of these encoded items.
pub(crate) fn put_item_section(out: &mut BytesMut, star: StarId, epoch: Epoch, items: &[u8]) {
    out.extend_from_slice(&header(star, epoch, FLAG_ITEMS, items.len()));
    out.extend_from_slice(items);
}

/// Appends a section that consists of a relayed write batch.
pub(crate) fn put_relay_section(out: &mut BytesMut, star: StarId, epoch: Epoch, origin: ServerId, batch: &[u8]) {
    let mut header = header(star, epoch, FLAG_RELAY, batch.len());
    header[11..13].copy_from_slice(&origin.0.to_le_bytes());
    out.extend_from_slice(&header);
    out.extend_from_slice(batch);
}

/// Returns the header of a section without an ack or stamps.
fn header(star: StarId, epoch: Epoch, flags: u8, write_bytes: usize) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..2].copy_from_slice(&star.0.to_le_bytes());
    header[2..10].copy_from_slice(&epoch.0.to_le_bytes());
    header[10] = flags;
    header[27..31].copy_from_slice(&(write_bytes as u32).to_le_bytes());
    header
}

pub(crate) fn put_stamp(out: &mut BytesMut, stamp: &Stamp) {
    let (outcome, version) = match stamp.outcome {
        Outcome::Written(version) => (0, version),
        Outcome::Conflict(version) => (1, version),
        Outcome::NotFound => (2, Version(0)),
        Outcome::NoSpace => (3, Version(0)),
        Outcome::Forgotten => (4, Version(0)),
        Outcome::Incomplete => (5, Version(0)),
    };
    let mut bytes = [0; STAMP_BYTES];
    bytes[..2].copy_from_slice(&stamp.write.origin.0.to_le_bytes());
    bytes[2..10].copy_from_slice(&stamp.write.number.to_le_bytes());
    bytes[10] = outcome;
    bytes[11..19].copy_from_slice(&version.0.to_le_bytes());
    bytes[19] = stamp.repeat.into();
    out.extend_from_slice(&bytes);
}

/// Decodes stamps, up to the first invalid one.
pub(crate) fn read_stamps(bytes: &[u8]) -> impl Iterator<Item = Stamp> {
    bytes.as_chunks().0.iter().map_while(read_stamp)
}

/// Decodes a stamp. Returns `None` if its outcome is invalid.
fn read_stamp(bytes: &[u8; STAMP_BYTES]) -> Option<Stamp> {
    let u64_at = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
    let version = Version(u64_at(11));
    let outcome = match bytes[10] {
        0 => Outcome::Written(version),
        1 => Outcome::Conflict(version),
        2 => Outcome::NotFound,
        3 => Outcome::NoSpace,
        4 => Outcome::Forgotten,
        5 => Outcome::Incomplete,
        _ => return None,
    };
    let write = WriteId { origin: ServerId(u16::from_le_bytes([bytes[0], bytes[1]])), number: u64_at(2) };
    Some(Stamp { write, outcome, repeat: bytes[19] != 0 })
}

impl Replica {
    /// Adds this turn's writes, stamps and ack to the batch for this star's peers.
    pub(crate) fn add_to_peer_batch(&mut self, cx: &mut Context<'_, impl Io>) {
        let hurry = self.wants_urgent_acks(cx.now);
        let is_urgent = self.outgoing.has_writes_or_stamps();
        // A leader without a journal sends no acks otherwise, and so could not request immediate ones.
        let has_request = is_urgent && self.installed && self.outgoing.summary.is_request_due(hurry);
        let is_ack_due = self.take_ack_due(cx.config) || has_request;
        if self.peers.is_empty() || (!is_urgent && !is_ack_due) {
            return self.outgoing.stamps_due.clear();
        }
        let ack = is_ack_due.then(|| {
            let ready = self.seq_to_ack(cx.config);
            Ack { ready, hurry, is_partial: self.choose_partial_ack(cx, ready, hurry) }
        });
        let batch = cx.shared.peer_batches.for_peers(&self.peers, self.star, self.view.epoch);
        batch.is_for_all |= !ack.is_some_and(|ack| ack.is_partial);
        if is_urgent {
            batch.urgent.clone_from(&batch.to);
        } else if batch.urgent.len() < batch.to.len() {
            for peer in &self.peers {
                if !batch.urgent.contains(peer) && self.is_ack_urgent(cx.config, *peer) {
                    batch.urgent.push(*peer);
                }
            }
        }
        self.put_section(&mut batch.sections, ack, cx.shared.linger.has_concurrent_writes());
    }

    /// Adds this star's summary of acks to the batch for its peers, if one is due.
    pub(crate) fn add_summary_to_peer_batch(&mut self, cx: &mut Context<'_, impl Io>) {
        let Some(acked) = self.take_summary(cx) else { return };
        let mut header = header(self.star, self.view.epoch, FLAG_SUMMARY, 0);
        header[11..19].copy_from_slice(&acked.0.to_le_bytes());
        let batch = cx.shared.peer_batches.for_peers(&self.peers, self.star, self.view.epoch);
        batch.is_for_all = true;
        batch.sections.extend_from_slice(&header);
    }

    /// Appends this star's section, and clears the pending writes and stamps.
    fn put_section(&mut self, out: &mut BytesMut, ack: Option<Ack>, is_concurrent: bool) {
        let Ack { ready, hurry, is_partial } = ack.unwrap_or_default();
        let flag = |flag: u8, is_set: bool| if is_set { flag } else { 0 };
        let flags = flag(FLAG_ACK, ack.is_some())
            | flag(FLAG_URGENT, hurry)
            | flag(FLAG_PARTIAL, is_partial)
            | flag(FLAG_CONCURRENT, is_concurrent);
        let mut header = header(self.star, self.view.epoch, flags, self.outgoing.write_batch.len());
        header[11..19].copy_from_slice(&ready.0.to_le_bytes());
        header[19..27].copy_from_slice(&self.first_stamp_due().0.to_le_bytes());
        header[31..].copy_from_slice(&(self.outgoing.stamps_due.len() as u32).to_le_bytes());
        out.reserve(HEADER_BYTES + self.outgoing.write_batch.len() + self.outgoing.stamps_due.len() * STAMP_BYTES);
        out.extend_from_slice(&header);
        out.extend_from_slice(&self.outgoing.write_batch);
        self.outgoing.write_batch.clear();
        self.outgoing.stamps_due.drain(..).for_each(|stamp| put_stamp(out, &stamp));
    }

    /// Returns the seq of the first stamp that this turn sends.
    pub(crate) fn first_stamp_due(&self) -> Seq {
        Seq(self.log.last().0 + 1 - self.outgoing.stamps_due.len() as u64)
    }

    /// Sends the write batch before the turn ends.
    pub(crate) fn flush_write_batch(&mut self, cx: &mut Context<'_, impl Io>) {
        let mut section = BytesMut::new();
        let stamps = mem::take(&mut self.outgoing.stamps_due);
        self.put_section(&mut section, None, true);
        self.outgoing.stamps_due = stamps;
        cx.effects.broadcast(&self.peers, &Message { tail: section.freeze(), ..self.message(Body::Letter) });
    }

    /// Processes this star's section of a received peer batch.
    pub(crate) fn on_section(
        &mut self,
        cx: &mut Context<'_, impl Io>,
        from: ServerId,
        section: &Section,
        batch: &Bytes,
    ) {
        if section.epoch > self.view.epoch {
            // One section alone is a valid peer batch.
            let tail = batch.slice(section.writes.start - HEADER_BYTES..section.end());
            return self.early.push(from, Message { epoch: section.epoch, tail, ..self.message(Body::Letter) });
        }
        if !self.listens_to(cx, from, section.epoch) {
            if let Some(Ack { ready, hurry, .. }) =
                section.ack().filter(|_| cx.config.has_bug(Bug::EpochMissingFromAcks))
            {
                self.on_ack(cx, from, ready, hurry);
            }
            return;
        }
        if section.has_flag(FLAG_ITEMS) {
            self.on_items(cx, from, &batch[section.writes.clone()]);
            return self.advance(cx);
        }
        if section.has_flag(FLAG_RELAY) {
            self.on_relayed(cx, from, ServerId(section.ready.0 as u16), &batch[section.writes.clone()]);
            return self.advance(cx);
        }
        let writes = self.on_write_batch(cx, from, &batch[section.writes.clone()]);
        if section.has_flag(FLAG_CONCURRENT) {
            cx.shared.ring.selector.batched += writes;
        }
        if !section.stamps.is_empty() {
            self.take_stamps(cx.config, from, section.first, read_stamps(&batch[section.stamps.clone()]));
        }
        if let Some(Ack { ready, hurry, is_partial }) = section.ack() {
            self.record_ack(from, ready, hurry);
            if is_partial {
                self.outgoing.summary.record_partial_ack(ready);
            }
        } else if section.has_flag(FLAG_SUMMARY) {
            self.on_summary(cx.me(), section.ready);
        }
        self.advance(cx);
    }
}

/// Formats a message for humans. The sections of a peer batch are decoded.
pub fn format_message(message: &Message) -> String {
    if !matches!(message.body, Body::Letter) {
        return format!("{message:?}");
    }
    let mut sections = Vec::new();
    let mut at = 0;
    while let Some(section) = Section::read(&message.tail, at) {
        at = section.end();
        if section.has_flag(FLAG_ITEMS) {
            let items = format_items(&message.tail[section.writes.clone()]).join(", ");
            sections.push(format!("{:?} {:?} Ring({items})", section.star, section.epoch));
            continue;
        }
        let writes = decode_heads(&message.tail[section.writes.clone()]);
        let stamps: Vec<Stamp> = read_stamps(&message.tail[section.stamps.clone()]).collect();
        let origin = if section.has_flag(FLAG_RELAY) { format!("{}: ", section.ready.0) } else { String::new() };
        let writes = (!writes.is_empty()).then(|| format!("{origin}Writes({writes:?})"));
        let stamps = (!stamps.is_empty()).then(|| format!("Stamps({:?}, {stamps:?})", section.first));
        let kind = if section.has_flag(FLAG_PARTIAL) { "PartialAck" } else { "Ack" };
        let ack = section.ack().map(|Ack { ready, hurry, .. }| format!("{kind}({ready:?}, {hurry})"));
        let summary = section.has_flag(FLAG_SUMMARY).then(|| format!("Summary({:?})", section.ready));
        let items: Vec<String> = [writes, stamps, ack, summary].into_iter().flatten().collect();
        sections.push(format!("{:?} {:?} {}", section.star, section.epoch, items.join(", ")));
    }
    format!("PeerBatch {{ {} }}", sections.join("; "))
}

/// Returns a peer batch of star 0 that has only these stamps.
#[cfg(test)]
pub(crate) fn batch_of_stamps(epoch: Epoch, first: Seq, stamps: &[Stamp]) -> Message {
    let mut header = header(StarId(0), epoch, 0, 0);
    header[19..27].copy_from_slice(&first.0.to_le_bytes());
    header[31..].copy_from_slice(&(stamps.len() as u32).to_le_bytes());
    let mut tail = BytesMut::from(&header[..]);
    stamps.iter().for_each(|stamp| put_stamp(&mut tail, stamp));
    Message { star: StarId(0), epoch, body: Body::Letter, tail: tail.freeze() }
}

/// Returns the seq that a message, or the first section of a peer batch, acknowledges.
#[cfg(test)]
pub(crate) fn acked_seq(message: &Message) -> Option<Seq> {
    match message.body {
        Body::Ack { ready, .. } => Some(ready),
        Body::Letter => Some(Section::read(&message.tail, 0)?.ack()?.ready),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(star: u16, epoch: u64) -> Replica {
        let mut replica = Replica::new(StarId(star));
        replica.view.epoch = Epoch(epoch);
        replica
    }

    #[test]
    fn a_peer_batch_round_trips_the_section_of_each_star() {
        let stamp = |number: u64, outcome, repeat| {
            let write = WriteId { origin: ServerId(number as u16), number: number << 40 };
            Stamp { write, outcome, repeat }
        };
        let stamps = [
            stamp(1, Outcome::Written(Version(1 << 60)), false),
            stamp(2, Outcome::Conflict(Version(7)), true),
            stamp(3, Outcome::NotFound, false),
            stamp(4, Outcome::NoSpace, false),
            stamp(5, Outcome::Forgotten, true),
            stamp(6, Outcome::Incomplete, false),
        ];
        let mut one = replica(3, 1 << 33);
        let mut other = replica(1023, 2);
        for stamp in stamps {
            one.log.push(stamp);
            one.outgoing.stamps_due.push(stamp);
        }
        other.outgoing.write_batch.extend_from_slice(b"writes");
        let mut batch = BytesMut::new();
        one.put_section(&mut batch, None, false);
        let ack = Ack { ready: Seq(9), hurry: true, is_partial: true };
        other.put_section(&mut batch, Some(ack), true);
        assert!(one.outgoing.stamps_due.is_empty() && other.outgoing.write_batch.is_empty(), "nothing is pending");

        let first = Section::read(&batch, 0).expect("a section");
        assert_eq!((first.star, first.epoch, first.ack(), first.first), (StarId(3), Epoch(1 << 33), None, Seq(1)));
        let found: Vec<Stamp> = batch[first.stamps.clone()].as_chunks().0.iter().map_while(read_stamp).collect();
        assert_eq!(found, stamps);
        let second = Section::read(&batch, first.end()).expect("another section");
        assert_eq!((second.star, second.epoch, second.ack()), (StarId(1023), Epoch(2), Some(ack)));
        assert_eq!((&batch[second.writes.clone()], second.end()), (&b"writes"[..], batch.len()));
        for end in 0..batch.len() {
            assert_eq!(
                Section::read(&batch[..end], 0).is_some(),
                end >= first.end(),
                "a truncated section is rejected"
            );
        }
    }
}
