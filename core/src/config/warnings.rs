//! Finds settings that are valid, but probably mistakes. They are not errors, because working configurations may have them.

use std::net::IpAddr;

use super::Config;
use crate::{cluster::ServerInfo, server::listen::split};

/// Returns one sentence for each such setting.
pub(super) fn warnings(config: &Config) -> Vec<String> {
    let servers = &config.cluster.servers;
    let has_remote = servers.iter().any(|server| !is_loopback(server) && address_fault(server).is_none());
    let of_servers = servers.iter().filter_map(|server| {
        let unreachable = "which the other machines cannot reach; use an address that they can reach";
        let fault = address_fault(server).or((has_remote && is_loopback(server)).then_some(unreachable))?;
        Some(format!("cluster.servers: server {} has the address {}, {fault}", server.name, server.addr))
    });
    let directories = [
        ("store.directory", &config.store.directory),
        ("journal.directory", &config.journal.directory),
        ("control.directory", &config.control.directory),
        ("service.directory", &config.service.directory),
    ];
    let with_variable = directories.into_iter().filter(|(_, path)| path.to_string_lossy().starts_with('$'));
    let of_paths = with_variable.map(|(key, path)| {
        format!(
            "{key}: {} is taken literally, because variables are not expanded; use ~ or an absolute path",
            path.display()
        )
    });
    of_servers.chain(of_paths).collect()
}

/// Returns why no other machine can use a server's address, whatever the other addresses are.
fn address_fault(server: &ServerInfo) -> Option<&'static str> {
    let (host, _) = split(&server.addr);
    if host.contains(['/', '@']) || host.contains(char::is_whitespace) {
        Some("which is not host:port; write only those two, such as 10.0.0.1:7000")
    } else if host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
        Some(
            "which other machines cannot connect to; use the machine's own address, and set cluster.listen to bind all interfaces",
        )
    } else {
        None
    }
}

fn is_loopback(server: &ServerInfo) -> bool {
    let (host, _) = split(&server.addr);
    host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}
