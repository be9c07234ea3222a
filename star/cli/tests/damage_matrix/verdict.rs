//! Runs one test case (*cell*) of the damage matrix: damages the files, reads all keys from every server, and checks that each response is
//! the latest value or a failure that the damage justifies.

use std::{
    collections::{BTreeMap, BTreeSet},
    thread::sleep,
    time::{Duration, Instant},
};

use serde_json::json;
use star_test_support::{Signal, wait_until};

use crate::damage_matrix::{
    cell::{Cell, Extent, Fault, File, When},
    cluster::{CellCluster, LEASE, TIMEOUT, directory},
    damage::{Damage, Loss, numbered_files},
    holes,
    template::{Template, star_of},
};

/// A refusal is watched for this many leases: the planner waits four before it acts without a server.
const REFUSAL_LEASES: u32 = 6;

/// How many times a server that exits is restarted, as a service manager would.
const RESTARTS: usize = 2;

/// The failures that a cell's damage justifies. Every other key must be served with its latest value.
#[derive(Default)]
struct AllowedFailures<'t> {
    /// Keys without an intact copy, or without one that is provably the latest.
    refused: BTreeSet<&'t str>,
    /// Keys whose latest write left no trace on any server.
    outdated: BTreeSet<&'t str>,
    /// Servers that may refuse to start.
    down: BTreeSet<usize>,
}

impl<'t> AllowedFailures<'t> {
    fn of(template: &'t Template, cell: Cell, damage: &Damage) -> Self {
        let mut allowed = Self::default();
        if cell.has_large_files() && cell.extent == Extent::AllDifferent {
            return allowed;
        }
        let has_plane = |server: &usize| directory(&template.older(), "control", *server).exists();
        let voters = (0..usize::from(cell.servers)).filter(has_plane).count();
        let stops_servers = cell.fault.is_temporary() || cell.file == File::ControlPlane;
        let lacks_majority = stops_servers && 2 * damage.losses.keys().copied().filter(has_plane).count() >= voters;
        for (key, latest) in &template.objects {
            let star = star_of(key);
            let losses: Vec<Option<&Loss>> =
                template.replicas[star].iter().map(|server| damage.losses.get(server)).collect();
            let everywhere = |is_lost: &dyn Fn(&Loss) -> bool| losses.iter().all(|loss| loss.is_some_and(is_lost));
            let is_lost = match (cell.file, cell.fault) {
                // In an orderly stop, any replica may be the last holder. Only its log proves that no later write was committed.
                _ if (cell.fault.is_temporary() || cell.rolls_back_journal()) && cell.when == When::Stopped => {
                    losses.iter().any(Option::is_some)
                }
                _ if stops_servers => everywhere(&|_| true),
                (File::Values, _) => everywhere(&|loss| loss.writes.contains(&latest.write)),
                (File::Snapshot, _) => everywhere(&|loss| loss.star == Some(star)),
                // A batch that no replica can read may block every star that it could belong to.
                (File::NewestLog | File::OlderLog, Fault::MiddleBit) => {
                    let is_near =
                        |write: &u32| everywhere(&|loss| loss.writes.iter().any(|other| other.abs_diff(*write) < 2));
                    losses[0].is_some_and(|loss| loss.writes.iter().any(is_near))
                }
                _ => everywhere(&|_| true),
            };
            if is_lost || lacks_majority {
                allowed.refused.insert(key);
            }
            if everywhere(&|loss| loss.end_from.is_some_and(|from| from <= latest.write)) {
                allowed.outdated.insert(key);
            }
        }
        // One bad value never stops a server.
        if stops_servers || !allowed.refused.is_empty() && cell.file != File::Values {
            allowed.down.extend(damage.losses.keys());
        }
        allowed
    }

