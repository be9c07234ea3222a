//! Reads the kernel's statistics of a TCP connection.

use std::{
    os::fd::{AsFd, AsRawFd},
    time::Duration,
};

/// Offsets in Linux's `struct tcp_info`. The C libraries' definitions may end before them.
const APP_LIMITED_AT: usize = 7;
const BYTES_RECEIVED_AT: usize = 128;
const MIN_RTT_AT: usize = 148;
const DATA_SEGMENTS_IN_AT: usize = 152;
const DELIVERY_RATE_AT: usize = 160;

/// The first bit field of its byte.
const APP_LIMITED_BIT: u8 = if cfg!(target_endian = "little") { 0x01 } else { 0x80 };

/// The statistics of one connection.
#[derive(Clone, Copy, Debug)]
pub struct TcpInfo {
    /// The shortest round-trip time of the last five minutes. The other process's load does not affect it.
    pub min_round_trip: Option<Duration>,
    /// The payload that has arrived.
    pub bytes_received: u64,
    /// The segments with a payload that have arrived.
    pub data_segments_received: u32,
    /// The latest rate of delivery, unless a lack of data to send has limited it.
    pub network_bytes_per_second: Option<u64>,
}

impl TcpInfo {
    /// Returns `None` if this is no TCP socket, or the kernel is too old.
    pub fn of(socket: &impl AsFd) -> Option<Self> {
        let mut info = [0_u8; DELIVERY_RATE_AT + size_of::<u64>()];
        let mut length = info.len() as libc::socklen_t;
        #[allow(unsafe_code, reason = "this socket option has no safe wrapper")]
        // SAFETY: the kernel writes at most `length` bytes, the size of `info`.
        let result = unsafe {
            libc::getsockopt(
                socket.as_fd().as_raw_fd(),
                libc::IPPROTO_TCP,
                libc::TCP_INFO,
                info.as_mut_ptr().cast(),
                &raw mut length,
            )
        };
        let info = info.get(..length as usize).filter(|_| result == 0)?;
        let u32_at = |at: usize| Some(u32::from_ne_bytes(*info.get(at..)?.first_chunk()?));
        let u64_at = |at: usize| Some(u64::from_ne_bytes(*info.get(at..)?.first_chunk()?));
        let micros = u32_at(MIN_RTT_AT)?;
        Some(Self {
            min_round_trip: (micros != u32::MAX).then(|| Duration::from_micros(micros.into())),
            bytes_received: u64_at(BYTES_RECEIVED_AT)?,
            data_segments_received: u32_at(DATA_SEGMENTS_IN_AT)?,
            network_bytes_per_second: u64_at(DELIVERY_RATE_AT)
                .filter(|rate| *rate > 0 && info[APP_LIMITED_AT] & APP_LIMITED_BIT == 0),
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::Clock;

    #[tokio::test]
    async fn the_handshake_gives_a_connection_its_first_round_trip_time() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let began = Clock.now();
        let socket = TcpStream::connect(listener.local_addr().expect("an address")).await.expect("a connection");
        let round_trip = TcpInfo::of(&socket).and_then(|info| info.min_round_trip).expect("a round-trip time");
        assert!(round_trip > Duration::ZERO && round_trip <= Clock.now().since(began), "{round_trip:?}");
    }
}
