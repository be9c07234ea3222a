//! `star bench`: a load, measured.

mod history;
mod report;

use std::{path::PathBuf, time::Duration};

use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use star_bench::{BenchError, Distribution, KEY_PREFIX, Options, Progress, Report, Security, System, Target};
use star_cli::{
    args::{GlobalArgs, TransportArg},
    connection,
    error::{CliError, CliResult, Exit},
    output, settings,
    signals::Signals,
    status::{self, ClusterStatus, StarLine},
};
use star_core::{config::units, security::Credentials, status::ServerStatus};
use star_demo::processes::{Host, OwnCluster, Plan, Processes};
use star_objstore::Reader;

use crate::{
    keys,
    peers::{CraqLayout, Group, Peer, Wanted},
};

const EXAMPLES: &str = "\
Examples:
  star bench                                            95 % reads, 64 clients, 10 s
  star bench --read-share 0 --clients 8 --pipeline 32   writes only, 256 in flight
  star bench --rate 20000 --transport tcp               open loop: 20,000 a second, even if a server stalls
  star bench --transport tcp --keys 1000 --distribution zipf
  star bench --seconds 5 --history run.jsonl && star check run.jsonl
  star bench --tls --transport tcp                      a temporary cluster with TLS and keys
  star bench --system redis --read-share 0              the same workload on another system
With auto and shm, clients read from the shared memory of local servers when possible.
The keys key-00000000, key-00000001 … are written once before the load.
If the running cluster requires keys, use one that may write under `key-`.";

/// The shortest values of a load that is recorded.
const RECORDED_BYTES_MIN: usize = 24;
/// How long to wait for a running cluster to answer.
const LOOK_WITHIN: Duration = Duration::from_millis(1500);

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct BenchArgs {
    /// The system to measure
    #[arg(long, default_value = "star")]
    system: SystemArg,
    /// The size of the temporary cluster that is started if none is running
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=64))]
    servers: u16,
    /// How long to measure
    #[arg(long, default_value_t = 10.0, value_parser = seconds)]
    seconds: f64,
    /// The number of clients, each with its own connection
    #[arg(long, value_name = "COUNT", default_value_t = 64)]
    clients: usize,
    /// Requests in flight per client
    #[arg(long, value_name = "COUNT", default_value_t = 1)]
    pipeline: usize,
    /// Run an open loop: schedule this many operations per second in total, regardless of responses. Latency counts from the
    /// scheduled time. At most --clients times --pipeline operations are in flight; the rest wait [default: a closed loop,
    /// in which each response triggers the next request]
    #[arg(long, value_name = "OPS_PER_SECOND", value_parser = rate, allow_negative_numbers = true)]
    rate: Option<f64>,
    /// The share of reads, 0 to 1
    #[arg(long, value_name = "SHARE", default_value_t = 0.95, value_parser = share)]
    read_share: f64,
    /// The number of distinct keys
    #[arg(long, value_name = "COUNT", default_value_t = 10_000)]
    keys: u64,
    /// How keys are chosen
    #[arg(long, default_value = "uniform")]
    distribution: DistributionArg,
    /// The length of each value, in bytes or with a unit
    #[arg(long, value_name = "BYTES", default_value_t = 100, value_parser = size)]
    value_size: usize,
    /// The transport for reads
    #[arg(long, value_name = "WAY", default_value = "auto")]
    transport: TransportArg,
    /// Which server a write goes to
    #[arg(long, value_name = "WHICH", default_value = "auto")]
    writes_to: WritesTo,
    /// Write every operation to this file, for `star check`
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// Start temporary servers even if a cluster is running, so that the load overwrites none of its keys
    #[arg(long)]
    temporary: bool,
    /// Start temporary servers that require TLS and a client key; for Redis, TLS and a password
    #[arg(long)]
    tls: bool,
}

impl BenchArgs {
    /// Returns the system that `--system` and `--tls` select together.
    fn system(&self) -> Result<SystemArg, CliError> {
        match self.system.without_tls() {
            _ if !self.tls => Ok(self.system),
            SystemArg::Star => Ok(SystemArg::StarTls),
            SystemArg::Redis => Ok(SystemArg::RedisTls),
            _ => Err(CliError::usage("--tls works only with --system star or redis")),
        }
    }
}