    /// Running servers lose their mounts one after another, so a star may be copied to the empty directories in time. If all its
    /// replicas are there, the mounts replace every copy by an older one.
    fn after_undo(template: &'t Template, cell: Cell, cluster: &CellCluster, damaged: &[usize]) -> Self {
        if (cell.when, cell.fault) != (When::Running, Fault::NotMounted) || cell.file == File::ControlPlane {
            return Self::default();
        }
        let serving: Vec<Vec<bool>> = cluster.servers().map(|server| cluster.serving(server)).collect();
        let is_replaced = |key: &&str| {
            let mut replicas = cluster.servers().filter(|server| serving[*server][star_of(key)]).peekable();
            replicas.peek().is_some() && replicas.all(|server| damaged.contains(&server))
        };
        Self { refused: template.objects.keys().map(String::as_str).filter(is_replaced).collect(), ..Self::default() }
    }
}

/// Runs a cell. Returns how it ended, or why it failed.
pub(crate) fn run(template: &Template, cell: Cell, seed: u64) -> Result<String, String> {
    template.reset();
    let mut cluster = CellCluster::new(&template.place, cell);
    if cell.when == When::Running {
        cluster.start_all();
        cluster.await_replicas();
        if cell.file == File::OlderLog {
            write_until_logs_rotate(template, &cluster);
        }
    }
    let mut damage = match cell.fault.hole_bytes() {
        Some(bytes) => holes::inflict(template, cell, seed, bytes),
        None => Damage::inflict(template, cell, seed),
    };
    let allowed = AllowedFailures::of(template, cell, &damage);
    let damaged: Vec<usize> = damage.losses.keys().copied().collect();
    let failed = |phase: &str, why: String| format!("{phase}, with damage at servers {damaged:?}: {why}");
    if cell.when == When::Running {
        watch(template, &mut cluster, &allowed, Duration::ZERO).map_err(|why| failed("while running", why))?;
        cluster.stop_all(Signal::KILL);
        damage.keep_rewritten_planes();
    }
    cluster.start_all();
    let mut outcome = watch(template, &mut cluster, &allowed, LEASE * REFUSAL_LEASES)
        .map_err(|why| failed("after the start", why))?;
    if cell.fault.is_temporary() {
        let allowed = AllowedFailures::after_undo(template, cell, &cluster, &damaged);
        cluster.stop_all(Signal::KILL);
        damage.undo();
        cluster.start_all();
        watch(template, &mut cluster, &allowed, Duration::ZERO).map_err(|why| failed("with the files back", why))?;
        outcome += "; everything served once the files were back";
    }
    if cell.rolls_back_journal() && cell.when == When::Stopped {
        // The way out of such a refusal must find the latest values at the intact replicas.
        let allowed = AllowedFailures { outdated: allowed.outdated, ..AllowedFailures::default() };
        cluster.stop_all(Signal::KILL);
        cluster.start_all_accepting_loss();
        watch(template, &mut cluster, &allowed, Duration::ZERO).map_err(|why| failed("with --lose-objects", why))?;
        outcome += "; everything served with --lose-objects";
    }
    Ok(outcome)
}

/// Overwrites keys of every star until each server has an older log again: the snapshots after a start may have freed all.
fn write_until_logs_rotate(template: &Template, cluster: &CellCluster) {
    let has_older_log = |server| numbered_files(&directory(&template.live(), "journal", server), "log-").len() > 1;
    let mut keys = (0..32).cycle().map(|number| format!("filler-{number}"));
    wait_until("every server has an older log", || {
        let key = keys.next().expect("a cycle has no end");
        let request = json!({"type": "SET", "key": key, "value": ".".repeat(8_000)});
        let is_done = cluster.servers().all(has_older_log);
        if !is_done {
            cluster.servers().for_each(|server| drop(cluster.ask(server, &request)));
        }
        is_done
    });
}

