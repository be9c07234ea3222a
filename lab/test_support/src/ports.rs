//! Gives each test loopback ports of its own, also while tests run in other processes.
//!
//! A process reserves a port by binding an abstract Unix socket that is named after it. The kernel frees that name when the process
//! exits, and keeps separate names for each network namespace, as it does with ports. `python/ports.py` uses the same names.

use std::{
    net::TcpListener,
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixDatagram},
    },
    sync::atomic::{AtomicU32, Ordering},
};

/// The lowest port that tests use. All of them are below the kernel's ephemeral range, so no outgoing connection takes one.
const FIRST_PORT: u16 = 12_000;
/// The number of ports that tests use.
const PORTS: u32 = 7_900;

/// Returns a free loopback port, which is reserved until this process exits.
pub fn free_port() -> u16 {
    free_port_range(1)
}

/// Returns `count` different free loopback ports, which are reserved until this process exits.
pub fn free_ports(count: usize) -> Vec<u16> {
    std::iter::repeat_with(free_port).take(count).collect()
}

/// Returns the first of `count` consecutive free loopback ports, which are reserved until this process exits.
pub fn free_port_range(count: u16) -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // Each process starts elsewhere, so that a port is rarely reused soon after a test has ended.
    let start = std::process::id() * 53 % PORTS;
    for _ in 0..PORTS {
        let first = FIRST_PORT + ((start + NEXT.fetch_add(count.into(), Ordering::Relaxed)) % PORTS) as u16;
        if let Some(reservations) = (first..first + count).map(reserve).collect::<Option<Vec<_>>>() {
            std::mem::forget(reservations);
            return first;
        }
    }
    panic!("there are no {count} consecutive free ports from {FIRST_PORT} on");
}

/// Reserves a port until the socket is closed. Returns `None` if it is reserved or in use.
fn reserve(port: u16) -> Option<UnixDatagram> {
    let name = SocketAddr::from_abstract_name(format!("star-test-port-{port}")).expect("a short name");
    let reservation = UnixDatagram::bind_addr(&name).ok()?;
    TcpListener::bind(("127.0.0.1", port)).ok()?;
    Some(reservation)
}
