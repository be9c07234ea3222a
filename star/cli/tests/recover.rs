//! Tests `star server recover` with real processes, and runs the commands of its page in the manual.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use rustix::process::Signal;
use serde_json::{Value, json};
use star_test_support::free_port_range;

use crate::support::{Place, Run, is_match, shell, signal, star, wait_until};

/// Servers that can be killed and started by name.
struct Cluster {
    place: Place,
    running: BTreeMap<String, Child>,
}

impl Cluster {
    fn start(place: Place) -> Self {
        let mut cluster = Self { place, running: BTreeMap::new() };
        cluster.place.names.clone().iter().for_each(|name| cluster.serve(name));
        cluster.wait_until_up(&["a", "b", "c"]);
        cluster
    }

    fn serve(&mut self, name: &str) {
        self.spawn(name, &["serve", "--name", name]);
    }

    fn spawn(&mut self, name: &str, args: &[&str]) {
        let log = fs::File::create(self.place.path().join(format!("{name}.log"))).expect("a file");
        let child = star(self.place.path(), args).stdout(Stdio::null()).stderr(log).spawn().expect("star runs");
        assert!(self.running.insert(name.to_owned(), child).is_none(), "{name} was running");
    }

    fn kill(&mut self, names: &[&str]) {
        let mut children: Vec<Child> = names.iter().filter_map(|name| self.running.remove(*name)).collect();
        children.iter_mut().for_each(|child| child.kill().expect("a signal"));
        for child in &mut children {
            child.wait().expect("it ends");
        }
    }

    fn log(&self, name: &str) -> String {
        fs::read_to_string(self.place.path().join(format!("{name}.log"))).expect("a log")
    }

    fn directory(&self, kind: &str, name: &str) -> PathBuf {
        self.place.path().join(".star").join(kind).join("test").join(name)
    }

    fn status(&self) -> Value {
        serde_json::from_str(self.place.run(&["status", "--json"]).stdout.trim()).unwrap_or_default()
    }

