//! Tests of backups into a repository that are killed or interrupted, or whose cluster stalls.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::SeqCst},
    },
    thread,
};

use serde_json::Value;
use star_test_support::{Cluster, Place, Process, Signal, pause, wait_until};

use super::{MIB, command, files, number, output, random_bytes, run};
use crate::{client::connect, s3_command::Gateway};

/// A proxy for the server that passes on only so many bytes of responses. So a backup cannot end before the test has disturbed it.
struct Proxy {
    addr: String,
    remaining_bytes: Arc<AtomicI64>,
}

impl Proxy {
    fn new(place: &Place, bytes: u64) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let addr = listener.local_addr().expect("an address").to_string();
        let remaining_bytes = Arc::new(AtomicI64::new(bytes as i64));
        let remaining = Arc::clone(&remaining_bytes);
        let server_addr = place.addrs[0].clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Ok(server) = TcpStream::connect(&server_addr) else { continue };
                forward(&client, &server, Arc::new(AtomicI64::new(i64::MAX)));
                forward(&server, &client, Arc::clone(&remaining));
            }
        });
        Self { addr, remaining_bytes }
    }

    fn wait_until_blocked(&self) {
        wait_until("the proxy blocks", || self.remaining_bytes.load(SeqCst) <= 0);
    }

    fn unblock(&self) {
        self.remaining_bytes.store(i64::MAX, SeqCst);
    }

    /// Starts a backup through the proxy, with its stderr in `backup.log`.
    fn start_backup(&self, place: &Place, flags: &[&str]) -> Process {
        place.remove_log("backup");
        let args = ["backup", "--json", "--prefix", "data/", "--transport", "tcp", "--connect", &self.addr];
        let mut backup = command(place, &[&args, flags].concat());
        Process::spawn(backup.env("TEST_STAR_CHECKPOINT_BYTES", MIB.to_string()).stderr(place.open_log("backup")))
    }
}

fn forward(from: &TcpStream, to: &TcpStream, remaining: Arc<AtomicI64>) {
    let mut from = from.try_clone().expect("a socket");
    let mut to = to.try_clone().expect("a socket");
    thread::spawn(move || {
        let _ = to.set_nodelay(true);
        let mut buffer = vec![0; 64 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            while remaining.load(SeqCst) <= 0 {
                pause();
            }
            remaining.fetch_sub(length as i64, SeqCst);
            if to.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    });
}

fn assert_latest_run_has(place: &Place, objects: u64) {
    let compared = run(place, &["restore", "--prefix", "data/", "--dry-run", "--json"]).expect(0).json();
    assert_eq!([number(&compared, "unchanged"), number(&compared, "restored")], [objects, 0]);
}

#[test]
fn a_killed_or_interrupted_run_resumes_inside_a_large_object() {
    const LARGE_BYTES: u64 = 32 * MIB;
    let place = Place::new(1).without_journals().with("[limits]\nvalue_bytes_max = \"1 MiB\"");
    let _server = Cluster::serve(&place);
    connect(&place).set("data/large", vec![7; LARGE_BYTES as usize]).expect("written");
    run(&place, &["repo", "init"]).expect(0);

    // The client reads up to 16 MiB ahead.
    let mut killed = Proxy::new(&place, 24 * MIB).start_backup(&place, &[]);
    let is_checkpoint = |name: &str| name.ends_with("checkpoint.1");
    wait_until("there is a checkpoint", || {
        files(&place, "repo/runs").keys().any(|path| is_checkpoint(&path.to_string_lossy()))
    });
    let refused = run(&place, &["repo", "prune"]).expect(1);
    assert!(refused.stderr.contains("is in progress"), "{refused:#?}");
    assert_eq!(killed.stop(Signal::KILL), None);

    let proxy = Proxy::new(&place, MIB);
    let mut interrupted = proxy.start_backup(&place, &[]);
    proxy.wait_until_blocked();
    interrupted.signal(Signal::TERM);
    proxy.unblock();
    assert_eq!(interrupted.wait().expect("it exits").code(), Some(130));
    assert!(place.log("backup").contains("resuming the interrupted run 1-"));

    // Each of the two has stored at least 4 MiB.
    let resumed = run(&place, &["backup", "--prefix", "data/", "--json"]).expect(0).json();
    assert!(number(&resumed, "read_bytes") <= LARGE_BYTES - 8 * MIB, "{resumed}");
    assert_latest_run_has(&place, 1);
}

#[test]
fn a_run_waits_for_a_cluster_that_stalls_or_restarts() {
    let place = Place::new(1);
    let mut cluster = Cluster::serve(&place);
    let client = connect(&place);
    for seed in 0..4 {
        client.set(&format!("data/{seed}"), random_bytes(seed, MIB)).expect("written");
    }
    run(&place, &["repo", "init"]).expect(0);
    let waits = || place.log("backup").matches("waiting up to").count();

    cluster.signal("a", Signal::STOP);
    let proxy = Proxy::new(&place, 2 * MIB);
    let mut backup = proxy.start_backup(&place, &["--timeout=1s"]);
    wait_until("the backup waits at its start", || waits() > 0);
    cluster.signal("a", Signal::CONT);

    proxy.wait_until_blocked();
    let earlier_waits = waits();
    cluster.signal("a", Signal::STOP);
    wait_until("the backup waits during its run", || waits() > earlier_waits);
    cluster.kill("a");
    proxy.unblock();
    cluster.start("a", &[]);

    let printed = io::read_to_string(backup.stdout.take().expect("a pipe")).expect("text");
    assert_eq!(backup.wait().expect("it exits").code(), Some(0), "{printed}");
    let line: Value = serde_json::from_str(&printed).expect("JSON");
    assert_eq!(number(&line, "objects"), 4);
    assert_latest_run_has(&place, 4);
}

#[test]
fn a_run_says_that_it_waits_for_its_target_and_can_be_stopped() {
    let place = Place::new(1).without_journals();
    let _server = Cluster::serve(&place);
    connect(&place).set("data/large", random_bytes(1, 2 * MIB)).expect("written");
    let target_place = Place::empty();
    let mut target = Gateway::start(&target_place, &["--single", "--data", "data"], &[]);
    let url = format!("{}/backups", target.report()["endpoint"].as_str().expect("a URL"));
    let [id, secret] = target.generated_key();
    let variables = [("STAR_REPO", url), ("AWS_ACCESS_KEY_ID", id), ("AWS_SECRET_ACCESS_KEY", secret)];
    output(command(&place, &["repo", "init"]).envs(variables.clone())).expect(0);

    let proxy = Proxy::new(&place, MIB);
    let mut backup = command(&place, &["backup", "--prefix", "data/", "--connect", &proxy.addr]);
    let mut backup = Process::spawn(backup.envs(variables).stderr(place.open_log("backup")));
    proxy.wait_until_blocked();
    target.process.kill();
    proxy.unblock();
    wait_until("the backup names its target", || place.log("backup").contains("/backups: "));
    assert_eq!(backup.stop(Signal::TERM), Some(130));
}
