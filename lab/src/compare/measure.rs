//! Runs the loads of a round on one system.

use std::{ops::RangeInclusive, time::Duration};

use indicatif::ProgressBar;
use star_bench::{Options, Report, Security, System, Target};
use star_cli::{
    args::{GlobalArgs, TransportArg},
    error::CliError,
    processes::{Host, Plan, Processes},
    settings, status,
};

use super::{Row, rows::SET_256};
use crate::{
    bench::{self, SystemArg, targets},
    cores::Cores,
    keys,
    peers::{CraqLayout, Group, Wanted},
};

/// Room for the largest load of all rows, with the versions before.
const CAPACITY_BYTES: u64 = 512 << 20;

/// What servers get first, and nobody counts. New memory takes the system long, and servers that have run for a while use theirs again:
/// Star's journal too, once it has been written from end to end.
const WARM_UP: Row = SET_256;
/// So many writes take Star's journal from end to end, with a margin.
const WARM_UP_WRITES: u64 = 1_000_000;
/// A system that would need more measuring times for them gets only the least number.
const WARM_UP_RUNS: RangeInclusive<u64> = 3..=30;

/// Servers take so long to adapt to another load: Star judges its own in periods of 100 ms, needs up to three, and then moves connections.
const ADAPTS_SECONDS: f64 = 0.5;

/// All rows on one system; `measured` takes each report as soon as it is there. Rows with writes on disk have servers of their own.
pub(super) async fn one_round(
    global: &GlobalArgs,
    load: &Load<'_>,
    system: SystemArg,
    (bar, mut measured): (&ProgressBar, impl FnMut(&Row, Report)),
) -> Result<(), CliError> {
    for is_synced in [false, true] {
        let rows = load.rows.iter().filter(|row| (row.synced || load.is_synced) == is_synced);
        let (rows, without): (Vec<Row>, Vec<Row>) = rows.partition(|row| !row.synced || has_synced_row(system));
        bar.inc(without.len() as u64);
        if !rows.is_empty() {
            let load = Load { rows: &rows, is_synced, ..*load };
            with_servers(global, &load, system, (bar, &mut measured)).await?;
        }
    }
    Ok(())
}

/// Whether a system can have writes on disk before it answers them.
fn has_synced_row(system: SystemArg) -> bool {
    matches!(system.without_tls(), SystemArg::Star | SystemArg::Raft | SystemArg::Redis | SystemArg::Etcd)
}

/// All rows of a load, on servers that are started for them.
async fn with_servers(
    global: &GlobalArgs,
    load: &Load<'_>,
    system: SystemArg,
    (bar, mut measured): (&ProgressBar, impl FnMut(&Row, Report)),
) -> Result<(), CliError> {
    load.cores.iter().for_each(|cores| cores.pin_to_server_cores());
    if let Some(peer) = system.peer() {
        let store_directory = settings::load(global)?.store.directory;
        let (hosts, is_synced) = (load.hosts.to_vec(), load.is_synced);
        let craq_layout = load.craq_layout.unwrap_or_default();
        let wanted = Wanted { hosts, capacity_bytes: CAPACITY_BYTES, store_directory, is_synced, craq_layout };
        let group = Group::start(peer, &wanted).await?;
        let (tcp, mapped) = (group.tcp_targets(), group.mapped_targets());
        let leaders = leaders(&group.system, &tcp).await;
        let (system, security) = (group.system.clone(), group.security.clone());
        let place = Place { system, security, pids: group.pids(), tcp: &tcp, mapped: &mapped, leaders };
        return all_rows(load, &place, bar, measured).await;
    }
    let mut own = vec![("store.capacity_bytes".to_owned(), CAPACITY_BYTES.to_string())];
    if load.is_synced || !global.overrides.iter().any(|(key, _)| key == "journal.sync") {
        own.push(("journal.sync".to_owned(), "always".to_owned()));
    }
    let plan = Plan::own_cluster_on(global, "compare", load.hosts, &own)?;
    let has_tls = system == SystemArg::StarTls;
    if has_tls {
        keys::create_folder(&plan, global)?;
    }
    let mut own = Processes::start(if load.is_synced { plan } else { plan.with_journals_beside_stores() })?;
    let outcome = async {
        let cluster = own.ready(|_| {}).await?;
        let (tcp, mapped) = (targets(TransportArg::Tcp, &cluster)?, targets(TransportArg::Auto, &cluster)?);
        let leaders = bench::leaders(&cluster, &tcp);
        let pids = own.states().iter().map(|server| server.pid).collect();
        let security = bench::own_security(&own, has_tls).await?;
        let place = Place { system: System::Star, security, pids, tcp: &tcp, mapped: &mapped, leaders };
        all_rows(load, &place, bar, &mut measured).await
    };
    let outcome = outcome.await;
    own.stop_after(outcome).await
}

/// What is measured, whatever the system.
#[derive(Debug)]
pub(super) struct Load<'a> {
    /// Where the servers run: one on each.
    pub(super) hosts: &'a [Host],
    /// The processors of servers and load.
    pub(super) cores: Option<&'a Cores>,
    /// How long each row is measured.
    pub(super) seconds: f64,
    pub(super) rows: &'a [Row],
    /// Whether all writes are on disk before they are answered, in each row.
    pub(super) is_synced: bool,
    /// The layout of the chains, if the system is CRAQ.
    pub(super) craq_layout: Option<CraqLayout>,
    /// Whether the network has a rate limit. Servers then get only the shortest warm-up.
    pub(super) is_rate_limited: bool,
}

