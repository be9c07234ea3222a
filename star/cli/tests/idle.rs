//! An idle server wakes rarely. Each wake-up costs CPU time, and their count hardly depends on the machine's load.

use std::{collections::BTreeMap, fs, path::PathBuf, time::Duration};

use serde_json::json;
use star_core::{Clock, Time};
use star_test_support::{Cluster, Place, Wire, wait_until};

const WAKEUPS_PER_SECOND_MAX: u64 = 60;
/// A server that skips no ticks gets 50 in a second.
const SERVER_THREAD_WAKEUPS_PER_SECOND_MAX: u64 = 20;
const WINDOW: Duration = Duration::from_secs(3);

/// The name and the voluntary context switches of each thread of a process.
type Threads = BTreeMap<PathBuf, (String, u64)>;

fn threads(pid: u32) -> Threads {
    let read = |task: PathBuf| {
        let status = fs::read_to_string(task.join("status")).ok()?;
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        Some((task, (field("Name:")?.to_owned(), field("voluntary_ctxt_switches:")?.parse().ok()?)))
    };
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("the server runs");
    tasks.flatten().filter_map(|task| read(task.path())).collect()
}

/// Returns the wake-ups per second since `began` of the threads whose names have this prefix.
fn rate(before: &Threads, after: &Threads, prefix: &str, began: Time) -> u64 {
    let chosen = after.iter().filter(|(_, (name, _))| name.starts_with(prefix));
    let count: u64 = chosen.map(|(task, (_, count))| count - before.get(task).map_or(0, |(_, count)| *count)).sum();
    assert!(count > 0, "no thread `{prefix}*` has woken: {after:?}");
    count * 1000 / Clock.now().since(began).as_millis() as u64
}

/// Waits for a window in which all servers are quiet. On a loaded machine, an election or a lost lease may spoil some.
fn wait_until_quiet(cluster: &Cluster) {
    let sample = || cluster.names.iter().map(|name| threads(cluster.pid(name))).collect::<Vec<_>>();
    let mut before = sample();
    let mut began = Clock.now();
    wait_until("all servers wake rarely", || {
        if Clock.now().since(began) < WINDOW {
            return false;
        }
        let after = sample();
        let rates = |prefix| -> Vec<u64> {
            before.iter().zip(&after).map(|(before, after)| rate(before, after, prefix, began)).collect()
        };
        let totals = rates("");
        let of_server_threads = rates("server-");
        println!("wake-ups per second: {totals:?}, of which the server threads have {of_server_threads:?}");
        before = after;
        began = Clock.now();
        totals.iter().all(|rate| *rate <= WAKEUPS_PER_SECOND_MAX)
            && of_server_threads.iter().all(|rate| *rate <= SERVER_THREAD_WAKEUPS_PER_SECOND_MAX)
    });
}

#[test]
fn idle_servers_wake_rarely_also_after_a_write() {
    let place = Place::new(3).with_default_lease();
    let cluster = Cluster::serve(&place);
    wait_until_quiet(&cluster);
    let set = json!({"type": "SET", "key": "key", "value": "value", "request_id": "once"});
    wait_until("a write succeeds", || {
        Wire::ask_once(&cluster.addrs[0], &set).is_some_and(|answer| answer["status"] == "OK")
    });
    wait_until_quiet(&cluster);
}
