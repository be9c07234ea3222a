//! How many files a server may have open: each connection is one.

use std::{net::SocketAddr, time::Duration};

use rustix::{
    net::sockopt,
    process::{Resource, Rlimit, getrlimit, setrlimit},
};
use tokio::net::TcpStream;
use tracing::warn;

use crate::time::Time;

/// Files that clients cannot take: for the store, the control plane and the links to other servers. Less where few are allowed.
const KEPT_BACK: u64 = 256;

/// Connections beyond the most that there may be, for other servers alone.
pub(super) const FOR_SERVERS: usize = 64;

/// A client that says nothing is asked after so long whether it is there, and then so often, so many times.
const KEEPALIVE: (Duration, Duration, u32) = (Duration::from_secs(60), Duration::from_secs(15), 4);

/// Raises the process's soft limit of open files to its hard one, and returns how many connections of `connections_max` fit.
pub fn make_room(connections_max: usize) -> usize {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, ..limit };
    let allowed = if setrlimit(Resource::Nofile, raised).is_ok() { limit.maximum } else { limit.current };
    let Some(allowed) = allowed else { return connections_max };
    let room = allowed - KEPT_BACK.min(allowed / 4);
    let room = usize::try_from(room).unwrap_or(usize::MAX).max(1);
    if room < connections_max {
        warn!(
            "the limit of {allowed} open files allows only {room} connections, not {connections_max} ([limits] \
             connections_max); raise it with `ulimit -Hn`, or with LimitNOFILE= in a systemd unit"
        );
    }
    room.min(connections_max)
}

/// Has the system close a client's connection when the client's machine has gone without a word.
pub(super) fn keep_alive(stream: &TcpStream) -> std::io::Result<()> {
    let (idle, every, times) = KEEPALIVE;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, idle)?;
    sockopt::set_tcp_keepintvl(stream, every)?;
    Ok(sockopt::set_tcp_keepcnt(stream, times)?)
}

/// Says once a minute that connections were refused, or clients closed to make room, and how many.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    said: Option<Time>,
    since: u64,
}

impl Refusals {
    const SAY_EVERY: Duration = Duration::from_secs(60);

    pub(super) fn note(&mut self, now: Time, from: Option<SocketAddr>, why: &str) {
        self.since += 1;
        if self.said.is_none_or(|said| now.since(said) >= Self::SAY_EVERY) {
            let (count, from) = (self.since, from.map_or_default(|from| from.to_string()));
            warn!(count, from, "refusing connections: {why}");
            (self.said, self.since) = (Some(now), 0);
        }
    }
}
