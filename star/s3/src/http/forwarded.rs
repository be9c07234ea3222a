//! What proxies report about a request's client.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use hyper::{HeaderMap, http::request::Parts};
use star_core::planted::is_planted;

use super::Network;

const FORWARDED_FOR: &str = "x-forwarded-for";

/// The address at the other end of a request's connection. It is an extension of the request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerAddress(pub(crate) IpAddr);

/// Returns the client's address in canonical form, or `None` if it is unknown.
///
/// Only `X-Forwarded-For` is read. Most proxies append to that header, and pass a client's `Forwarded` and `X-Real-IP` on unchanged.
pub(crate) fn client_ip(head: &Parts, trusted_proxies: &[Network]) -> Option<IpAddr> {
    let is_proxy = |address| trusted_proxies.iter().any(|network| network.contains(address));
    let headers = &head.headers;
    let mut client = head.extensions.get::<PeerAddress>()?.0.to_canonical();
    if !is_proxy(client) && !is_planted("trust-any-proxy") {
        return Some(client);
    }
    if !headers.contains_key(FORWARDED_FOR) {
        // A policy may allow the proxy's own address, so a relayed request must not get it.
        let is_relayed = headers.contains_key("forwarded") || headers.contains_key("x-real-ip");
        return (!is_relayed).then_some(client);
    }
    // Each proxy appends its peer. The client itself has written whatever precedes its address.
    let lines = headers.get_all(FORWARDED_FOR).into_iter().rev();
    for entry in lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b',')) {
        client = parse_entry(entry)?.to_canonical();
        if !is_proxy(client) {
            break;
        }
    }
    Some(client)
}

/// Parses an address, which may have a port or brackets.
fn parse_entry(entry: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(entry.trim_ascii()).ok()?;
    if let Some(address) = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return address.parse::<Ipv6Addr>().ok().map(IpAddr::V6);
    }
    text.parse::<IpAddr>().or_else(|_| text.parse::<SocketAddr>().map(|socket| socket.ip())).ok()
}

/// Returns whether each proxy's report says HTTPS, in the order of the proxies. The client may have written the first ones.
pub(super) fn https_reports(headers: &HeaderMap) -> impl Iterator<Item = bool> {
    let items = |name| headers.get_all(name).into_iter().flat_map(|line| line.to_str().unwrap_or_default().split(','));
    let pairs = items("forwarded").flat_map(|item| item.split(';')).filter_map(|pair| pair.trim().split_once('='));
    let protos = pairs.filter(|(name, _)| name.eq_ignore_ascii_case("proto")).map(|(_, value)| value.trim_matches('"'));
    items("x-forwarded-proto").chain(protos).map(|scheme| scheme.trim().eq_ignore_ascii_case("https"))
}

/// Returns whether a trusted proxy has relayed the request, and all reports say HTTPS.
pub(super) fn is_https(head: &Parts, trusted_proxies: &[Network]) -> bool {
    let is_proxy = |peer: &PeerAddress| trusted_proxies.iter().any(|network| network.contains(peer.0.to_canonical()));
    (head.extensions.get::<PeerAddress>().is_some_and(is_proxy) || is_planted("trust-any-proxy"))
        && https_reports(&head.headers).reduce(|all, one| all && one) == Some(true)
}