    /// Waits until these servers are up, and no star is changing its members.
    fn wait_until_up(&self, names: &[&str]) {
        wait_until("the servers are up", || {
            let status = self.status();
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
    fn eventually(&self, args: &[&str]) -> Value {
        let mut last = None;
        wait_until("a command succeeds", || last.insert(self.place.run(&[args, &["--json"]].concat())).code == Some(0));
        last.expect("a run").json()
    }

    /// Writes `value` to enough keys for every star, and returns the highest version.
    fn set_all(&self, value: &str) -> u64 {
        keys().filter_map(|key| self.eventually(&["set", &key, value])["version"].as_u64()).max().expect("a version")
    }

    fn assert_all(&self, value: &str) {
        keys().for_each(|key| assert_eq!(self.eventually(&["get", &key])["value"], value, "{key}"));
    }

    fn recover(&self, flags: &[&str]) -> Run {
        self.place.run(&[&["server", "recover", "--name", "a"], flags].concat())
    }

    /// Runs the `console` blocks of one section of the manual. A server keeps running, as in another terminal.
    fn run_section(&mut self, heading: &str) {
        let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/operate/recover.md");
        let page = fs::read_to_string(page).expect("the page");
        let section = page.split_once(heading).expect(heading).1.split("\n#").next().expect("a section");
        let blocks = section.split("```console").skip(1).filter_map(|rest| rest.split("\n```").next());
        let root = self.place.path().display().to_string();
        let session = blocks.collect::<String>().replace("/var/lib/star", &format!("{root}/.star"));
        let session = session.replace("/dev/shm/star", &format!("{root}/stores")).replace("/prod/", "/test/");
        assert!(session.contains("\n$ "), "{heading} has no commands");
        for example in session.split("\n$ ").skip(1) {
            let (command, expected) = example.split_once('\n').unwrap_or((example, ""));
            if let Some(name) = command.strip_prefix("star serve --name ") {
                self.serve(name);
            } else if command.starts_with("star get ") {
                wait_until(command, || shell(&self.place, command).trim_end() == expected);
            } else {
                let output = shell(&self.place, command);
                assert!(is_match(expected, output.trim_end()), "$ {example}\nprinted:\n{output}");
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for (name, mut child) in std::mem::take(&mut self.running) {
            let _ = child.kill();
            let _ = child.wait();
            if std::thread::panicking() {
                println!("log of {name}:\n{}", self.log(&name));
            }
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
    let mut cluster = Cluster::start(Place::new(3));
    cluster.eventually(&["set", "greeting", "hello"]);
    let seen = cluster.set_all("before");
    cluster.wait_until_up(&["a", "b", "c"]);
    cluster.kill(&["a", "b", "c"]);
    cluster.run_section("## Recover from the loss of the majority");
    cluster.assert_all("before");
    assert!(cluster.eventually(&["set", "greeting", "hello"])["version"].as_u64() > Some(seen + (1 << 32)));
    cluster.set_all("after");

    cluster.serve("b");
    wait_until("b is rejected", || {
        let status = star_cli::status::ask(&cluster.place.addrs[1], std::time::Duration::from_secs(5));
        let status =
            tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(status);
        status.is_ok_and(|status| json!(status.plane)["role"] == "stranger" && status.lease_ms == 0)
    });
    cluster.assert_all("after");
    cluster.kill(&["b"]);
    // Without its control directory it reaches the new control plane, and its journal gives it away.
    let control = cluster.directory("control", "b");
    fs::rename(&control, control.with_extension("aside")).expect("a directory");
    cluster.serve("b");
    wait_until("b exits", || cluster.running.get_mut("b").expect("b").try_wait().expect("a child").is_some());
    assert!(cluster.log("b").contains("the cluster was recovered without server \"b\""), "{}", cluster.log("b"));
    cluster.running.remove("b");
    let dump = cluster.place.run(&["store", "dump", &cluster.directory("journal", "b").to_string_lossy(), "--json"]);
    assert!(dump.stdout.contains("hello") && !dump.stdout.contains("after"), "{dump:?}");

    cluster.run_section("### If a lost server comes back");
    cluster.wait_until_up(&["a", "b"]);
    cluster.assert_all("after");
}

#[test]
fn a_later_survivor_that_an_old_control_file_lacks_supplies_the_objects() {
    for place in [
        Place::new(3).with("[server]\nwriters = 2\n[limits]\nvalue_bytes_max = \"1 MiB\""),
        Place::new(3).without_journals(),
    ] {
        let mut cluster = Cluster::start(place);
        let (control, copy) = (cluster.directory("control", "a"), cluster.place.path().join("copy"));
        cluster.kill(&["a"]);
        assert!(Command::new("cp").arg("-a").args([&control, &copy]).status().expect("cp runs").success());
        cluster.serve("a");
        cluster.set_all("old");
        cluster.wait_until_up(&["a", "b", "c"]);
        cluster.kill(&["a"]);
        fs::remove_dir_all(&control).and_then(|()| fs::rename(&copy, &control)).expect("the older copy");
        let addr = format!("127.0.0.1:{}", free_port_range(4));
        cluster.spawn("d", &["server", "add", "d", &addr]);
        cluster.wait_until_up(&["b", "c", "d"]);
        cluster.set_all("new");
        // A server without a journal keeps only the writes that it has applied.
        keys().for_each(|key| drop(cluster.eventually(&["get", &key, "--connect", &addr])));
        cluster.wait_until_up(&["b", "c", "d"]);
        cluster.kill(&["b", "c", "d"]);

        // A second recovery corrects a misspelled name.
        assert!(cluster.recover(&["--keep", "dd", "--others-stopped"]).expect(0).stdout.contains("no record of dd"));
        let report = cluster.recover(&["--keep", "d", "--others-stopped", "--json"]).expect(0).json();
        // The first recovery has removed b and c, but a journal still lists them.
        let removed = if cluster.directory("journal", "a").exists() { json!(["b", "c", "dd"]) } else { json!(["dd"]) };
        assert_eq!((&report["removed"], &report["unknown"]), (&removed, &json!(["d"])), "{report}");
        cluster.serve("a");
        wait_until("a waits for d", || cluster.place.run(&["status"]).stdout.contains("waiting for the survivors d"));
        cluster.place.run(&["get", "k0", "--timeout", "200ms"]).expect(1);
        cluster.spawn("d", &["server", "add", "d", &addr]);
        cluster.assert_all("new");
        cluster.wait_until_up(&["a", "d"]);
    }
}

#[test]
fn a_recovery_needs_stopped_servers_and_consent_to_lose_a_star() {
    let place = Place::new(3);
    let config = place.path().join("config.toml");
    let text = fs::read_to_string(&config).expect("a file").replace("[cluster]\n", "[cluster]\nreplicas = 1\n");
    fs::write(config, text).expect("a file");
    let mut cluster = Cluster::start(place);
    let seen = cluster.set_all("before");
    let refusal = |cluster: &Cluster| cluster.recover(&["--others-stopped"]).expect(1).stderr;
    assert!(refusal(&cluster).contains("servers are running: a at"));
    cluster.kill(&["a", "c"]);
    assert!(refusal(&cluster).contains("servers are running: b at"));
    signal(cluster.running["b"].id(), Signal::STOP);
    assert!(refusal(&cluster).contains("may be paused"));
    cluster.kill(&["b"]);
    assert!(cluster.recover(&[]).expect(2).stderr.contains("--others-stopped"));
    let file = cluster.directory("control", "a").join("control.redb");
    let report = cluster.recover(&["--others-stopped", "--json"]).expect(0).json();
    assert!(report["old_file"].as_str().is_some_and(|old| Path::new(old).exists() && Path::new(old) != file));
    let key_of = |list: &str| keys().nth(report[list][0].as_u64().expect(list) as usize).expect("a key");
    let (kept, missing) = (key_of("current"), key_of("missing"));

    cluster.serve("a");
    assert_eq!(cluster.eventually(&["get", &kept])["value"], "before");
    cluster.place.run(&["get", &missing, "--timeout", "1s"]).expect(1);
    cluster.kill(&["a"]);
    let second = cluster.recover(&["--others-stopped", "--lose-objects", "--json"]).expect(0).json();
    assert_eq!(second["missing"], report["missing"]);
    cluster.serve("a");
    wait_until("the star is empty", || cluster.place.run(&["get", &missing]).code == Some(3));
    assert_eq!(cluster.eventually(&["get", &kept])["value"], "before");
    assert!(cluster.eventually(&["set", &missing, "after"])["version"].as_u64() > Some(seen));
}
