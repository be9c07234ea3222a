//! `sim`: runs the simulator over many seeds, or over one with every event shown.

mod progress;

use std::{ops::Range, path::PathBuf, process::ExitCode};

use star_sim::{
    campaign::{Bug, Campaign, Mode},
    world::Trace,
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str = "\
sim: runs the Star protocol in a deterministic simulation, injects faults, and checks invariants and linearizability

  --seeds A..B    run the seeds from A to B, without B; a number alone is 0..B (default 0..1000)
  --seed N        run one seed
  --trace         print every event of that seed
  --jobs N        cores to use (default: all)
  --resume FILE   save the progress in FILE, and resume from it; the run starts over if FILE is from another build, or
                  has other options or another first seed
  --servers N     servers (default: 2 to 5, from the seed)
  --steps N       inputs until all faults end (default: from the seed)
  --mode NAME     faults in addition to link faults: links (none, the default), turnover (leader changes),
                  churn (also crashes, stops, pauses longer than a lease, long control-plane outages), loss (also
                  the last copy of a star lost, the control plane rolled back or emptied), kills (as
                  churn, and all servers are killed at once, but their stores stay), slow (as churn, with more slow links,
                  which values are routed around)
  --journals      servers have journals on disk, and power fails (the default)
  --no-journals   servers keep their objects in memory only
  --no-damage     no disk is damaged or left unmounted while it may have the last copy
  --holes         most damage is holes in the snapshots of starting servers, which they must merge
  --soon          servers acknowledge before they sync: a machine that fails loses the last writes
  --backups       a server's journal is sometimes replaced by an older backup
  --laps          batches take a lap through the members under the least load
  --late          some messages arrive out of order, as after a broken connection
  --restart-joins joins have so short a timeout that they often start again
  --moves         a star has fewer replicas than there are servers, often moves, and is dropped by its former members
  --parallel-moves  several stars move at once, and one server has space for few of them
  --settings      the servers' files have different values of replicas, and an operator changes the cluster's value
  --witness       one more server is a witness, which must never get a star or count as a copy
  --min-copies    with three or more replicas, every acknowledged write must be on two servers
  --lose-disk     as --min-copies, and one disk is destroyed, mostly that of a shard's only holder; no acknowledged write may be lost
  --sick          one server is slow or keeps losing its lease; in the mode links nothing else breaks, and writes must recover
  --disaster      some servers and the control plane's majority are lost, and the others recover from an old cluster
                  document; the control plane's voters change too, and no disk is damaged
  --objects       clients upload objects in chunks, stall and die, and give objects lifetimes; wall clocks are wrong,
                  values are damaged, and stores are small
  --updates       as --objects, with increments, new lifetimes, writes that keep attributes, and deletes in batches
  --cold-keys     keys are only on disk until a server asks for them
  --changes       clients follow watches and feeds, and the change logs are small
  --mixed         each seed draws further flags from those above, and may run without journals or damage
  --bug NAME      plant a bug, to check that it is detected

Exit code 0: no seed failed; 1: a seed failed (the output has the command that replays it); 2: invalid usage.";

struct Options {
    campaign: Campaign,
    seeds: Range<u64>,
    trace: bool,
    jobs: usize,
    resume: Option<PathBuf>,
}

fn main() -> ExitCode {
    let options = match options(std::env::args().skip(1)) {
        Ok(options) => options,
        Err(why) => {
            eprintln!("{why}\n\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    if options.trace { show(&options) } else { run_all(options) }
}

/// Runs the first seed with every event shown.
fn show(options: &Options) -> ExitCode {
    let seed = options.seeds.start;
    let out = Box::new(std::io::BufWriter::new(std::io::stdout()));
    let run = options.campaign.run_traced(seed, Trace::to(out));
    match run {
        Ok(summary) => {
            eprintln!("seed {seed}: no failure, trace hash {:016x}", summary.digest);
            ExitCode::SUCCESS
        }
        Err(failure) => {
            eprintln!("seed {seed} fails {failure}");
            ExitCode::FAILURE
        }
    }
}

fn run_all(options: Options) -> ExitCode {
    let Options { campaign, seeds, jobs, resume, .. } = options;
    let mut run = progress::Run::begin(&campaign, seeds, resume);
    match run.reached.clone().go_on(&campaign, run.end, jobs, |reached| run.note(reached)) {
        Ok(_) => {
            run.finish();
            ExitCode::SUCCESS
        }
        Err(failed) => {
            let seed = failed.seed;
            eprintln!("\nseed {seed} fails {}\nrun it again: {}", failed.failure, campaign.replay(seed));
            ExitCode::FAILURE
        }
    }
}

fn options(mut words: impl Iterator<Item = String>) -> Result<Options, String> {
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    let mut options = Options {
        campaign: Campaign { journals: true, damage: true, ..Campaign::default() },
        seeds: 0..1000,
        trace: false,
        jobs,
        resume: None,
    };
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or_else(|| format!("{word} needs a value"));
        match word.as_str() {
            "--seeds" => options.seeds = range(&value()?)?,
            "--seed" => {
                let seed: u64 = number(&value()?)?;
                options.seeds = seed..seed + 1;
            }
            "--trace" => options.trace = true,
            "--jobs" => {
                options.jobs = number(&value()?)?;
                if options.jobs == 0 {
                    return Err("--jobs must be at least 1".into());
                }
            }
            "--resume" => options.resume = Some(value()?.into()),
            "--servers" => {
                let servers: u16 = number(&value()?)?;
                if !(1..=26).contains(&servers) {
                    return Err(format!("--servers must be 1 to 26, not {servers}"));
                }
                options.campaign.servers = Some(servers);
            }
            "--steps" => options.campaign.steps = Some(number(&value()?)?),
            "--mode" => {
                let name = value()?;
                let mode = Mode::ALL.into_iter().find(|mode| mode.name() == name);
                options.campaign.mode = mode.ok_or("--mode must be links, turnover, churn, loss, kills or slow")?;
            }
            "--journals" => options.campaign.journals = true,
            "--no-journals" => options.campaign.journals = false,
            "--no-damage" => options.campaign.damage = false,
            "--soon" => (options.campaign.journals, options.campaign.soon) = (true, true),
            "--holes" => options.campaign.holes = true,
            "--laps" => options.campaign.laps = true,
            "--disaster" => options.campaign.disaster = true,
            "--objects" => options.campaign.objects = true,
            "--updates" => options.campaign.updates = true,
            "--cold-keys" => options.campaign.cold_keys = true,
            "--changes" => options.campaign.changes = true,
            "--mixed" => options.campaign.mixed = true,
            "--parallel-moves" => options.campaign.parallel_moves = true,
            "--moves" => options.campaign.moves = true,
            "--settings" => options.campaign.settings = true,
            "--lose-disk" => options.campaign.lose_disk = true,
            "--min-copies" => options.campaign.min_copies = true,
            "--sick" => options.campaign.sick = true,
            "--witness" => options.campaign.witness = true,
            "--late" => options.campaign.late = true,
            "--restart-joins" => options.campaign.restart_joins = true,
            "--backups" => (options.campaign.journals, options.campaign.backups) = (true, true),
            "--bug" => {
                let name = value()?;
                let bug = Bug::all().find(|bug| bug.name() == name);
                let names = || Bug::all().map(Bug::name).collect::<Vec<_>>().join(", ");
                options.campaign.bug = Some(bug.ok_or_else(|| format!("--bug must be one of {}", names()))?);
            }
            _ => return Err(format!("{word} is not an option")),
        }
    }
    if options.trace && options.seeds.end - options.seeds.start != 1 {
        return Err("--trace shows one seed: give it with --seed".into());
    }
    Ok(options)
}

fn range(text: &str) -> Result<Range<u64>, String> {
    let (start, end) = text.split_once("..").unwrap_or(("0", text));
    let (start, end) = (number(start)?, number(end)?);
    if start < end { Ok(start..end) } else { Err(format!("--seeds {text} is an empty range")) }
}

fn number<N: std::str::FromStr>(text: &str) -> Result<N, String> {
    text.parse().map_err(|_| format!("{text:?} is not a number, or is out of range"))
}
