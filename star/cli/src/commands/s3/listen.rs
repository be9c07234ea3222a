//! The gateway's listening socket.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
    time::Duration,
};

use tracing::warn;

use super::S3Args;
use crate::error::CliError;

const DEFAULT_PORT: &str = "9000";
/// Clients that connect during the start wait in this queue.
const BACKLOG: i32 = 4096;

/// Completes the value of `--listen` to `HOST:PORT`.
pub(super) fn parse(text: &str) -> Result<String, &'static str> {
    if let Ok(ip) = text.trim_matches(['[', ']']).parse::<Ipv6Addr>() {
        return Ok(format!("[{ip}]:{DEFAULT_PORT}"));
    }
    let (host, port) = match text.rsplit_once(':') {
        Some(("", port)) => ("0.0.0.0", port),
        Some(both) => both,
        None if text.bytes().all(|byte| byte.is_ascii_digit()) => ("127.0.0.1", text),
        None => (text, DEFAULT_PORT),
    };
    match port.parse::<u16>() {
        Ok(port) if !host.contains('/') => Ok(format!("{host}:{port}")),
        _ => Err("expected HOST:PORT, HOST, :PORT or PORT, with a port from 0 to 65535"),
    }
}

/// Waits up to 5 s for a port that is in use. A killed process keeps it until the kernel has freed its memory.
#[allow(clippy::disallowed_methods, reason = "nothing else runs on this thread yet")]
fn bind_when_free(addr: &str) -> io::Result<TcpListener> {
    for _ in 0..100 {
        match TcpListener::bind(addr) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => std::thread::sleep(Duration::from_millis(50)),
            bound => return bound,
        }
    }
    TcpListener::bind(addr)
}

/// Binds the socket, and returns it with the URL for clients on this machine.
pub(super) fn bind(args: &S3Args) -> Result<(TcpListener, String), CliError> {
    let listener = bind_when_free(&args.listen).map_err(|error| {
        CliError::new(format!("cannot listen on {}: {error}", args.listen))
            .hint("choose another address with --listen; `--listen 0` picks a free port")
    })?;
    rustix::net::listen(&listener, BACKLOG)?;
    let bound = listener.local_addr()?;
    if args.tls_cert.is_none() && !args.allow_plain_http && !bound.ip().to_canonical().is_loopback() {
        warn!(
            "serving plain HTTP at {bound}: others on the network can read objects in transit and replay requests. \
             Add --tls-cert and --tls-key, or use a proxy with TLS"
        );
    }
    let host = match bound {
        SocketAddr::V4(_) if bound.ip().is_unspecified() => Ipv4Addr::LOCALHOST.to_string(),
        SocketAddr::V6(_) if bound.ip().is_unspecified() => format!("[{}]", Ipv6Addr::LOCALHOST),
        // A certificate is more likely to have the name than its address.
        _ => args.listen.rsplit_once(':').unwrap_or_default().0.to_owned(),
    };
    let scheme = if args.tls_cert.is_some() { "https" } else { "http" };
    Ok((listener, format!("{scheme}://{host}:{}", bound.port())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_host_or_port_has_a_default() {
        for (text, address) in [
            ("0", "127.0.0.1:0"),
            (":80", "0.0.0.0:80"),
            ("localhost", "localhost:9000"),
            ("127.0.0.2:1", "127.0.0.2:1"),
            ("::", "[::]:9000"),
            ("[::1]", "[::1]:9000"),
            ("[::1]:80", "[::1]:80"),
        ] {
            assert_eq!(parse(text).as_deref(), Ok(address));
        }
        for text in ["", ":", "65536", "localhost:http", "http://localhost:80"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
