//! Reads the kernel's counters of the TCP connections between a system's processes. Clients and other programs do not affect them.

use std::{
    collections::BTreeMap,
    fs,
    net::{SocketAddr, TcpStream},
};

use rustix::{
    io::Errno,
    process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open},
};
use star_core::server::TcpInfo;

/// What has arrived through one or more sockets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Traffic {
    /// Segments with data. One write is one segment, unless it exceeds the link's MTU.
    pub(super) messages: u64,
    pub(super) bytes: u64,
}

/// The sockets whose other end belongs to the same set of processes, by their local and remote address.
#[derive(Debug)]
pub(super) struct Links(BTreeMap<(SocketAddr, SocketAddr), Traffic>);

impl Links {
    /// Returns `None` if a process has ended, or the kernel does not let this one duplicate its sockets.
    pub(super) fn of(pids: &[u32]) -> Option<Self> {
        let mut all = BTreeMap::new();
        for pid in pids {
            let process = pidfd_open(Pid::from_raw(*pid as i32)?, PidfdFlags::empty()).ok()?;
            for entry in fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten() {
                let number = entry.file_name().to_str()?.parse().ok()?;
                let socket = match pidfd_getfd(&process, number, PidfdGetfdFlags::empty()) {
                    // It was closed after the listing.
                    Err(Errno::BADF) => continue,
                    other => TcpStream::from(other.ok()?),
                };
                if let (Ok(local), Ok(remote)) = (socket.local_addr(), socket.peer_addr()) {
                    all.extend(received(&socket).map(|traffic| ((local, remote), traffic)));
                }
            }
        }
        let links = all.iter().filter(|((local, remote), _)| all.contains_key(&(*remote, *local)));
        Some(Self(links.map(|(ends, traffic)| (*ends, *traffic)).collect()))
    }

    /// Returns the traffic since `before`. It lacks that of connections that were closed meanwhile.
    pub(super) fn since(&self, before: &Self) -> Traffic {
        let mut sum = Traffic::default();
        for (ends, now) in &self.0 {
            let earlier = before.0.get(ends).copied().unwrap_or_default();
            sum.messages += now.messages.saturating_sub(earlier.messages);
            sum.bytes += now.bytes.saturating_sub(earlier.bytes);
        }
        sum
    }
}

fn received(socket: &TcpStream) -> Option<Traffic> {
    let info = TcpInfo::of(socket)?;
    Some(Traffic { messages: info.data_segments_received.into(), bytes: info.bytes_received })
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read, Write},
        net::TcpListener,
    };

    use super::*;

    #[test]
    fn each_write_on_a_link_is_one_message() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let mut near = TcpStream::connect(listener.local_addr().expect("an address")).expect("a connection");
        near.set_nodelay(true).expect("an option");
        let me = [std::process::id()];
        let before = Links::of(&me).expect("this process");
        let ends = (near.peer_addr().expect("an address"), near.local_addr().expect("an address"));
        assert!(!before.0.contains_key(&(ends.1, ends.0)), "no process has the other end yet");
        let (mut far, _) = listener.accept().expect("a connection");
        for _ in 0..100 {
            near.write_all(&[7; 1000]).expect("sent");
            far.read_exact(&mut [0; 1000]).expect("received");
        }
        let mut after = Links::of(&me).expect("this process");
        // Other tests may share this process.
        after.0.retain(|other, _| *other == ends);
        assert_eq!(after.since(&before), Traffic { messages: 100, bytes: 100_000 });
    }
}
