//! `star compare`: the same loads on Star and on other systems, side by side.

mod cells;
mod counts;
mod layout;
mod machines;
mod measure;
mod plot;
mod report;
mod rounds;
mod rows;
mod statistics;
mod table;
mod versions;

use std::path::PathBuf;

use clap::Args;
use star_bench::virtual_time;
use star_cli::{
    args::GlobalArgs,
    connection,
    error::{CliError, CliResult, Exit},
    output, settings,
    signals::Signals,
};

use self::{
    cells::Cells,
    layout::Layouts,
    report::Comparison,
    rows::{ROWS, Row, can_sync},
};
use crate::{
    bench::SystemArg,
    network::{Delay, Rate, Shaping},
    peers::CraqLayout,
};

const EXAMPLES: &str = "\
Examples:
  star compare                                     all installed systems, 3 servers; takes about 30 minutes
  star compare --systems star,redis --rows SET     the rows that begin with SET
  star compare --systems star,redis,etcd --synced  sync writes to disk before they are acknowledged
  star compare --systems star-tls,star,redis-tls   the cost of TLS and keys
  star compare --servers 3,5 --out report          write tables, JSON results and plots to a directory
  star compare --systems star,star-journal,redis   the cost of Star's journal, without a disk
  star compare --systems star,craq --apart --link-delay 1ms
                                                   Star and CRAQ, with a delay between the servers
  star compare --systems star,craq --craq-layouts single,mesh --apart --link-rate 200mbit
                                                   the same on rate-limited links
  star compare --systems star,craq --virtual-time  the same with a modelled machine for each server
Without --synced, Star runs without a journal, as Redis and CRAQ do.
Like Star's own, clients write small values to the key's `leader`, and large ones to all servers in turn (`rotating`). Beside CRAQ,
Star counts with its best placement: one of those, all requests at each client's `nearest` server, or all at the leader (`hub`).
All systems run on temporary servers, and each gets one slice of load in each round. A row is repeated until the 95 % interval
of each ratio is within 10 %. The tables say where it is not. Rates are medians, and a ratio is the geometric mean of each
round's ratio, so the two can disagree within the interval. `leader / tail` names Star's placement and CRAQ's layout.
With several cores, the load generator gets a dedicated one. Systems that are not installed are skipped with a warning. If a
system fails, the others continue, and the command ends with the cause and exit code 1.
The table of costs counts the messages and bytes of the whole machine, or with --apart those of the load generator. The next
table counts only messages between servers. System calls are counted in a separate slice, which needs root.
Ctrl-C stops the run and prints the results so far.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CompareArgs {
    /// The systems to measure, in the order of the table; ratios compare the first with the others
    #[arg(long, value_delimiter = ',', default_value = "star,craq,raft,etcd,redis,valkey,nats,memcached")]
    systems: Vec<SystemArg>,
    /// The cluster sizes to measure
    #[arg(
        long, value_name = "COUNT,…", value_delimiter = ',', default_value = "3",
        value_parser = clap::value_parser!(u16).range(1..=9)
    )]
    servers: Vec<u16>,
    /// The length of a slice: how long to measure one system in one round
    #[arg(long, default_value_t = 0.5, value_parser = star_core::config::units::seconds_in(0.1..=3600.0))]
    seconds: f64,
    /// Run exactly this many rounds of each row, however precise its ratios are
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=99))]
    rounds: Option<u16>,
    /// End a row after this many rounds, even if its ratios are not precise
    #[arg(
        long, value_name = "COUNT", default_value_t = 30, conflicts_with = "rounds",
        value_parser = clap::value_parser!(u16).range(1..=999)
    )]
    rounds_max: u16,
    /// Sync writes to disk before they are acknowledged, in every row. Star and Redis then wait for the disks of all servers. etcd
    /// and the Raft store always wait for a majority's disks. The other systems do not sync
    #[arg(long)]
    synced: bool,
    /// Run each server in its own network namespace, so that traffic between servers crosses network interfaces, as between
    /// machines. Needs root
    #[arg(long, group = "machines")]
    apart: bool,
    /// Run Star and CRAQ in one thread, and advance only each server's own clock by its CPU time, as if each had a machine. Delays
    /// (50 µs by default), interfaces (10gbit) and wake-ups are modelled. --seconds then counts CPU time
    #[arg(long, group = "machines", conflicts_with_all = ["synced", "link_rate"])]
    virtual_time: bool,
    /// With --apart: connect each pair of servers by a link with this rate in each direction, such as 200mbit. Clients are not limited
    #[arg(long, value_name = "RATE", requires = "apart", conflicts_with = "interface_rate")]
    link_rate: Option<Rate>,
    /// With --apart or --virtual-time: limit each server's interface to this rate in each direction, for servers and clients together
    #[arg(long, value_name = "RATE", requires = "machines")]
    interface_rate: Option<Rate>,
    /// With --apart or --virtual-time: delay each packet between two servers by this time, such as 0.25ms. It does not apply to
    /// clients. With --apart, it needs /dev/net/tun
    #[arg(long, value_name = "TIME", requires = "machines", conflicts_with = "link_rate")]
    link_delay: Option<Delay>,
    /// The chain layouts in which CRAQ is measured. Each row shows and names the best. Of layouts that give a row the same load,
    /// only the first is measured
    #[arg(long, value_name = "LAYOUT,…", value_delimiter = ',', default_value = "single,nearest,tail")]
    craq_layouts: Vec<CraqLayout>,
    /// Measure only the rows whose name starts with PREFIX; may be repeated
    #[arg(long, value_name = "PREFIX")]
    rows: Vec<String>,
    /// Write the tables, JSON results and plots to this directory
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

