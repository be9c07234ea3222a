//! Faults of the packets between servers. The thread of the delayed links applies them, so they need neither netem nor nftables.

use std::time::Duration;

use star_core::Time;
use star_history::random::Random;

const SMALL_PACKET_BYTES_MAX: usize = 1400;
/// The time for one byte at 10 Mbit/s.
const THIN_BYTE_TIME: Duration = Duration::from_nanos(800);
/// A thin link drops the packets that would wait for longer, as a switch does.
const THIN_QUEUE_MAX: Duration = Duration::from_millis(200);
const REORDER_DELAY_US_MAX: u64 = 100_000;
const RESET_ONE_IN: u64 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    DropLarge,
    DropAll,
    LimitRate,
    Reorder,
    Reset,
}

/// The packets that a fault applies to, by the numbers of their servers.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Paths {
    To(usize),
    From(usize),
    ToAndFrom(usize),
    Between(usize, usize),
}

#[derive(Debug)]
pub(crate) struct PacketFault {
    effect: Effect,
    paths: Paths,
    random: Random,
    /// When each direction of a thin link has sent its queue.
    busy_until: [Time; 2],
    /// How many packets it has dropped, delayed or changed.
    pub(crate) hits: u64,
}

impl PacketFault {
    pub(crate) fn new(effect: Effect, paths: Paths, seed: u64) -> Self {
        Self { effect, paths, random: Random::new(seed), busy_until: [Time::ZERO; 2], hits: 0 }
    }

    /// Returns when an IPv4 packet arrives that was due at `due`; `None` if it is dropped.
    pub(super) fn apply(&mut self, from: usize, to: usize, packet: &mut [u8], due: Time) -> Option<Time> {
        let (is_outbound, is_inbound) = match self.paths {
            Paths::To(server) => (false, to == server),
            Paths::From(server) => (from == server, false),
            Paths::ToAndFrom(server) => (from == server, to == server),
            Paths::Between(one, other) => ((from, to) == (one, other), (from, to) == (other, one)),
        };
        if !is_outbound && !is_inbound {
            return Some(due);
        }
        let arrival = match self.effect {
            Effect::DropLarge => (packet.len() <= SMALL_PACKET_BYTES_MAX).then_some(due),
            Effect::DropAll => None,
            Effect::LimitRate => {
                let busy_until = &mut self.busy_until[usize::from(is_inbound)];
                (busy_until.since(due) <= THIN_QUEUE_MAX).then(|| {
                    *busy_until = due.max(*busy_until) + THIN_BYTE_TIME * packet.len() as u32;
                    *busy_until
                })
            }
            Effect::Reorder => Some(due + Duration::from_micros(self.random.below(REORDER_DELAY_US_MAX))),
            Effect::Reset => {
                self.hits += u64::from(self.random.below(RESET_ONE_IN) == 0 && set_reset_flag(packet));
                Some(due)
            }
        };
        self.hits += u64::from(arrival != Some(due));
        arrival
    }
}

/// Turns a TCP segment into a reset, and returns whether it has. The receiver accepts that, because the sequence number is right.
fn set_reset_flag(packet: &mut [u8]) -> bool {
    const TCP: u8 = 6;
    const RESET: u8 = 4;
    let is_tcp = packet[9] == TCP;
    let start = usize::from(packet[0] & 0xf) * 4;
    let Some(header) = packet.get_mut(start..start + 20) else { return false };
    if !is_tcp || header[13] & RESET != 0 {
        return false;
    }
    header[13] |= RESET;
    // The checksum falls by as much, in ones' complement.
    let (checksum, has_wrapped) = u16::from_be_bytes([header[16], header[17]]).overflowing_sub(u16::from(RESET));
    header[16..18].copy_from_slice(&(checksum - u16::from(has_wrapped)).to_be_bytes());
    true
}
