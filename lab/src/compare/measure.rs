//! Starts one system of a comparison, and runs slices of load on it.

use std::{ops::RangeInclusive, time::Duration};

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
    peers::{CraqLayout, Group, Peer, Wanted},
};

/// Room for the largest load of all rows, with the versions before.
const CAPACITY_BYTES: u64 = 256 << 20;

/// What servers get first, and nobody counts. New memory takes the system long, and servers that have run for a while use theirs again:
/// Star's journal too, once it has been written from end to end.
const WARM_UP: Row = SET_256;
/// So many writes take Star's journal from end to end, with a margin.
const WARM_UP_WRITES: u64 = 1_000_000;
/// A system that would need more measuring times for them gets only the least number.
const WARM_UP_RUNS: RangeInclusive<u64> = 3..=30;

/// Servers take so long to adapt to another load: Star judges its own in periods of 100 ms, needs up to three, and then moves connections.
const ADAPTS_SECONDS: f64 = 0.5;

/// What is the same for all systems.
#[derive(Debug)]
pub(super) struct Load<'a> {
    /// Where the servers run: one on each.
    pub(super) hosts: &'a [Host],
    /// The processors of servers and load.
    pub(super) cores: Option<&'a Cores>,
    /// The length of a slice.
    pub(super) seconds: f64,
    /// Whether all writes are on disk before they are answered, in each row.
    pub(super) is_synced: bool,
    /// Whether the network has a rate limit or a delay. Servers then get only the shortest warm-up.
    pub(super) is_shaped: bool,
}

/// A system whose servers run. They stay up, idle, during the other systems' slices.
pub(super) struct Running {
    pub(super) system: SystemArg,
    pub(super) layout: Option<CraqLayout>,
    servers: Servers,
    place: Place,
    /// The row for which the keys were last written.
    filled: Option<Row>,
}

enum Servers {
    Star(Box<Processes>),
    Peer(Group),
}

impl Running {
    /// Starts the servers, and warms them up.
    pub(super) async fn start(
        global: &GlobalArgs,
        load: &Load<'_>,
        system: SystemArg,
        layout: Option<CraqLayout>,
    ) -> Result<Self, CliError> {
        load.cores.iter().for_each(|cores| cores.pin_to_server_cores());
        let (servers, place) = match system.peer() {
            Some(peer) => start_peer(global, load, peer, layout).await?,
            None => start_star(global, load, system == SystemArg::StarTls).await?,
        };
        load.cores.iter().for_each(|cores| cores.pin_to_load_core());
        let running = Self { system, layout, servers, place, filled: None };
        match warm_up(load, &running.place).await {
            Ok(()) => Ok(running),
            Err(error) => {
                running.stop().await.ok();
                Err(error)
            }
        }
    }

    pub(super) async fn stop(self) -> Result<(), CliError> {
        match self.servers {
            Servers::Star(processes) => processes.stop_after(Ok(())).await,
            Servers::Peer(group) => {
                drop(group);
                Ok(())
            }
        }
    }

    pub(super) fn server_pids(&self) -> &[u32] {
        &self.place.pids
    }

    pub(super) fn has_row(&self, row: &Row) -> bool {
        row.applies_to(self.system) && !self.place.targets(row).is_empty()
    }

    /// Runs one slice of a row.
    pub(super) async fn measure(&mut self, load: &Load<'_>, row: &Row) -> Result<Report, CliError> {
        let fill = !row.is_filled(self.filled);
        if fill {
            self.filled = Some(*row);
        }
        let options = options(load, row, &self.place, self.place.targets(row));
        Ok(star_bench::run(Options { fill, ..options }, |_| {}).await?)
    }
}