/// Where the loads go.
struct Place<'a> {
    system: System,
    security: Security,
    pids: Vec<u32>,
    tcp: &'a [Target],
    /// With mapped stores; empty if the system has none.
    mapped: &'a [Target],
    /// For each star which of the targets without a mapped store leads it; empty where that is no question.
    leaders: Vec<usize>,
}

impl Place<'_> {
    /// The servers that a row's clients are connected to; empty if the system has no such row.
    fn targets(&self, row: &Row) -> &[Target] {
        // Writes that nobody else has would stand beside those that others wait for.
        if self.system == System::Memcached && row.read_share < 1.0 {
            return &[];
        }
        // etcd's JSON gateway handles one request per connection at a time, so a pipeline would not be in flight.
        if self.system == System::Etcd && row.pipeline > 1 {
            return &[];
        }
        let all = if row.mapped { self.mapped } else { self.tcp };
        if row.at_one_server { &all[..all.len().min(1)] } else { all }
    }
}

/// Who leads which chain, of a system that has several and tells.
async fn leaders(system: &System, targets: &[Target]) -> Vec<usize> {
    if *system != System::Craq {
        return Vec::new();
    }
    let known: Vec<_> = targets.iter().map(|target| (target.addr.clone(), target.addr.clone())).collect();
    bench::leaders(&status::gather(&known, Duration::from_secs(1)).await, targets)
}

async fn all_rows(
    load: &Load<'_>,
    place: &Place<'_>,
    bar: &ProgressBar,
    mut measured: impl FnMut(&Row, Report),
) -> Result<(), CliError> {
    load.cores.iter().for_each(|cores| cores.pin_to_load_core());
    bar.set_message(format!("{}: warming up", place.system.name()));
    warm_up(load, place).await?;
    let mut filled = None;
    for row in load.rows {
        let targets = place.targets(row);
        bar.set_message(format!("{}: {}", place.system.name(), row.name));
        if !targets.is_empty() {
            let mut options = options(load, row, place, targets);
            options.fill = !row.is_filled(filled);
            if options.fill {
                filled = Some(*row);
            }
            measured(row, star_bench::run(options, |_| {}).await?);
        }
        bar.inc(1);
    }
    Ok(())
}

/// Also before reads: a virtual machine may stall in the seconds after the last system's servers have ended.
async fn warm_up(load: &Load<'_>, place: &Place<'_>) -> Result<(), CliError> {
    let mut writes = 0;
    for runs in 1..=*WARM_UP_RUNS.end() {
        let options = options(load, &WARM_UP, place, place.tcp);
        let options = Options { seconds: load.seconds.min(1.0), warm_up_seconds: 0.0, fill: runs == 1, ..options };
        writes += star_bench::run(options, |_| {}).await?.write.ops;
        let is_too_slow = writes / runs * WARM_UP_RUNS.end() < WARM_UP_WRITES;
        if runs >= *WARM_UP_RUNS.start() && (writes >= WARM_UP_WRITES || is_too_slow || load.is_rate_limited) {
            break;
        }
    }
    Ok(())
}

fn options(load: &Load<'_>, row: &Row, place: &Place<'_>, targets: &[Target]) -> Options {
    let to_head =
        row.read_share < 1.0 && !row.at_one_server && load.craq_layout.is_some_and(CraqLayout::writes_to_head);
    Options {
        system: place.system.clone(),
        security: place.security.clone(),
        targets: targets.to_vec(),
        leaders: if row.writes_to_leader() || to_head { place.leaders.clone() } else { Vec::new() },
        servers: load.hosts.len(),
        pids: place.pids.clone(),
        clients: row.clients,
        pipeline: row.pipeline,
        seconds: load.seconds,
        warm_up_seconds: (load.seconds / 4.0).clamp(ADAPTS_SECONDS, 1.0).min(load.seconds),
        read_share: row.read_share,
        keys: row.keys,
        distribution: row.distribution,
        value_bytes: row.value_bytes,
        rate: row.rate,
        fill: true,
        record: false,
        seed: 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::rows::ROWS;

    #[test]
    fn etcd_has_no_pipelined_rows() {
        let tcp = [Target { addr: "a:1".to_owned(), store: None }];
        let place = Place {
            system: System::Etcd,
            security: Security::None,
            pids: Vec::new(),
            tcp: &tcp,
            mapped: &[],
            leaders: Vec::new(),
        };
        assert!(place.targets(&SET_256).is_empty());
        assert_eq!(place.targets(&ROWS[0]), tcp);
    }

    #[test]
    fn clients_are_at_one_server_or_at_all() {
        let tcp = ["a:1", "b:2", "c:3"].map(|addr| Target { addr: addr.to_owned(), store: None });
        let place = Place {
            system: System::Star,
            security: Security::None,
            pids: Vec::new(),
            tcp: &tcp,
            mapped: &[],
            leaders: vec![2, 1, 0],
        };
        let load = Load {
            hosts: &vec![Host::default(); 3],
            cores: None,
            seconds: 1.0,
            rows: &ROWS,
            is_synced: false,
            craq_layout: None,
            is_rate_limited: false,
        };
        for row in ROWS {
            let options = options(&load, &row, &place, place.targets(&row));
            let wanted: &[Target] = match (row.mapped, row.at_one_server) {
                (true, _) => &[],
                (false, true) => &tcp[..1],
                (false, false) => &tcp,
            };
            assert_eq!((&*options.targets, options.servers), (wanted, 3), "{}", row.name);
            // Leaders are counted among all servers.
            assert!(options.leaders.is_empty() || options.targets.len() == 3, "{}", row.name);
        }
    }
}
