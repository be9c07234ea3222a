//! Redis servers.

use std::path::Path;

use star_bench::System;
use star_cli::{error::CliError, processes::Host};

use super::{Group, Wanted, free_addrs, says, target};
use crate::daemon::Daemon;

/// Starts a primary and its replicas. With `is_synced` all use `appendfsync always`, so a replica syncs a write before it confirms it to
/// `WAIT`. The load goes to the primary, because reads at a replica may be stale.
pub(super) async fn group(wanted: &Wanted) -> Result<Group, CliError> {
    let replicas = wanted.hosts.len() - 1;
    let mut group = Group::new(System::Redis { replicas })?;
    let addrs = free_addrs(&wanted.hosts)?;
    for (number, (host, addr)) in wanted.hosts.iter().zip(&addrs).enumerate() {
        let on_disk = if wanted.is_synced { "yes" } else { "no" };
        let mut args = ["--appendonly", on_disk, "--appendfsync", "always"].map(str::to_owned).to_vec();
        if number > 0 {
            // Without a disk in between, and without the pause in which the first replica waits for more of them.
            let follow = addrs[0].replace(':', " ");
            args.extend(["--replicaof".to_owned(), follow]);
        }
        args.extend(["--repl-diskless-sync-delay", "0"].map(str::to_owned));
        group.daemons.push(start((host, number), addr, group.directory(), &args)?);
        let daemon = group.daemons.last_mut().expect("it was added just now");
        ready(daemon, addr).await?;
    }
    let first = addrs[0].as_str();
    group.targets.push(target(first));
    let wait = format!("SET star-bench-ready 1\r\nWAIT {replicas} 500\r\nDEL star-bench-ready\r\n");
    let all = format!("+OK\r\n:{replicas}\r\n:1\r\n");
    group.daemons[0].ready(async || says(first, &wait, |heard| heard.ends_with(&all)).await).await?;
    Ok(group)
}

/// Starts a server that writes no snapshots; `more` are further options.
pub(crate) fn start(
    (host, number): (&Host, usize),
    addr: &str,
    directory: &Path,
    more: &[String],
) -> Result<Daemon, CliError> {
    // Only the load speaks to it, and other servers of this run.
    let mut args: Vec<String> = ["--protected-mode", "no", "--save", "", "--bind"].map(str::to_owned).to_vec();
    let port = addr.rsplit(':').next().unwrap_or_default();
    args.extend([
        host.ip.clone(),
        "--port".to_owned(),
        port.to_owned(),
        "--dir".to_owned(),
        directory.display().to_string(),
    ]);
    args.extend_from_slice(more);
    Daemon::start("redis-server", &args, directory, (host, number))
}

/// Waits until it answers, and has read its files.
pub(crate) async fn ready(daemon: &mut Daemon, addr: &str) -> Result<(), CliError> {
    daemon.ready(async || says(addr, "PING\r\n", |heard| heard == "+PONG\r\n").await).await
}