async fn start_peer(
    global: &GlobalArgs,
    load: &Load<'_>,
    peer: Peer,
    craq_layout: Option<CraqLayout>,
) -> Result<(Servers, Place), CliError> {
    let wanted = Wanted {
        hosts: load.hosts.to_vec(),
        capacity_bytes: CAPACITY_BYTES,
        store_directory: settings::load(global)?.store.directory,
        is_synced: load.is_synced,
        craq_layout: craq_layout.unwrap_or_default(),
    };
    let group = Group::start(peer, &wanted).await?;
    let tcp = group.tcp_targets();
    let place = Place {
        system: group.system.clone(),
        security: group.security.clone(),
        pids: group.pids(),
        mapped: group.mapped_targets(),
        leaders: leaders(&group.system, &tcp).await,
        writes_to_head: craq_layout.is_some_and(CraqLayout::writes_to_head),
        tcp,
    };
    Ok((Servers::Peer(group), place))
}

async fn start_star(global: &GlobalArgs, load: &Load<'_>, has_tls: bool) -> Result<(Servers, Place), CliError> {
    let mut own = vec![("store.capacity_bytes".to_owned(), CAPACITY_BYTES.to_string())];
    if load.is_synced || !global.overrides.iter().any(|(key, _)| key == "journal.sync") {
        own.push(("journal.sync".to_owned(), "always".to_owned()));
    }
    let plan = Plan::own_cluster_on(global, "compare", load.hosts, &own)?;
    if has_tls {
        keys::create_folder(&plan, global)?;
    }
    let mut processes = Processes::start(if load.is_synced { plan } else { plan.with_journals_beside_stores() })?;
    let place = async {
        let cluster = processes.ready(|_| {}).await?;
        let tcp = targets(TransportArg::Tcp, &cluster)?;
        Ok(Place {
            system: System::Star,
            security: bench::own_security(&processes, has_tls).await?,
            pids: processes.states().iter().map(|server| server.pid).collect(),
            mapped: targets(TransportArg::Auto, &cluster)?,
            leaders: bench::leaders(&cluster, &tcp),
            writes_to_head: false,
            tcp,
        })
    };
    match place.await {
        Ok(place) => Ok((Servers::Star(Box::new(processes)), place)),
        Err(error) => processes.stop_after(Err(error)).await,
    }
}

/// Where the loads go.
struct Place {
    system: System,
    security: Security,
    pids: Vec<u32>,
    tcp: Vec<Target>,
    /// With mapped stores; empty if the system has none.
    mapped: Vec<Target>,
    /// For each star which of the targets without a mapped store leads it; empty where that is no question.
    leaders: Vec<usize>,
    /// Whether clients send every write to the head of its chain.
    writes_to_head: bool,
}

impl Place {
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
        let all = if row.mapped { &self.mapped } else { &self.tcp };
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

/// Also before reads: a virtual machine may stall in the seconds after the last system's servers have ended.
async fn warm_up(load: &Load<'_>, place: &Place) -> Result<(), CliError> {
    let mut writes = 0;
    for runs in 1..=*WARM_UP_RUNS.end() {
        let options = options(load, &WARM_UP, place, &place.tcp);
        let options = Options { seconds: load.seconds.min(1.0), warm_up_seconds: 0.0, fill: runs == 1, ..options };
        writes += star_bench::run(options, |_| {}).await?.write.ops;
        let is_too_slow = writes / runs * WARM_UP_RUNS.end() < WARM_UP_WRITES;
        if runs >= *WARM_UP_RUNS.start() && (writes >= WARM_UP_WRITES || is_too_slow || load.is_shaped) {
            break;
        }
    }
    Ok(())
}

fn options(load: &Load<'_>, row: &Row, place: &Place, targets: &[Target]) -> Options {
    let to_head = row.read_share < 1.0 && !row.at_one_server && place.writes_to_head;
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
            tcp: tcp.to_vec(),
            mapped: Vec::new(),
            leaders: Vec::new(),
            writes_to_head: false,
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
            tcp: tcp.to_vec(),
            mapped: Vec::new(),
            leaders: vec![2, 1, 0],
            writes_to_head: false,
        };
        let load =
            Load { hosts: &vec![Host::default(); 3], cores: None, seconds: 1.0, is_synced: false, is_shaped: false };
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
