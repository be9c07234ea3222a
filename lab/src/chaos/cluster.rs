//! The cluster that is broken: its servers' processes, and its Redis if the control plane is there.
//!
//! Faults are had by processes. With several write threads each is as many servers, and all of them have the fault.

use std::{path::PathBuf, time::Duration};

use star_cli::{
    args::GlobalArgs,
    error::CliError,
    output,
    status::{ClusterStatus, ServerLine, UP},
};
use star_core::{
    Clock, ServerRecord,
    cluster::{ServerInfo, write_thread_name},
    config::{Backend, Config, SyncMode},
};
use star_demo::processes::{OwnCluster, Plan, Processes};

use super::{
    ChaosArgs, ControlArg,
    disk::{CONTROL_DISK_BYTES, FullDisk, JournalDisks},
    faults::Kind,
    power_disk::PowerDisk,
    redis::Redis,
    shared::Shared,
    sites::Sites,
    snapshots::Snapshots,
    status::Fault,
};

/// How long healing may take, on a loaded machine.
const WHOLE_WITHIN: Duration = Duration::from_secs(45);
/// The longest demotion: its backoff reaches five minutes, and begins when the symptoms have ended.
const DEMOTED_MAX: Duration = Duration::from_secs(360);
const LOOK_EVERY: Duration = Duration::from_millis(30);
/// Room for what is written, and no more: every server has its store in memory.
const STORE: [(&str, &str); 2] = [("limits.value_bytes_max", "\"4 MiB\""), ("store.capacity_bytes", "\"96 MiB\"")];
/// Room for a part of it.
const LITTLE_STORE: [(&str, &str); 2] =
    [("limits.value_bytes_max", "\"1 MiB\""), ("store.capacity_bytes", "\"12 MiB\"")];
/// The versioned bucket of `--s3` keeps all its large objects, so this store grows on demand.
const S3_STORE: [(&str, &str); 2] = [("limits.value_bytes_max", "\"64 MiB\""), ("store.capacity_bytes", "0")];
/// Small values soon fill this store, because the key index does not support such a limit on keys.
const FILLABLE_STORE: [(&str, &str); 3] = [
    ("limits.value_bytes_max", "\"256 KiB\""),
    ("store.capacity_bytes", "\"4 MiB\""),
    ("limits.key_bytes_max", "\"64 KiB\""),
];

/// The disk of the first server's part of the embedded control plane. Says why there is none.
fn small_disk(config: &Config) -> Option<FullDisk> {
    if config.control.backend != Backend::Embedded {
        output::note("skipping the fault `disk`: the control plane is in Redis");
        return None;
    }
    let directory = config.control_directory().join(&config.cluster.name).join(&config.cluster.servers[0].name);
    let mounted = FullDisk::mount(directory, CONTROL_DISK_BYTES);
    mounted.map_err(|why| output::note(format!("skipping the fault `disk`: cannot mount a file system: {why}"))).ok()
}

/// The names of a process's servers: one for each thread that writes.
pub(super) fn server_names(first: &str, writers: usize) -> Vec<String> {
    std::iter::once(first.to_owned()).chain((1..writers).map(|number| write_thread_name(first, number))).collect()
}

/// What is known of a server.
pub(super) fn line_of<'a>(cluster: &'a ClusterStatus, name: &str) -> Option<&'a ServerLine> {
    cluster.servers.iter().find(|line| line.name == name)
}

fn has_demoted_server(cluster: &ClusterStatus) -> bool {
    cluster.servers.iter().filter_map(|line| line.own.as_ref()?.record()).any(ServerRecord::is_demoted)
}

/// See the module.
#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) processes: Processes,
    pub(super) redis: Option<Redis>,
    /// Of one server's part of the control plane, if it is to be filled.
    pub(super) disk: Option<FullDisk>,
    /// With journals and the control plane, if power is to fail.
    pub(super) power_disk: Option<PowerDisk>,
    /// With the journals, if `--status` is to fill their disks.
    pub(super) journal_disks: Option<JournalDisks>,
    pub(super) sites: Option<Sites>,
    pub(super) snapshots: Snapshots,
    /// Whether writes are acknowledged before they are synced.
    pub(super) syncs_soon: bool,
    /// The first server of each process.
    pub(super) servers: Vec<ServerInfo>,
    /// How many server names have been used, including those of removed servers.
    pub(super) names_used: usize,
    /// The directories that hold the servers' stores, journals and control-plane replicas.
    pub(super) directories: [PathBuf; 3],
    /// How many servers a process has.
    writers: usize,
    /// How long a server may answer reads after the control plane last heard of it.
    pub(super) lease: Duration,
}