impl CompareArgs {
    /// Refuses the combinations that `clap` cannot describe.
    fn check(&self) -> Result<(), CliError> {
        if self.apart && self.link_delay.is_some() && self.interface_rate.is_some() {
            return Err(CliError::usage("--apart takes either --link-delay or --interface-rate")
                .hint("--virtual-time takes both"));
        }
        let is_modelled = |system: &SystemArg| matches!(system, SystemArg::Star | SystemArg::Craq);
        let has_one_chain = |layout: &CraqLayout| layout.has_chains_of(CraqLayout::Single);
        if self.virtual_time && !(self.systems.iter().all(is_modelled) && self.craq_layouts.iter().all(has_one_chain)) {
            return Err(CliError::usage("--virtual-time runs only Star, and CRAQ with one chain")
                .hint("use --systems star,craq and the default of --craq-layouts"));
        }
        Ok(())
    }

    fn virtual_network(&self) -> Option<virtual_time::Network> {
        self.virtual_time.then(|| virtual_time::Network {
            delay: self.link_delay.unwrap_or(Delay::NEARBY).duration(),
            bytes_per_second: self.interface_rate.unwrap_or(Rate::TEN_GIGABITS).bytes_per_second(),
        })
    }

    fn shaping(&self) -> Option<Shaping> {
        let rate = self.link_rate.map(Shaping::LinkRate).or(self.interface_rate.map(Shaping::InterfaceRate));
        rate.or(self.link_delay.map(Shaping::Delay))
    }

    /// Returns the clusters to start for a system, each with the layouts that it serves.
    fn clusters(&self, system: SystemArg) -> Vec<Layouts> {
        if system != SystemArg::Craq {
            let is_star_beside_craq = system.peer().is_none() && self.systems.contains(&SystemArg::Craq);
            return vec![if is_star_beside_craq { Layouts::Star } else { Layouts::Unnamed }];
        }
        let mut clusters: Vec<Vec<CraqLayout>> = Vec::new();
        for &layout in &self.craq_layouts {
            match clusters.iter_mut().find(|cluster| cluster[0].has_chains_of(layout)) {
                Some(cluster) => cluster.push(layout),
                None => clusters.push(vec![layout]),
            }
        }
        clusters.into_iter().map(Layouts::Craq).collect()
    }
}

