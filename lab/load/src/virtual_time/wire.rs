//! The modelled network: a delay between any two ends, and an interface with a limited rate at each server.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use star_core::Time;

/// The one-way delay between a client and a server.
const CLIENT_DELAY: Duration = Duration::from_micros(50);
/// The payload of a TCP segment on Ethernet.
const SEGMENT_BYTES: usize = 1448;
/// The headers, preamble and gap of each segment.
const SEGMENT_OVERHEAD_BYTES: usize = 78;
/// A long send arrives in pieces. An interface sends so many of them in a second.
const PIECES_PER_SECOND: u64 = 10_000;

/// The network between the machines.
#[derive(Clone, Copy, Debug)]
pub struct Network {
    /// The one-way delay between two servers. Clients are always 50 µs away.
    pub delay: Duration,
    /// The rate of each server's interface in each direction, for servers and clients together.
    pub bytes_per_second: u64,
}

impl Network {
    fn transmission_time(self, bytes: usize) -> Duration {
        let on_wire = bytes + SEGMENT_OVERHEAD_BYTES * bytes.div_ceil(SEGMENT_BYTES);
        Duration::from_nanos(on_wire as u64 * 1_000_000_000 / self.bytes_per_second)
    }
}

/// A sender or receiver, by its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Server(usize),
    Client(usize),
}

/// Bytes of one connection, in flight.
pub(super) struct Packet {
    pub(super) from: End,
    pub(super) to: End,
    pub(super) bytes: Bytes,
    /// Whether it still has to pass the receiver's interface.
    needs_interface: bool,
}

/// The sends of servers and clients, and their payload.
#[derive(Default)]
pub(super) struct Counts {
    pub(super) messages: u64,
    pub(super) bytes: u64,
}

/// The times until which an interface is busy.
#[derive(Clone, Copy)]
struct Interface {
    sends_until: Time,
    receives_until: Time,
}

/// The packets in flight. Those between two ends keep their order.
pub(super) struct Wire {
    network: Network,
    interfaces: Vec<Interface>,
    /// By the time of their next event, and then in the order of scheduling.
    packets: BTreeMap<(Time, u64), Packet>,
    scheduled: u64,
    counts: Counts,
}

impl Wire {
    pub(super) fn new(network: Network, servers: usize) -> Self {
        let interfaces = vec![Interface { sends_until: Time::ZERO, receives_until: Time::ZERO }; servers];
        Self { network, interfaces, packets: BTreeMap::new(), scheduled: 0, counts: Counts::default() }
    }

    pub(super) fn take_counts(&mut self) -> Counts {
        std::mem::take(&mut self.counts)
    }

    /// Sends bytes that were written at `now`. A client's own interface has no limit.
    pub(super) fn send(&mut self, now: Time, from: End, to: End, mut bytes: Bytes) {
        self.counts.messages += u64::from(!bytes.is_empty());
        self.counts.bytes += bytes.len() as u64;
        let is_between_servers = matches!((from, to), (End::Server(_), End::Server(_)));
        let delay = if is_between_servers { self.network.delay } else { CLIENT_DELAY };
        let piece_bytes = SEGMENT_BYTES.max((self.network.bytes_per_second / PIECES_PER_SECOND) as usize);
        let needs_interface = matches!(to, End::Server(_));
        while !bytes.is_empty() {
            let piece = bytes.split_to(piece_bytes.min(bytes.len()));
            let mut leaves = now;
            if let End::Server(server) = from {
                let interface = &mut self.interfaces[server];
                let starts = interface.sends_until.max(now);
                interface.sends_until = starts + self.network.transmission_time(piece.len());
                // The receiver's interface works while the sender's does, so the transmission counts once.
                leaves = if needs_interface { starts } else { interface.sends_until };
            }
            self.schedule(leaves + delay, Packet { from, to, bytes: piece, needs_interface });
        }
    }

    fn schedule(&mut self, at: Time, packet: Packet) {
        self.scheduled += 1;
        self.packets.insert((at, self.scheduled), packet);
    }

    /// Removes the next packet that arrives completely by `latest`, and returns it with that time.
    pub(super) fn next_arrival(&mut self, latest: Time) -> Option<(Time, Packet)> {
        loop {
            let ((at, _), packet) = self.packets.first_entry().filter(|first| first.key().0 <= latest)?.remove_entry();
            let (End::Server(server), true) = (packet.to, packet.needs_interface) else { return Some((at, packet)) };
            let interface = &mut self.interfaces[server];
            let received = interface.receives_until.max(at) + self.network.transmission_time(packet.bytes.len());
            interface.receives_until = received;
            self.schedule(received, Packet { needs_interface: false, ..packet });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arrivals_us(sends: &[(usize, usize)]) -> Vec<u64> {
        // A segment takes 100 µs.
        let mut wire = Wire::new(Network { delay: Duration::from_millis(1), bytes_per_second: 15_260_000 }, 3);
        for (from, to) in sends {
            wire.send(Time::ZERO, End::Server(*from), End::Server(*to), vec![0; SEGMENT_BYTES].into());
        }
        std::iter::from_fn(|| wire.next_arrival(Time(u64::MAX))).map(|(at, _)| at.0 / 1000).collect()
    }

    #[test]
    fn packets_queue_only_at_an_interface_that_they_share() {
        assert_eq!(arrivals_us(&[(0, 1), (1, 2)]), [1100, 1100]);
        assert_eq!(arrivals_us(&[(0, 1), (0, 2)]), [1100, 1200]);
        assert_eq!(arrivals_us(&[(1, 0), (2, 0)]), [1100, 1200]);
    }
}