/// The systems that can be measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum SystemArg {
    /// Star replication
    Star,
    /// Star with TLS on every connection, and a client key that is limited to a prefix
    StarTls,
    /// Star with a journal on the memory file system of its stores, which shows the journal's cost without a disk
    StarJournal,
    /// CRAQ, with the same network and storage code as Star
    Craq,
    /// A key-value store on Raft (openraft), with its log on disk
    Raft,
    /// Redis: each write waits for all replicas; needs the Debian package redis-server
    Redis,
    /// Redis with TLS for clients and replicas, and a password
    RedisTls,
    /// Valkey, measured like Redis; needs the program valkey-server
    Valkey,
    /// etcd through its JSON gateway, with its log on disk; needs the Debian package etcd-server
    Etcd,
    /// A key-value bucket of NATS; needs the Debian package nats-server
    Nats,
    /// One memcached server, without replication; needs the Debian package memcached
    Memcached,
}

impl SystemArg {
    /// Its name as an option.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Star => "star",
            Self::StarTls => "star-tls",
            Self::StarJournal => "star-journal",
            Self::Craq => "craq",
            Self::Raft => "raft",
            Self::Etcd => "etcd",
            Self::Redis => "redis",
            Self::RedisTls => "redis-tls",
            Self::Valkey => "valkey",
            Self::Nats => "nats",
            Self::Memcached => "memcached",
        }
    }

    /// Returns the same system without TLS.
    pub(crate) fn without_tls(self) -> Self {
        match self {
            Self::StarTls => Self::Star,
            Self::RedisTls => Self::Redis,
            other => other,
        }
    }

    /// The system as one that is not Star.
    pub(crate) fn peer(self) -> Option<Peer> {
        match self {
            Self::Star | Self::StarTls | Self::StarJournal => None,
            Self::Craq => Some(Peer::Craq),
            Self::Raft => Some(Peer::Raft),
            Self::Etcd => Some(Peer::Etcd),
            Self::Redis => Some(Peer::Redis),
            Self::RedisTls => Some(Peer::RedisTls),
            Self::Valkey => Some(Peer::Valkey),
            Self::Nats => Some(Peer::Nats),
            Self::Memcached => Some(Peer::Memcached),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum DistributionArg {
    /// All keys are equally likely
    Uniform,
    /// A few hot keys: the k-th key's frequency is proportional to 1/k^0.99
    Zipf,
}

/// Which server the load sends a write to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum WritesTo {
    /// Like Star's clients: the key's leader, or for values over 4 KiB all servers in turn
    Auto,
    /// The key's leader; each client connects to every server
    Leader,
    /// The server that the client is connected to, leader or not
    Any,
}

/// Returns whether Star's clients send values of this length to all servers in turn, and not to the leader.
pub(crate) fn is_large(value_bytes: usize) -> bool {
    value_bytes > star::StarClient::LEADER_VALUE_BYTES_MAX
}

fn seconds(text: &str) -> Result<f64, String> {
    let seconds = units::seconds_in(f64::MIN_POSITIVE..=86_400.0)(text);
    seconds.map_err(|_| "it must be a duration of more than 0 and at most 86400 seconds".to_owned())
}

fn size(text: &str) -> Result<usize, String> {
    units::parse_size(text).map(|bytes| bytes as usize)
}

fn rate(text: &str) -> Result<f64, String> {
    let rate = text.parse().ok().filter(|rate| *rate > 0.0 && *rate <= 1e7);
    rate.ok_or_else(|| "it must be more than 0 and at most 10000000".to_owned())
}

fn share(text: &str) -> Result<f64, String> {
    let share = text.parse().ok().filter(|share| (0.0..=1.0).contains(share));
    share.ok_or_else(|| "it must be between 0 and 1".to_owned())
}

pub(crate) fn run(global: &GlobalArgs, args: &BenchArgs) -> CliResult {
    if args.history.is_some() && args.value_size < RECORDED_BYTES_MIN {
        let text = format!("--history needs values of at least {RECORDED_BYTES_MIN} bytes, so that each is unique");
        return Err(CliError::usage(text).hint(format!("use --value-size {RECORDED_BYTES_MIN} or more")));
    }
    if args.rate.is_some_and(|rate| rate * args.seconds < 1.0) {
        return Err(
            CliError::usage("this --rate schedules no operation within --seconds").hint("increase --rate or --seconds")
        );
    }
    let system = args.system()?;
    let has_tls = system == SystemArg::StarTls;
    if let Some(peer) = system.peer() {
        return connection::runtime()?.block_on(run_peer(global, args, peer));
    }
    connection::runtime()?.block_on(async {
        let mut signals = Signals::new()?;
        let (cluster, own) = match running(global, args, has_tls).await? {
            Some(cluster) => (cluster, None),
            None => {
                let mut own = Processes::start(own_plan(global, args, has_tls)?)?;
                let ready = tokio::select! {
                    () = signals.next() => None,
                    ready = own.ready(|_| {}) => Some(ready),
                };
                match ready {
                    Some(Ok(cluster)) => (cluster, Some(own)),
                    Some(Err(error)) => return own.stop_after(Err(error)).await,
                    None => return own.stop_after(Ok(Exit::Interrupted)).await,
                }
            }
        };
        let outcome = tokio::select! {
            () = signals.next() => Ok(Exit::Interrupted),
            outcome = measure(global, args, &cluster, own.as_ref(), has_tls) => outcome,
        };
        match own {
            Some(own) => own.stop_after(outcome).await,
            None => outcome,
        }
    })
}

/// Measures another system, on servers of its own.
async fn run_peer(global: &GlobalArgs, args: &BenchArgs, peer: Peer) -> CliResult {
    if !global.connect.is_empty() {
        return Err(CliError::usage("--connect works only with --system star")
            .hint("omit --connect: other systems always run on temporary servers"));
    }
    if args.history.is_some() && !peer.is_checkable() {
        return Err(CliError::usage("--history needs a linearizable system that uses Star's client protocol")
            .hint("use --system star, craq or raft"));
    }
    let mut signals = Signals::new()?;
    let work = async {
        let wanted = Wanted {
            hosts: vec![Host::default(); usize::from(args.servers)],
            capacity_bytes: capacity(global, args)?,
            store_directory: settings::load(global)?.store.directory,
            is_synced: false,
            craq_layout: CraqLayout::default(),
        };
        let group = Group::start(peer, &wanted).await?;
        let targets = match args.transport {
            TransportArg::Tcp => group.tcp_targets(),
            TransportArg::Auto => group.targets.clone(),
            TransportArg::Shm => group.mapped_targets(),
        };
        let servers = usize::from(args.servers);
        let (system, security) = (group.system.clone(), group.security.clone());
        let options = Options { system, security, servers, pids: group.pids(), ..options(args, targets) };
        let report = load(args, options).await?;
        print(global, args, &report)?;
        if matches!(peer, Peer::Craq | Peer::Raft) {
            group.stop().await;
        }
        Ok(Exit::Done)
    };
    tokio::select! {
        () = signals.next() => Ok(Exit::Interrupted),
        outcome = work => outcome,
    }
}

/// The cluster that runs already, if one does.
async fn running(global: &GlobalArgs, args: &BenchArgs, has_tls: bool) -> Result<Option<ClusterStatus>, CliError> {
    if args.system == SystemArg::StarJournal {
        global.refuse_connect("bench --system star-journal", "starts its own cluster")?;
        return Ok(None);
    }
    if args.temporary || has_tls {
        global.refuse_connect(if has_tls { "bench --tls" } else { "bench --temporary" }, "starts its own cluster")?;
        return Ok(None);
    }
    let config = settings::load(global)?;
    let known = connection::servers(&global.connect, &config);
    let cluster = status::gather_with(&known, LOOK_WITHIN, &config.client_credentials()).await;
    let asks_all = args.read_share > 0.0 || args.writes_to != WritesTo::Leader;
    if let Some(star) = cluster.unserved_somewhere().filter(|_| asks_all) {
        return Err(CliError::new(format!(
            "not every server serves shard {star}, but this workload sends every key to every server"
        ))
        .hint("measure a cluster with `star server settings --replicas 0` and [server] writers = 1, or --read-share 0 --writes-to leader"));
    }
    if cluster.servers.iter().any(|server| server.state == status::UP) {
        return Ok(Some(cluster));
    }
    // A temporary cluster in its place would hide a missing or wrong key.
    if let Some((name, why)) = cluster.servers.iter().find_map(|server| Some((&server.name, server.error.as_ref()?))) {
        return Err(CliError::new(format!("server {name} refused the connection: {why}"))
            .hint("give a valid key with --key-file, or measure a temporary cluster with --temporary"));
    }
    if global.connect.is_empty() && cluster.servers.iter().all(|server| server.own.is_none()) {
        return Ok(None);
    }
    let states: Vec<String> =
        cluster.servers.iter().map(|server| format!("{} is {}", server.name, server.state)).collect();
    Err(CliError::new(format!("the cluster is not serving: {}", states.join(", ")))
        .hint("start it with `star up`, or measure a temporary cluster with --temporary instead of --connect"))
}

/// A cluster of its own, with room for all keys.
fn own_plan(global: &GlobalArgs, args: &BenchArgs, has_tls: bool) -> Result<Plan, CliError> {
    let has_journal = args.system == SystemArg::StarJournal;
    let mut own = vec![("store.capacity_bytes".to_owned(), capacity(global, args)?.to_string())];
    own.extend(has_journal.then(|| ("journal.sync".to_owned(), "always".to_owned())));
    let mut plan = Plan::own_cluster(global, "bench", usize::from(args.servers), &own)?;
    if has_tls {
        plan.create_key_folder(global)?;
    }
    Ok(if has_journal { plan.with_journals_beside_stores() } else { plan })
}

/// Returns how the load connects to a temporary cluster. With TLS, it gets a new key for its own prefix.
pub(crate) async fn own_security(own: &Processes, has_tls: bool) -> Result<Security, CliError> {
    if !has_tls {
        return Ok(Security::None);
    }
    Ok(Security::Star(Credentials::key_file(keys::add_client_key(own, &[KEY_PREFIX]).await?)))
}

/// Room for all keys, in bytes.
fn capacity(global: &GlobalArgs, args: &BenchArgs) -> Result<u64, CliError> {
    // Twice: while a key is written, the store holds the version before as well.
    let needed = args.keys.saturating_mul(args.value_size as u64 + 256).saturating_mul(2);
    // Other systems need a fixed size, and all get the same.
    let configured = Some(settings::load(global)?.store.capacity_bytes).filter(|bytes| *bytes > 0);
    Ok(needed.max(configured.unwrap_or(512 << 20)))
}

async fn measure(
    global: &GlobalArgs,
    args: &BenchArgs,
    cluster: &ClusterStatus,
    own: Option<&Processes>,
    has_tls: bool,
) -> CliResult {
    let mut options = options(args, targets(args.transport, cluster)?);
    options.pids = local_pids(cluster);
    options.security = match own {
        Some(own) => own_security(own, has_tls).await?,
        None => Security::Star(settings::load(global)?.client_credentials()),
    };
    if args.writes_to == WritesTo::Leader || (args.writes_to == WritesTo::Auto && args.read_share < 1.0) {
        options.leaders = leaders(cluster, &options.targets);
        options.rotates = args.writes_to == WritesTo::Auto && is_large(args.value_size);
    }
    if output::stderr_is_terminal() {
        let whose = if own.is_some() { "a temporary cluster" } else { "the running cluster" };
        output::note(format!("{} servers of {whose}", options.targets.len()));
    }
    let report = load(args, options).await?;
    print(global, args, &report)?;
    Ok(Exit::Done)
}

/// Runs the load, and writes its history if that is wanted.
async fn load(args: &BenchArgs, mut options: Options) -> Result<Report, CliError> {
    let Some(path) = &args.history else { return run_load(options).await };
    // What the keys hold before the load belongs to the history, so it is written and recorded here.
    options.fill = false;
    let initial = history::fill(&options).await?;
    let mut report = run_load(options).await?;
    history::write(path, &initial, &std::mem::take(&mut report.history))?;
    Ok(report)
}

/// Runs a load with its progress shown.
async fn run_load(options: Options) -> Result<Report, CliError> {
    let bar = progress(&options);
    let watching = bar.clone();
    let report = star_bench::run(options, move |progress| show(&watching, progress)).await.map_err(|error| {
        let exit = if matches!(error, BenchError::Options(_)) { Exit::Usage } else { Exit::Error };
        CliError::from(error).exit(exit)
    })?;
    bar.finish_and_clear();
    Ok(report)
}

fn options(args: &BenchArgs, targets: Vec<Target>) -> Options {
    Options {
        system: System::Star,
        security: Security::None,
        servers: targets.len(),
        pids: Vec::new(),
        targets,
        leaders: Vec::new(),
        rotates: false,
        clients: args.clients,
        pipeline: args.pipeline,
        rate: args.rate,
        seconds: args.seconds,
        warm_up_seconds: (args.seconds / 5.0).clamp(0.0, 1.0),
        read_share: args.read_share,
        keys: args.keys,
        distribution: match args.distribution {
            DistributionArg::Uniform => Distribution::Uniform,
            DistributionArg::Zipf => Distribution::Zipf,
        },
        value_bytes: args.value_size,
        fill: true,
        record: args.history.is_some(),
        seed: 1,
    }
}

/// For each star which target leads it; none at all if that is not known of every star.
pub(crate) fn leaders(cluster: &ClusterStatus, targets: &[Target]) -> Vec<usize> {
    let place = |star: &StarLine| {
        let leader = cluster.servers.iter().find(|server| Some(&server.name) == star.leader.as_ref())?;
        targets.iter().position(|target| target.addr == leader.addr)
    };
    cluster.stars.iter().map(place).collect::<Option<_>>().unwrap_or_default()
}

/// The servers that serve, with their mapped stores where reads may go there.
pub(crate) fn targets(transport: TransportArg, cluster: &ClusterStatus) -> Result<Vec<Target>, CliError> {
    let serving = cluster.servers.iter().filter(|server| server.state == status::UP);
    let targets: Vec<Target> = serving
        .map(|server| {
            let store = server.own.as_ref().and_then(ServerStatus::store_path);
            let store = store.filter(|path| transport != TransportArg::Tcp && Reader::open(path).is_ok());
            Target { addr: server.addr.clone(), store: store.map(PathBuf::from) }
        })
        .collect();
    if transport == TransportArg::Shm && targets.iter().any(|target| target.store.is_none()) {
        return Err(CliError::new("cannot open the shared-memory store of every server")
            .hint("use --transport auto, which falls back to TCP"));
    }
    Ok(targets)
}

fn progress(options: &Options) -> ProgressBar {
    if !output::stderr_is_terminal() {
        return ProgressBar::hidden();
    }
    let milliseconds = ((options.seconds + options.warm_up_seconds) * 1e3) as u64;
    let style = ProgressStyle::with_template("{bar:30} {msg}").expect("a template that indicatif knows");
    ProgressBar::new(milliseconds).with_style(style)
}

fn show(bar: &ProgressBar, progress: Progress) {
    bar.set_position((progress.seconds * 1e3) as u64);
    let rate = output::count((progress.ops as f64 / progress.seconds.max(1e-3)) as u64);
    bar.set_message(format!("{:.0} s, {rate} operations/s", progress.seconds));
}

fn print(global: &GlobalArgs, args: &BenchArgs, report: &Report) -> Result<(), CliError> {
    if global.json {
        output::json_line(report)?;
    } else {
        output::line(report::table(report).to_string())?;
        output::line(report::summary(report))?;
        if let Some(path) = &args.history {
            output::line(format!("history: {} (check it with `star check {0}`)", path.display()))?;
        }
    }
    Ok(())
}

/// Returns the processes of all servers; none if one is not known, or they are not all of this machine.
fn local_pids(cluster: &ClusterStatus) -> Vec<u32> {
    let local = cluster.servers.iter().map(|server| server.pid.filter(|_| server.addr.starts_with("127.")));
    let mut pids: Vec<u32> = local.collect::<Option<_>>().unwrap_or_default();
    // Several servers may be one process.
    pids.dedup();
    pids
}
