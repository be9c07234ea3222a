//! `star chaos`: breaks a cluster of its own again and again under load, and proves from what the clients saw that no
//! acknowledged write was lost and no read was stale.

mod busy;
mod clients;
mod cluster;
mod disk;
mod faults;
mod gaps;
mod membership;
mod power;
mod power_disk;
mod process_reader;
mod record;
mod redis;
mod report;
mod s3;
mod shared;
mod sites;
mod snapshots;
mod starts;
mod status;
mod verdict;

use std::{
    fs::File,
    io::BufWriter,
    path::{Path, PathBuf},
    rc::Rc,
    time::Duration,
};

use clap::{Args, ValueEnum};
use clients::Clients;
use cluster::Cluster;
use disk::JournalDisks;
use faults::{Chaos, Kind};
use report::{ChaosReport, Report};
use rustix::process::Signal;
use s3::{S3Report, S3Run};
use serde::Serialize;
use shared::Shared;
use star_bench::KEY_PREFIX;
use star_cli::{
    args::GlobalArgs,
    connection,
    error::{CliError, CliResult, Exit},
    output,
    signals::Signals,
};
use star_core::{Clock, config::Config};
use star_history::random::Random;
use tokio::task::LocalSet;
use verdict::{FIRST_LAST_READER, Verdict};

use crate::keys;

const EXAMPLES: &str = "\
Examples:
  star chaos                                  one minute of the default faults, on five servers
  star chaos --seconds 600 --control redis --faults kill,control
  star chaos --faults all,again,staggered     do all objects survive when every server is killed?
  star chaos --faults power --failures 200    does every acknowledged write survive a power failure?
  star chaos --faults power --set journal.sync=soon   are only the writes of the last 0.1 s lost?
  star chaos --faults wipe,replace,resize     does the cluster survive lost disks and new members?
  star chaos --little-memory                  the default faults, with most values evicted to disk
  star chaos --faults busy --busy-seconds 60  does an overloaded server stay in its views?
  star chaos --tls                            the default faults, with TLS and client keys
  star chaos --s3                             are S3 requests through several gateways linearizable too?
  star chaos --set server.writers=2           the default faults, with two write threads per process
  star chaos --servers 3 --round-trips 20,110,250   the default faults, across three distant sites
  star chaos --servers 3 --status             does `star status` report what clients experience?
  star chaos --status slow,gateway            the same, with only these faults
  star chaos --status size,one-way,thin       do writes recover from faults of the network?
Clients continuously write, delete, compare-and-set and read on all servers, over TCP and from shared memory.
Meanwhile servers are killed (one, two or all at once), paused until their lease expires, disconnected and restarted,
and the control plane is interrupted. After each fault, the run waits until every server has recovered.
The servers keep journals, unless --memory-only is given.
With the fault `power` the journals are on a temporary file system. All servers lose power at once, which discards
their memory and all unsynced data. Every server must then recover every object.
Finally the run reads every key on every server, and checks the history of all clients for linearizability.
Exit code 1: a write was lost, a read was stale, or the cluster did not recover; the history and the logs are kept.
With --status, a client uses every star and S3 gateway, and counts the copies. Each fault takes one or two minutes.
Trouble is a failed request, writes that keep waiting, or a missing copy. The exit code is 1 if the status says
\"All is well\" after 15 s of trouble, if it reports trouble 60 s after a repair, or if a fault has no effect.
It is also 1 if a write fails after a fault at one server has lasted 30 s, although enough other servers remain.";

/// About so long a fault takes, with healing and the rest after it.
const FAULT_TAKES: Duration = Duration::from_secs(4);
const DEFAULT_FAULTS: &str = "kill,stop,link,rolling,control,all,again,staggered,paused,restart";

