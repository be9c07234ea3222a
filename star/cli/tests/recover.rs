//! Tests `star server recover` with real processes, and runs the commands of its page in the manual.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::{Value, json};
use star_test_support::{Cluster, Place, Run, Signal, block_on, free_port_range, is_match, wait_until};

fn start(place: &Place) -> Cluster {
    let mut cluster = Cluster::new(place);
    place.names.iter().for_each(|name| cluster.start(name, &[]));
    wait_until_settled(&cluster, &["a", "b", "c"]);
    cluster
}

fn directory(cluster: &Cluster, kind: &str, name: &str) -> PathBuf {
    cluster.path().join(".star").join(kind).join("test").join(name)
}

/// Waits until these servers are up, and no star is changing its members.
fn wait_until_settled(cluster: &Cluster, names: &[&str]) {
    wait_until("the servers are up", || {
        let status = cluster.status();
        let list = |key: &str| status[key].as_array().cloned().unwrap_or_default();
        let is_up = |name: &&str| list("servers").iter().any(|one| one["name"] == *name && one["state"] == "up");
        let is_member = |name: &&str| {
            let is_thread = |member: &Value| member.as_str().is_some_and(|member| member.starts_with(name));
            list("stars").iter().any(|star| star["members"].as_array().is_some_and(|all| all.iter().any(is_thread)))
        };
        let is_settled = |star: &Value| star["joining"] == json!([]) && star["learners"] == json!([]);
        names.iter().all(is_up) && names.iter().all(is_member) && list("stars").iter().all(is_settled)
    });
}

/// Runs a command until it succeeds, and returns its JSON output.
fn eventually(cluster: &Cluster, args: &[&str]) -> Value {
    let mut last = None;
    wait_until("a command succeeds", || last.insert(cluster.run(&[args, &["--json"]].concat())).code == Some(0));
    last.expect("a run").json()
}

/// Writes `value` to enough keys for every star, and returns the highest version.
fn set_all(cluster: &Cluster, value: &str) -> u64 {
    keys().filter_map(|key| eventually(cluster, &["set", &key, value])["version"].as_u64()).max().expect("a version")
}

fn assert_all(cluster: &Cluster, value: &str) {
    keys().for_each(|key| assert_eq!(eventually(cluster, &["get", &key])["value"], value, "{key}"));
}

fn recover(cluster: &Cluster, flags: &[&str]) -> Run {
    cluster.run(&[&["server", "recover", "--name", "a"], flags].concat())
}

/// Runs the `console` blocks of one section of the manual. A server keeps running, as in another terminal.
fn run_section(cluster: &mut Cluster, heading: &str) {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/operate/recover.md");
    let page = fs::read_to_string(page).expect("the page");
    let section = page.split_once(heading).expect(heading).1.split("\n#").next().expect("a section");
    let blocks = section.split("```console").skip(1).filter_map(|rest| rest.split("\n```").next());
    let root = cluster.path().display().to_string();
    let session = blocks.collect::<String>().replace("/var/lib/star", &format!("{root}/.star"));
    let session = session.replace("/dev/shm/star", &format!("{root}/stores")).replace("/prod/", "/test/");
    assert!(session.contains("\n$ "), "{heading} has no commands");
    for example in session.split("\n$ ").skip(1) {
        let (command, expected) = example.split_once('\n').unwrap_or((example, ""));
        if let Some(name) = command.strip_prefix("star serve --name ") {
            cluster.start(name, &[]);
        } else if command.starts_with("star get ") {
            wait_until(command, || cluster.shell(command).trim_end() == expected);
        } else {
            let output = cluster.shell(command);
            assert!(is_match(expected, output.trim_end()), "$ {example}\nprinted:\n{output}");
        }
    }
}

/// Returns one key of each of the eight stars, in their order.
fn keys() -> impl Iterator<Item = String> {
    let key = |star| (0..1000).map(|n| format!("k{n}")).find(|key| star_core::KeyRef::new(key).star(8).0 == star);
    (0..8).filter_map(key)
}

#[test]
fn the_manual_recovers_from_one_survivor_and_a_lost_server_that_returns_keeps_its_data() {
    let mut cluster = start(&Place::new(3));
    eventually(&cluster, &["set", "greeting", "hello"]);
    let seen = set_all(&cluster, "before");
    wait_until_settled(&cluster, &["a", "b", "c"]);
    cluster.kill_at_once(&["a", "b", "c"]);
    run_section(&mut cluster, "## Recover from the loss of the majority");
    assert_all(&cluster, "before");
    assert!(eventually(&cluster, &["set", "greeting", "hello"])["version"].as_u64() > Some(seen + (1 << 32)));
    set_all(&cluster, "after");

    cluster.start("b", &[]);
    wait_until("b is rejected", || {
        let timeout = std::time::Duration::from_secs(5);
        let client = star_cli::status::single_client(&cluster.addrs[1], timeout, &star::Credentials::none());
        let status = block_on(star_cli::status::ask_through(&client));
        status.is_ok_and(|status| json!(status.plane)["role"] == "stranger" && status.lease_ms == 0)
    });
    assert_all(&cluster, "after");
    cluster.kill("b");
    // Without its control directory it reaches the new control plane, and its journal gives it away.
    let control = directory(&cluster, "control", "b");
    fs::rename(&control, control.with_extension("aside")).expect("a directory");
    cluster.remove_log("b");
    cluster.start("b", &[]);
    wait_until("b exits", || cluster.process("b").has_exited());
    assert!(cluster.log("b").contains("the cluster was recovered without server \"b\""), "{}", cluster.log("b"));
    cluster.kill("b");
    let dump = cluster.run(&["store", "dump", &directory(&cluster, "journal", "b").to_string_lossy(), "--json"]);
    assert!(dump.stdout.contains("hello") && !dump.stdout.contains("after"), "{dump:?}");

    run_section(&mut cluster, "### If a lost server comes back");
    wait_until_settled(&cluster, &["a", "b"]);
    assert_all(&cluster, "after");
}