impl Cluster {
    /// Starts all servers, and Redis before them; also gives the configuration that they run with.
    pub(super) async fn start(global: &GlobalArgs, args: &ChaosArgs) -> Result<(Self, Config), CliError> {
        let faults = &args.faults;
        let sites = Sites::create(global, args)?;
        let power_disk = if faults.contains(&Kind::Power) { Some(PowerDisk::create()?) } else { None };
        let mut journal_disks = args.fills_journal_disks().then(JournalDisks::create).transpose()?;
        let redis = match args.control {
            ControlArg::Embedded => None,
            ControlArg::Redis => Some(Redis::start(power_disk.as_ref().map(PowerDisk::path)).await?),
        };
        let mut own = vec![("faults.allow".to_owned(), "true".to_owned())];
        let store = if args.little_memory {
            &LITTLE_STORE[..]
        } else if args.status.contains(&Fault::Memory) {
            &FILLABLE_STORE[..]
        } else if args.s3 {
            &S3_STORE
        } else {
            &STORE
        };
        own.extend(store.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
        if let Some(redis) = &redis {
            own.push(("control.backend".to_owned(), "\"redis\"".to_owned()));
            own.push(("control.redis_url".to_owned(), format!("\"{}\"", redis.url())));
        }
        if let Some(disk) = &power_disk {
            let quoted = |name| serde_json::Value::from(disk.path().join(name).to_string_lossy()).to_string();
            own.extend([
                ("journal.directory".to_owned(), quoted("journal")),
                ("control.directory".to_owned(), quoted("control")),
            ]);
        }
        if let Some(disks) = &journal_disks {
            let quoted = serde_json::Value::from(disks.path().to_string_lossy()).to_string();
            own.push(("journal.directory".to_owned(), quoted));
        }
        let mut plan = match &sites {
            Some(sites) => {
                own.extend_from_slice(&sites.settings);
                Plan::own_cluster_on(global, "chaos", sites.network.hosts(), &own)?
            }
            None => Plan::own_cluster(global, "chaos", usize::from(args.servers), &own)?,
        };
        if !args.memory_only {
            plan = plan.with_journals("chaos")?;
        }
        if let Some(library) = &args.preload {
            plan.preload(library.clone());
        }
        if args.tls {
            plan.create_key_folder(global)?;
        }
        let config = plan.config(global)?;
        let lease = Duration::from_millis(config.control.lease_ttl_ms);
        let (servers, writers) = (config.cluster.servers.clone(), config.server.writers);
        let disk = if faults.contains(&Kind::Disk) { small_disk(&config) } else { None };
        journal_disks.iter_mut().try_for_each(|disks| disks.mount(&config.cluster))?;
        let syncs_soon = config.journal.sync == SyncMode::Soon;
        if args.s3 && syncs_soon && power_disk.is_some() {
            let error =
                CliError::usage("--s3 allows no lost write, but the fault `power` loses some with sync = \"soon\"");
            return Err(error.hint("use separate runs"));
        }
        let (snapshots, processes) = (Snapshots::new(config.journal_directory()), Processes::start(plan)?);
        let directories = [config.store.directory.clone(), config.journal_directory(), config.control_directory()]
            .map(|directory| directory.join(&config.cluster.name));
        let names_used = servers.len();
        let cluster = Self {
            processes,
            redis,
            disk,
            power_disk,
            journal_disks,
            sites,
            snapshots,
            syncs_soon,
            servers,
            names_used,
            directories,
            writers,
            lease,
        };
        Ok((cluster, config))
    }

    /// Returns how many times longer than on a local network the faults and the timeouts last.
    pub(super) fn time_scale(&self) -> u32 {
        self.sites.as_ref().map_or(1, |sites| sites.time_scale)
    }

    /// The disk of the fault `power`.
    pub(super) fn power_disk(&self) -> Result<&PowerDisk, CliError> {
        self.power_disk
            .as_ref()
            .ok_or_else(|| CliError::new("the file system for the fault `power` is not mounted".to_owned()))
    }

    /// All servers of a process, and where they are now.
    pub(super) async fn servers_of(&self, process: usize) -> Vec<ServerInfo> {
        let first = &self.servers[process];
        if self.writers == 1 {
            return vec![first.clone()];
        }
        let cluster = self.processes.status().await;
        let info = |name: String| line_of(&cluster, &name).map(|line| ServerInfo::new(name, line.addr.clone()));
        server_names(&first.name, self.writers).into_iter().filter_map(info).collect()
    }

    /// The process whose servers lead the most stars.
    pub(super) async fn leads_most(&self) -> Option<usize> {
        let stars = self.processes.status().await.stars;
        let led = |process: &usize| {
            let names = server_names(&self.servers[*process].name, self.writers);
            stars.iter().filter(|star| star.leader.as_ref().is_some_and(|leader| names.contains(leader))).count()
        };
        (0..self.servers.len()).max_by_key(led)
    }

    /// Whether some server has registered, and so has a lease.
    pub(super) async fn has_a_lease(&self) -> bool {
        let servers = self.processes.status().await.servers;
        servers.iter().filter_map(|server| server.own.as_ref()).any(|own| own.lease_ms > 0)
    }

    /// The server that leads the embedded control plane; `None` if that is not embedded, or nobody leads at this moment.
    pub(super) async fn plane_leader(&self) -> Option<usize> {
        let leader = self.processes.status().await.plane?.leader?;
        self.servers.iter().position(|server| server.name == leader)
    }

    /// Whether two servers may be away at once: somebody must be left who has everything, and most of those that keep an
    /// embedded control plane.
    pub(super) fn may_lose_two(&self) -> bool {
        self.servers.len() >= if self.redis.is_some() { 3 } else { 5 }
    }

    pub(super) fn kill_redis(&mut self) {
        if let Some(redis) = &mut self.redis {
            redis.kill();
        }
    }

    pub(super) async fn start_redis(&mut self) -> Result<(), CliError> {
        match &mut self.redis {
            Some(redis) => redis.start_again().await,
            None => Ok(()),
        }
    }

    /// Waits until every process serves every star as a full member; the clients follow the servers. The error says who does not,
    /// after a long wait, or whose process ended although nobody ended it.
    pub(super) async fn whole(&mut self, clients: &Shared) -> Result<(), CliError> {
        let begin = Clock.now();
        let mut deadline = begin + WHOLE_WITHIN * self.time_scale();
        loop {
            let cluster = self.processes.status().await;
            let followed = clients.follow(&cluster).await;
            if self.is_whole(&cluster) {
                return followed;
            }
            self.check_running()?;
            // Repeated pauses demote a server, which can rejoin only after its backoff.
            if has_demoted_server(&cluster) && Clock.now() < begin + DEMOTED_MAX * self.time_scale() {
                deadline = Clock.now() + WHOLE_WITHIN * self.time_scale();
            }
            if Clock.now() >= deadline {
                return Err(self.not_whole(&cluster, Clock.now().since(begin)));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Returns whether a server is demoted. That can begin some seconds after a fault, when the cluster was already whole.
    pub(super) async fn has_demoted_server(&self) -> bool {
        has_demoted_server(&self.processes.status().await)
    }

    /// Fails if a server's process has exited.
    pub(super) fn check_running(&mut self) -> Result<(), CliError> {
        let Some(dead) = self.processes.states().into_iter().find(|state| state.ended.is_some()) else { return Ok(()) };
        let (name, how) = (&dead.info.name, dead.ended.as_deref().unwrap_or_default());
        let tail = self.processes.log_tail(name);
        Err(CliError::new(format!("server {name} exited unexpectedly ({how}); the end of its log:\n{tail}")))
    }

    fn is_whole(&self, cluster: &ClusterStatus) -> bool {
        let count = self.servers.len();
        let serves_all = cluster.servers.iter().all(|server| server.state == UP);
        let has_all = cluster.stars.iter().all(|star| star.members.len() == count && star.on_the_way() == 0);
        serves_all
            && has_all
            && !has_demoted_server(cluster)
            && cluster.servers.len() >= count * self.writers
            && !cluster.stars.is_empty()
    }

    fn not_whole(&self, cluster: &ClusterStatus, waited: Duration) -> CliError {
        let servers: Vec<String> =
            cluster.servers.iter().map(|server| format!("{} {}", server.name, server.state)).collect();
        let stars: Vec<String> = cluster
            .stars
            .iter()
            .filter(|star| star.members.len() < self.servers.len() || star.on_the_way() > 0)
            .map(|star| {
                let (members, joining, learners) =
                    (star.members.join(""), star.joining.join(""), star.learners.join(""));
                format!("shard {}: members {members}, joining {joining:?}, learners {learners:?}", star.id)
            })
            .collect();
        let seconds = waited.as_secs();
        CliError::new(format!(
            "the cluster has not recovered {seconds} s after the fault ended: {}; {}",
            servers.join(", "),
            stars.join("; ")
        ))
    }
}