/// Where the control plane is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ControlArg {
    /// In the servers
    Embedded,
    /// In a temporary Redis server
    Redis,
}

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
#[allow(clippy::struct_excessive_bools, reason = "they are flags")]
pub(crate) struct ChaosArgs {
    /// How long to inject faults; recovery and checking take a little longer. With --status: the least time of each fault from which
    /// writes must recover
    #[arg(long, default_value_t = 60, value_parser = star_core::config::units::whole_seconds_in(1..=7 * 86_400))]
    seconds: u64,
    /// Stop after this many faults, however long that takes
    #[arg(long, value_name = "COUNT", conflicts_with = "seconds", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    failures: Option<u64>,
    /// How many servers to start
    #[arg(long, value_name = "COUNT", default_value_t = 5, value_parser = clap::value_parser!(u16).range(2..=16))]
    servers: u16,
    /// Where the control plane is
    #[arg(long, value_name = "WHERE", default_value = "embedded")]
    control: ControlArg,
    /// The kinds of faults to inject
    #[arg(long, value_name = "KINDS", value_delimiter = ',', default_value = DEFAULT_FAULTS)]
    faults: Vec<Kind>,
    /// Run without journals: objects are only in shared memory
    #[arg(long, conflicts_with = "little_memory")]
    memory_only: bool,
    /// Give servers so little memory that most large values are evicted to disk
    #[arg(long)]
    little_memory: bool,
    /// Require TLS and keys. The clients get a key that is limited to their prefixes
    #[arg(long)]
    tls: bool,
    /// Add an S3 gateway for each server, inject faults into the gateways too, and check the history of S3 clients
    #[arg(long, conflicts_with = "little_memory")]
    s3: bool,
    /// Check `star status` instead of the history: inject each of these faults once, and compare the status with what
    /// a client sees. By default all but the network faults, which need root, /dev/net/tun and the package iproute2
    #[arg(
        long, value_name = "FAULTS", value_delimiter = ',', num_args = 0..=1, default_missing_value = status::DEFAULT_FAULTS,
        conflicts_with_all = ["failures", "faults", "memory_only", "little_memory", "s3", "round_trips", "busy_seconds", "history"]
    )]
    status: Vec<status::Fault>,
    /// Round trips in milliseconds between the servers a-b, a-c, b-c, a-d and so on. The lease is twelve times the longest, unless you
    /// set it. Needs root, /dev/net/tun and the package iproute2
    #[arg(long, value_name = "MS", value_delimiter = ',', value_parser = clap::value_parser!(u16).range(1..=1000))]
    round_trips: Vec<u16>,
    /// How long the fault `busy` overloads a server
    #[arg(long, value_name = "SECONDS", default_value_t = 5, value_parser = star_core::config::units::whole_seconds_in(1..=3600))]
    busy_seconds: u64,
    /// The random seed that selects faults and servers. Timing also affects a run, so it does not repeat exactly
    #[arg(long)]
    seed: Option<u64>,
    /// Write the history to this file, one operation per line, for `star check`
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// A library to preload into the servers. For tests: one that disables syncs must make the fault `power` fail
    #[arg(long, value_name = "FILE", hide = true)]
    preload: Option<PathBuf>,
}

impl ChaosArgs {
    /// How long things are broken; an estimate where faults are counted.
    fn time(&self) -> Duration {
        self.failures.map_or(Duration::from_secs(self.seconds), |count| FAULT_TAKES * count as u32)
    }

    fn fills_journal_disks(&self) -> bool {
        self.status.iter().any(|fault| fault.fills_disks())
    }
}

pub(crate) fn run(global: &GlobalArgs, args: &ChaosArgs) -> CliResult {
    if args.faults.iter().any(|kind| kind.changes_members()) {
        if usize::from(args.servers) < membership::SERVERS_MIN {
            let error = CliError::usage("the faults `wipe`, `replace` and `resize` need at least 3 servers");
            return Err(error.hint("raise --servers"));
        }
        if args.faults.contains(&Kind::Disk) {
            let text =
                "the fault `disk` mounts a server's directory, which `wipe`, `replace` and `resize` would delete";
            return Err(CliError::usage(text).hint("use separate runs"));
        }
    }
    if args.faults.contains(&Kind::Power) {
        if args.faults.contains(&Kind::Disk) {
            let text =
                "the faults `power` and `disk` cannot be combined: each needs its own disk for the control plane";
            return Err(CliError::new(text.to_owned()));
        }
        if args.memory_only {
            return Err(CliError::usage("the fault `power` needs journals").hint("omit --memory-only"));
        }
        power_disk::reexec_in_mount_namespace(power_disk::cannot_mount)?;
    }
    if args.fills_journal_disks() {
        power_disk::reexec_in_mount_namespace(JournalDisks::cannot_mount)?;
    }
    let seed = args.seed.unwrap_or_else(|| Clock.now().0 % 1_000_000);
    connection::runtime()?.block_on(async {
        let mut signals = Signals::new()?;
        let (mut cluster, config) = tokio::select! {
            () = signals.next() => return Ok(Exit::Interrupted),
            started = Cluster::start(global, args) => started?,
        };
        let work = LocalSet::new();
        let outcome = tokio::select! {
            () = signals.next() => Ok(None),
            report = work.run_until(run_mode(args, seed, config, &mut cluster)) => report.map(Some),
        };
        // Its clients go before the servers do, so that these need not wait for anybody.
        drop(work);
        // An interrupted fault may have left a server paused.
        (0..cluster.servers.len()).for_each(|server| cluster.processes.signal(server, Signal::CONT));
        if !matches!(&outcome, Ok(None)) && !matches!(&outcome, Ok(Some(report)) if report.passed()) {
            cluster.processes.keep_logs();
        }
        // Redis goes last, so that the servers can give their leases back.
        let Cluster { processes, redis: _redis, sites: _sites, disk, .. } = cluster;
        // What is mounted cannot be removed. The disk that can lose power is in no directory of the servers, and goes after them.
        drop(disk);
        match processes.stop_after(outcome).await? {
            None => {
                output::note("interrupted; all servers are stopped");
                Ok(Exit::Interrupted)
            }
            Some(report) => {
                report.print(global.json)?;
                Ok(if report.passed() { Exit::Done } else { Exit::Error })
            }
        }
    })
}