/// Reads all objects until each is served or allowed to fail. If some are refused, it keeps reading for `refusals_for`.
fn watch(
    template: &Template,
    cluster: &mut CellCluster,
    allowed: &AllowedFailures<'_>,
    refusals_for: Duration,
) -> Result<String, String> {
    let begin = Instant::now();
    let mut exits = vec![0; cluster.servers().len()];
    loop {
        for server in cluster.servers() {
            let Some(status) = cluster.take_exit(server) else { continue };
            if status.code().is_none_or(|code| code == 0 || code == 101)
                || !template.place.log(&template.place.names[server]).contains("error")
            {
                return Err(format!("server {server} exited without an error message: {status}"));
            }
            exits[server] += 1;
            if exits[server] <= RESTARTS {
                cluster.start(server);
            } else if !allowed.down.contains(&server) {
                return Err(format!("server {server} does not start"));
            }
        }
        let round = read_all(template, cluster, allowed)?;
        let is_settled = round.refused == 0 || begin.elapsed() >= refusals_for;
        match round.pending {
            None if is_settled && round.refused == 0 => return Ok("everything served".to_owned()),
            None if is_settled => return Ok(format!("{} of {} keys refused", round.refused, template.objects.len())),
            Some(problem) if begin.elapsed() > TIMEOUT => return Err(problem),
            _ => sleep(Duration::from_millis(200)),
        }
    }
}

/// The result of reading everything once.
struct Round {
    /// Keys that are refused, and allowed to be.
    refused: usize,
    /// A problem that must disappear before the timeout.
    pending: Option<String>,
}

/// Reads every key at every server. A wrong answer is an error.
fn read_all(template: &Template, cluster: &CellCluster, allowed: &AllowedFailures<'_>) -> Result<Round, String> {
    let keys: Vec<&str> = template.objects.keys().map(String::as_str).collect();
    let mut served = BTreeSet::new();
    let mut refusals = BTreeMap::new();
    let mut pending = None;
    for server in cluster.servers().filter(|server| cluster.is_running(*server)) {
        let serving = cluster.serving(server);
        if !serving.contains(&true) && allowed.refused.is_empty() && allowed.down.is_empty() {
            pending = Some(format!("server {server} serves no star"));
        }
        for some in keys.chunks(32) {
            let Ok(answer) = cluster.ask(server, &json!({"type": "GET", "keys": some})) else {
                // A server that waits for the control plane may not answer. One that serves must.
                if serving.contains(&true) {
                    pending = Some(format!("server {server} does not answer"));
                }
                break;
            };
            for (index, key) in some.iter().enumerate() {
                let result = answer["results"].get(index).unwrap_or(&answer);
                if result["status"] == "ERROR" {
                    let is_final = ["NOT_SERVING", "DAMAGED", "NO_LEASE"].iter().any(|code| result["code"] == *code);
                    // A server that cannot open a file sends clients to another one, which must serve the key.
                    let is_redirect = allowed.down.contains(&server) && result["code"] == "NOT_SERVING";
                    if serving[star_of(key)]
                        && !is_redirect
                        && !(allowed.refused.contains(key) && (is_final || !allowed.down.is_empty()))
                    {
                        pending = Some(format!("server {server} serves the star of {key}, but answers {result}"));
                    }
                    refusals.insert(*key, result.to_string());
                    continue;
                }
                let found = result["value"].as_str();
                let latest = template.objects[*key].value.as_deref();
                if found != latest && !allowed.outdated.contains(key) {
                    let [found, latest] = [found, latest].map(|value| value.unwrap_or("NOT_FOUND"));
                    return Err(format!("server {server} answers {found:.10} for {key}, not {latest:.10}"));
                }
                served.insert(*key);
            }
        }
    }
    let (refused, missing): (Vec<&str>, Vec<&str>) =
        keys.iter().filter(|key| !served.contains(*key)).partition(|key| allowed.refused.contains(*key));
    let unserved = missing.first().map(|key| {
        format!("{} keys with an intact copy are not served, such as {key}: {:?}", missing.len(), refusals.get(key))
    });
    Ok(Round { refused: refused.len(), pending: unserved.or(pending) })
}