pub(crate) fn run(global: &GlobalArgs, args: &CompareArgs) -> CliResult {
    args.check()?;
    let available: Vec<Row> = ROWS.into_iter().filter(|row| !args.virtual_time || row.fits_virtual_time()).collect();
    let is_wanted = |row: &Row| args.rows.is_empty() || args.rows.iter().any(|prefix| row.matches(prefix));
    let rows: Vec<Row> = available.iter().copied().filter(is_wanted).collect();
    let unknown = args.rows.iter().filter(|prefix| !available.iter().any(|row| row.matches(prefix)));
    let unknown: Vec<String> = unknown.map(|prefix| format!("{prefix:?}")).collect();
    if !unknown.is_empty() {
        let names: Vec<&str> = available.iter().map(|row| row.name).collect();
        return Err(CliError::usage(format!("no row begins with {}", unknown.join(" or ")))
            .hint(format!("the rows are: {}", names.join("; "))));
    }
    if let Some(directory) = &args.out {
        // Now, not after a quarter of an hour.
        report::make(directory)?;
    }
    // An invalid configuration is a usage error, not a failure of each system.
    settings::load(global)?;
    for system in args.systems.iter().filter(|system| args.synced && !can_sync(**system)) {
        output::note(format!(
            "warning: {} syncs nothing to a disk, even with --synced, so it does less work",
            system.name()
        ));
    }
    let mut comparison = planned(global, args, rows);
    let outcome = connection::runtime()?.block_on(async {
        let mut signals = Signals::new()?;
        tokio::select! {
            () = signals.next() => Ok(Exit::Interrupted),
            outcome = rounds::run(global, args, &mut comparison) => outcome.map(|()| Exit::Done),
        }
    });
    comparison.is_finished = matches!(outcome, Ok(Exit::Done));
    if matches!(outcome, Ok(Exit::Interrupted)) {
        output::note(format!(
            "interrupted{}",
            if comparison.cells.is_empty() { " before the first result" } else { "" }
        ));
    }
    // What took so long is not thrown away because there is no more of it.
    if (comparison.is_finished && comparison.failures.is_empty()) || !comparison.cells.is_empty() {
        show(global, args, &comparison)?;
    }
    if comparison.failures.is_empty() {
        return outcome;
    }
    comparison.failures.extend(outcome.err().map(|error| error.message()));
    Err(CliError::new(comparison.failures.join("\n")))
}

fn show(global: &GlobalArgs, args: &CompareArgs, comparison: &Comparison) -> Result<(), CliError> {
    if global.json {
        output::json_line(&comparison.cells)?;
    } else {
        output::line(comparison.text())?;
    }
    if let Some(directory) = &args.out {
        comparison.write(directory)?;
        output::note(format!("written to {}", directory.display()));
    }
    Ok(())
}

fn describe_model(network: virtual_time::Network) -> String {
    format!(
        "Virtual time: the protocols, codec, store and system calls are real, under a thin server loop without reader threads.\n\
         Modelled are {:?} of delay between servers, 50µs to clients, interfaces of {} Mbit/s, and wake-ups of 5µs.",
        network.delay,
        network.bytes_per_second / 125_000
    )
}

/// What is to be measured; no figures yet.
fn planned(global: &GlobalArgs, args: &CompareArgs, rows: Vec<Row>) -> Comparison {
    let (mut systems, mut servers) = (args.systems.clone(), args.servers.clone());
    systems.dedup();
    servers.sort_unstable();
    servers.dedup();
    let rounds =
        args.rounds.map_or_else(|| format!(" --rounds-max {}", args.rounds_max), |all| format!(" --rounds {all}"));
    let flags = [(args.synced, " --synced"), (args.apart, " --apart"), (args.virtual_time, " --virtual-time")];
    let flags = flags.into_iter().filter(|(is_given, _)| *is_given).map(|(_, flag)| flag.to_owned());
    let quoted = |flag: &str, value: &str| format!(" {flag} '{}'", value.replace('\'', r"'\''"));
    let layouts: Vec<&str> = args.craq_layouts.iter().map(|layout| layout.name()).collect();
    let flags = [rounds, format!(" --seconds {}", args.seconds)]
        .into_iter()
        .chain(flags)
        .chain(args.link_delay.map(|delay| format!(" --link-delay {delay}")))
        .chain(args.link_rate.map(|rate| format!(" --link-rate {rate}")))
        .chain(args.interface_rate.map(|rate| format!(" --interface-rate {rate}")))
        .chain(systems.contains(&SystemArg::Craq).then(|| format!(" --craq-layouts {}", layouts.join(","))))
        .chain(args.rows.iter().map(|prefix| quoted("--rows", prefix)))
        // Reports get published, and a URL may hold a password.
        .chain(
            global
                .overrides
                .iter()
                .filter(|(key, _)| !key.contains("url"))
                .map(|(key, value)| quoted("--set", &format!("{key}={value}"))),
        )
        .collect();
    let versions = versions::describe(&systems);
    Comparison {
        rows,
        systems,
        servers,
        flags,
        versions,
        cells: Cells::default(),
        is_finished: false,
        has_delay: args.apart && args.link_delay.is_some(),
        model: args.virtual_network().map(describe_model),
        failures: Vec::new(),
    }
}