async fn run_mode(
    args: &ChaosArgs,
    seed: u64,
    config: Config,
    cluster: &mut Cluster,
) -> Result<Box<dyn Report>, CliError> {
    if args.status.is_empty() {
        Ok(Box::new(Box::pin(break_all(args, seed, config, cluster)).await?))
    } else {
        Ok(Box::new(Box::pin(status::run(args, seed, &config, cluster)).await?))
    }
}

/// The work itself, from the servers' start to the verdict.
async fn break_all(
    args: &ChaosArgs,
    seed: u64,
    mut config: Config,
    cluster: &mut Cluster,
) -> Result<ChaosReport, CliError> {
    let status = cluster.processes.ready(|_| {}).await?;
    if args.tls {
        let prefixes = [shared::HOT_PREFIX, shared::STILL_PREFIX, KEY_PREFIX];
        config.client.key_file = keys::add_client_key(&cluster.processes, &prefixes).await?;
    }
    let large_percent = if args.little_memory { 40 } else { 1 };
    let shared = Rc::new(Shared::new(&status, &config, large_percent, cluster.time_scale(), seed).await?);
    for key in &shared.still {
        shared.write_still(key).await?;
    }
    let mut s3 = if args.s3 { Some(S3Run::start(&cluster.processes, args.time(), seed).await?) } else { None };
    let clients = Clients::start(&shared, args.time());
    let mut chaos =
        Chaos { cluster, shared: &shared, random: Random::new(seed), busy_for: Duration::from_secs(args.busy_seconds) };
    let healed = break_for(args, &mut chaos, s3.as_mut()).await;
    if let Err(error) = healed {
        shared.surprise(error.message());
    }
    clients.stop().await;
    let s3 = match s3 {
        Some(s3) => Some(s3.finish(cluster.processes.log_directory()).await?),
        None => None,
    };
    if let Err(error) = read_everything_at_last(cluster, &shared).await {
        shared.surprise(format!("in the final check: {}", error.message()));
    }
    judge(args, seed, cluster, &shared, s3)
}

/// Reads every object at every server. A server that the last fault has demoted gets the time to rejoin.
async fn read_everything_at_last(cluster: &mut Cluster, shared: &Rc<Shared>) -> Result<(), CliError> {
    let result = clients::read_everything(shared, FIRST_LAST_READER).await;
    if result.is_ok() || !cluster.has_demoted_server().await {
        return result;
    }
    cluster.whole(shared).await?;
    clients::read_everything(shared, FIRST_LAST_READER).await
}

/// Has one fault after another; each kind once before any comes again.
async fn break_for(args: &ChaosArgs, chaos: &mut Chaos<'_>, mut s3: Option<&mut S3Run>) -> Result<(), CliError> {
    let end = chaos.shared.now() + args.time();
    let mut had = 0;
    let mut bag: Vec<Kind> = Vec::new();
    chaos.rest(None).await;
    while args.failures.map_or(chaos.shared.now() < end, |count| had < count) {
        if bag.is_empty() {
            bag = args.faults.clone();
        }
        let kind = bag.swap_remove(chaos.random.below(bag.len() as u64) as usize);
        had += 1;
        if output::stderr_is_terminal() {
            let of = args.failures.map_or_default(|count| format!(" {had} of {count}"));
            output::note(format!("{:>7.1} s  {kind:?}{of}", chaos.shared.now().0 as f64 / 1e9));
        }
        match &mut s3 {
            Some(s3) => s3.inject(chaos, kind).await?,
            None => chaos.have(kind).await?,
        }
        chaos.rest(Some(kind)).await;
    }
    Ok(())
}

fn judge(
    args: &ChaosArgs,
    seed: u64,
    cluster: &Cluster,
    shared: &Shared,
    s3: Option<S3Report>,
) -> Result<ChaosReport, CliError> {
    let record = shared.record.borrow();
    if output::stderr_is_terminal() {
        output::note(format!("checking {} operations", output::count(record.history.operations().len() as u64)));
    }
    let verdict = if cluster.syncs_soon && !record.power_failures.is_empty() {
        Verdict::of_bounded_loss(&record.history, &record.power_failures, &record.durable_until)
    } else {
        Verdict::of(&record.history, &record.power_failures)
    };
    let is_clean = verdict.is_clean() && record.surprises.is_empty() && s3.as_ref().is_none_or(S3Report::passed);
    let kept = match &args.history {
        Some(path) => Some(path.clone()),
        None if is_clean => None,
        None => Some(std::env::temp_dir().join(format!("star-chaos-{}.jsonl", std::process::id()))),
    };
    if let Some(path) = &kept {
        write_history(path, shared)
            .map_err(|error| CliError::from(error).context(format!("cannot write {}", path.display())))?;
    }
    let logs = (!is_clean).then(|| cluster.processes.log_directory().clone());
    Ok(ChaosReport::new(args, seed, &record, cluster.snapshots.count(), verdict, kept, logs).with_s3(s3))
}

fn write_history(path: &Path, shared: &Shared) -> std::io::Result<()> {
    shared.record.borrow().history.write(BufWriter::with_capacity(1 << 20, File::create(path)?))
}
