//! Starts memcached for benchmarks. It does not replicate, so it is a baseline for reads only.

use star_bench::System;
use star_cli::error::CliError;

use super::{Group, Wanted, free_addrs, says, target};
use crate::daemon::Daemon;

/// Starts a single server, regardless of the requested cluster size.
pub(super) async fn group(wanted: &Wanted) -> Result<Group, CliError> {
    let mut group = Group::new(System::Memcached)?;
    let host = &wanted.hosts[0];
    let addr = free_addrs(&wanted.hosts[..1])?.remove(0);
    let megabytes = (wanted.capacity_bytes >> 20).max(64).to_string();
    let port = addr.rsplit(':').next().unwrap_or_default();
    // memcached refuses to run as root without `-u`.
    let args = ["-l", &host.ip, "-p", port, "-U", "0", "-m", &megabytes, "-I", "8m", "-c", "4096", "-u", "root"];
    group.daemons.push(Daemon::start("memcached", &args.map(str::to_owned), group.directory(), (host, 0))?);
    group.ready(async || says(&addr, "version\r\n", |reply| reply.starts_with("VERSION")).await).await?;
    group.targets.push(target(&addr));
    Ok(group)
}
