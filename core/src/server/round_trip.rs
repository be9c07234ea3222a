//! Reads a connection's shortest round-trip time from the kernel. The other process's load does not affect it.

use std::{os::fd::AsRawFd, time::Duration};

use tokio::net::TcpStream;

/// The position of `tcpi_min_rtt` in Linux's `struct tcp_info`, in words of 32 bits. The C libraries' definitions may end before it.
const MIN_RTT_WORD: usize = 37;

/// Returns the minimum of the last five minutes, or `None` if the kernel does not report it.
pub(super) fn shortest(socket: &TcpStream) -> Option<Duration> {
    let mut info = [0_u32; MIN_RTT_WORD + 1];
    let mut length = size_of_val(&info) as libc::socklen_t;
    #[allow(unsafe_code, reason = "this socket option has no safe wrapper")]
    // SAFETY: the kernel writes at most `length` bytes, the size of `info`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            info.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    let micros = info[MIN_RTT_WORD];
    (result == 0 && length as usize == size_of_val(&info) && micros != u32::MAX)
        .then(|| Duration::from_micros(micros.into()))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::Clock;

    #[tokio::test]
    async fn the_handshake_gives_a_connection_its_first_round_trip_time() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let began = Clock.now();
        let socket = TcpStream::connect(listener.local_addr().expect("an address")).await.expect("a connection");
        let round_trip = shortest(&socket).expect("a round-trip time");
        assert!(round_trip > Duration::ZERO && round_trip <= Clock.now().since(began), "{round_trip:?}");
    }
}