#[test]
fn a_later_survivor_that_an_old_control_file_lacks_supplies_the_objects() {
    for place in [
        Place::new(3).with("[server]\nwriters = 2\n[limits]\nvalue_bytes_max = \"1 MiB\""),
        Place::new(3).without_journals(),
    ] {
        let mut cluster = start(&place);
        let control = directory(&cluster, "control", "a");
        let copy = cluster.path().join("copy");
        cluster.kill("a");
        assert!(Command::new("cp").arg("-a").args([&control, &copy]).status().expect("cp runs").success());
        cluster.start("a", &[]);
        set_all(&cluster, "old");
        wait_until_settled(&cluster, &["a", "b", "c"]);
        cluster.kill("a");
        fs::remove_dir_all(&control).and_then(|()| fs::rename(&copy, &control)).expect("the older copy");
        let addr = format!("127.0.0.1:{}", free_port_range(4));
        cluster.add("d", &addr, &[]);
        wait_until_settled(&cluster, &["b", "c", "d"]);
        set_all(&cluster, "new");
        // A server without a journal keeps only the writes that it has applied.
        keys().for_each(|key| drop(eventually(&cluster, &["get", &key, "--connect", &addr])));
        wait_until_settled(&cluster, &["b", "c", "d"]);
        cluster.kill_at_once(&["b", "c", "d"]);

        // A second recovery corrects a misspelled name.
        assert!(recover(&cluster, &["--keep", "dd", "--others-stopped"]).expect(0).stdout.contains("no record of dd"));
        let report = recover(&cluster, &["--keep", "d", "--others-stopped", "--json"]).expect(0).json();
        // The first recovery has removed b and c, but a journal still lists them.
        let removed =
            if directory(&cluster, "journal", "a").exists() { json!(["b", "c", "dd"]) } else { json!(["dd"]) };
        assert_eq!((&report["removed"], &report["unknown"]), (&removed, &json!(["d"])), "{report}");
        cluster.start("a", &[]);
        wait_until("a waits for d", || cluster.run(&["status"]).stdout.contains("waiting for the survivors d"));
        cluster.run(&["get", "k0", "--timeout", "200ms"]).expect(1);
        cluster.add("d", &addr, &[]);
        assert_all(&cluster, "new");
        wait_until_settled(&cluster, &["a", "d"]);
    }
}

#[test]
fn a_recovery_needs_stopped_servers_and_consent_to_lose_a_star() {
    let place = Place::new(3).with_cluster("replicas = 1\nstars = 8");
    let mut cluster = start(&place);
    let seen = set_all(&cluster, "before");
    let refusal = |cluster: &Cluster| recover(cluster, &["--others-stopped"]).expect(1).stderr;
    assert!(refusal(&cluster).contains("servers are running: a at"));
    cluster.kill_at_once(&["a", "c"]);
    assert!(refusal(&cluster).contains("servers are running: b at"));
    cluster.signal("b", Signal::STOP);
    assert!(refusal(&cluster).contains("may be paused"));
    cluster.kill("b");
    assert!(recover(&cluster, &[]).expect(2).stderr.contains("--others-stopped"));
    let file = directory(&cluster, "control", "a").join("control.redb");
    let report = recover(&cluster, &["--others-stopped", "--json"]).expect(0).json();
    assert!(report["old_file"].as_str().is_some_and(|old| Path::new(old).exists() && Path::new(old) != file));
    let key_of = |list: &str| keys().nth(report[list][0].as_u64().expect(list) as usize).expect("a key");
    let kept = key_of("current");
    let missing = key_of("missing");

    cluster.start("a", &[]);
    assert_eq!(eventually(&cluster, &["get", &kept])["value"], "before");
    cluster.run(&["get", &missing, "--timeout", "1s"]).expect(1);
    cluster.kill("a");
    let second = recover(&cluster, &["--others-stopped", "--lose-objects", "--json"]).expect(0).json();
    assert_eq!(second["missing"], report["missing"]);
    cluster.start("a", &[]);
    wait_until("the star is empty", || cluster.run(&["get", &missing]).code == Some(3));
    assert_eq!(eventually(&cluster, &["get", &kept])["value"], "before");
    assert!(eventually(&cluster, &["set", &missing, "after"])["version"].as_u64() > Some(seen));
}
