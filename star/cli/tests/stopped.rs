//! A server that stood still longer than its lease: what it says when it goes on must be of now.

use std::{
    fs,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use serde_json::{Value, json};
use star_core::{Clock, Key, Version};
use star_objstore::{Answer, Reader, Reason};
use star_test_support::{Cluster, Place, Signal, Wire, pause, signal, wait_until};

/// The objects that change while the server stands still.
const KEYS: usize = 16;
const ROUNDS: usize = 5;
/// The lease of the default configuration, and some.
const BEYOND_THE_LEASE: Duration = Duration::from_millis(900);

fn key(number: usize) -> String {
    format!("key-{number}")
}

/// Writes through this server until it is done: it may wait for the server that stands still to be left out.
pub(crate) fn set(wire: &mut Wire, key: &str, value: &str) -> u64 {
    let message = json!({"type": "SET", "key": key, "value": value, "request_id": format!("{key} {value}")});
    loop {
        let answer = wire.ask(&message);
        if answer["status"] == "OK" {
            return answer["version"].as_u64().expect("a version");
        }
        assert_eq!(answer["retry"], true, "{answer}");
        pause();
    }
}

/// What the server that stood still says of a key, as far as it says anything; it must not be older than `round`.
pub(crate) fn is_of_now(answer: &Value, round: usize) -> bool {
    match answer["status"].as_str() {
        Some("OK") => {
            assert_eq!(answer["value"], round.to_string(), "a stale answer in round {round}: {answer}");
            true
        }
        _ => {
            assert_eq!(answer["retry"], true, "a refusal that another server makes good: {answer}");
            false
        }
    }
}

/// Reads every key from the mapped store; whatever it says must be of now. Returns how often it sent us to the server
/// for want of a lease.
fn read_mapped(reader: &Reader, version: &[u64], round: usize) -> usize {
    let mut buffer = Vec::new();
    let refused = (0..KEYS).filter(|number| match reader.get(&Key::new(key(*number)), &mut buffer) {
        Answer::Found { version: found, .. } => {
            let text = String::from_utf8_lossy(&buffer);
            assert_eq!((found, &*text), (Version(version[*number]), round.to_string().as_str()), "a stale mapped read");
            false
        }
        Answer::NotFound => panic!("a stale mapped read: there is an object"),
        Answer::Ask(reason) => matches!(reason, Reason::NoLease | Reason::NotServing),
    });
    refused.count()
}

#[test]
fn a_server_stopped_beyond_its_lease_never_answers_stale() {
    let place = Place::new(3).with_default_lease();
    let servers = Cluster::serve(&place);
    let (mut writer, stopped) = (Wire::connect(&place.addrs[0]), servers.pid("c"));
    let mut versions: Vec<u64> = (0..KEYS).map(|number| set(&mut writer, &key(number), "0")).collect();
    let reader = Reader::open(place.path().join("stores/test/c")).expect("the mapped store of server c");
    let (mut refused_over_tcp, mut refused_mapped) = (0, 0);
    for round in 1..=ROUNDS {
        wait_until("server c serves from its mapped store", || {
            read_mapped(&reader, &versions, round - 1) == 0 && serves(&place.addrs[2])
        });
        let mut waiting: Vec<Wire> = (0..KEYS).map(|_| Wire::connect(&place.addrs[2])).collect();
        signal(stopped, Signal::STOP);
        let stop = Clock.now();
        // The writes are answered once server c is out of the views, so from then on the old values are stale.
        for (number, version) in versions.iter_mut().enumerate() {
            *version = set(&mut writer, &key(number), &round.to_string());
        }
        while Clock.now().since(stop) < BEYOND_THE_LEASE {
            refused_mapped += read_mapped(&reader, &versions, round);
            pause();
        }
        for (number, wire) in waiting.iter_mut().enumerate() {
            wire.send(&json!({"type": "GET", "key": key(number)})).expect("the socket takes it");
        }
        signal(stopped, Signal::CONT);
        // All the time, as it comes to its senses.
        let resumed = Clock.now();
        while Clock.now().since(resumed) < Duration::from_millis(50) {
            refused_mapped += read_mapped(&reader, &versions, round);
        }
        let answers = waiting.iter_mut().map(|wire| wire.answer().expect("an answer"));
        refused_over_tcp += answers.filter(|answer| !is_of_now(answer, round)).count();
    }
    assert!(refused_over_tcp > 0, "it was asked while it had no lease, or this proves nothing");
    assert!(refused_mapped > 0, "its store was read while it had no lease, or this proves nothing");
}

#[test]
fn a_pause_of_the_only_server_fails_no_request() {
    const CLIENTS: usize = 4;
    let place = Place::new(1).with_default_lease();
    let servers = Cluster::serve(&place);
    let pid = servers.pid("a");
    let addr = place.addrs[0].as_str();
    let is_over = AtomicBool::new(false);
    let answered = AtomicU64::new(0);
    // All use one key, so that some reads wait for a write when the pause begins.
    let run_client = || {
        let mut wire = Wire::connect(addr);
        let mut refusals = Vec::new();
        while !is_over.load(Relaxed) {
            let requests = [json!({"type": "SET", "key": "k", "value": "v"}), json!({"type": "GET", "key": "k"})];
            refusals.extend(requests.iter().map(|request| wire.ask(request)).filter(|answer| answer["status"] != "OK"));
            answered.fetch_add(1, Relaxed);
        }
        refusals
    };
    let wait_for_answers = || {
        let before = answered.load(Relaxed);
        wait_until("the clients get answers", || answered.load(Relaxed) > before + 100);
    };
    std::thread::scope(|scope| {
        let clients = [(); CLIENTS].map(|()| scope.spawn(run_client));
        let pauses = scope.spawn(|| {
            for _ in 0..3 {
                wait_for_answers();
                signal(pid, Signal::STOP);
                let stop = Clock.now();
                wait_until("the lease has expired", || Clock.now().since(stop) > BEYOND_THE_LEASE);
                signal(pid, Signal::CONT);
            }
            wait_for_answers();
        });
        let outcome = pauses.join();
        is_over.store(true, Relaxed);
        outcome.expect("the server continues after each pause");
        let refusals: Vec<Value> = clients.into_iter().flat_map(|client| client.join().expect("a client")).collect();
        assert_eq!(refusals, [] as [Value; 0]);
    });
    assert!(place.log("a").contains("the lease is lost"), "it lost its lease, or this proves nothing");
}

/// One thread of a server, which is stopped until this is dropped.
struct StoppedThread(libc::pid_t);

impl StoppedThread {
    fn new(pid: u32, name: &str) -> Self {
        let mut tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("the server runs").flatten();
        let task = tasks.find(|task| fs::read_to_string(task.path().join("comm")).is_ok_and(|own| own.trim() == name));
        let thread = Self(task.expect("the thread").file_name().to_string_lossy().parse().expect("its id"));
        let no_data = std::ptr::null_mut::<libc::c_void>();
        #[allow(unsafe_code, reason = "only a debugger can stop one thread")]
        // SAFETY: these calls get no pointer to any memory.
        let is_stopped = unsafe {
            libc::ptrace(libc::PTRACE_SEIZE, thread.0, no_data, no_data) == 0
                && libc::ptrace(libc::PTRACE_INTERRUPT, thread.0, no_data, no_data) == 0
                && libc::waitpid(thread.0, std::ptr::null_mut(), libc::__WALL) == thread.0
        };
        assert!(is_stopped, "this test needs ptrace: {}", std::io::Error::last_os_error());
        thread
    }
}

impl Drop for StoppedThread {
    fn drop(&mut self) {
        let no_data = std::ptr::null_mut::<libc::c_void>();
        #[allow(unsafe_code, reason = "only a debugger can stop one thread")]
        // SAFETY: this call gets no pointer to any memory.
        unsafe {
            libc::ptrace(libc::PTRACE_DETACH, self.0, no_data, no_data);
        }
    }
}

#[test]
fn writes_continue_without_a_server_whose_thread_hangs() {
    let place = Place::new(3).with_default_lease();
    let servers = Cluster::serve(&place);
    let mut writer = Wire::connect(&place.addrs[0]);
    set(&mut writer, &key(0), "0");
    // The control plane's leader needs that thread to accept connections.
    let (name, addr) =
        if place.status()["plane"]["leader"] == "c" { ("b", &place.addrs[1]) } else { ("c", &place.addrs[2]) };
    wait_until("the server serves", || serves(addr));
    let mut waiting = Wire::connect(addr);

    let hung = StoppedThread::new(servers.pid(name), &format!("server-{name}"));
    for number in 0..KEYS {
        set(&mut writer, &key(number), "1");
    }
    wait_until("its log names the cause", || place.log(name).contains("the server's thread hangs"));
    waiting.send(&json!({"type": "GET", "key": key(0)})).expect("the socket takes it");
    drop(hung);

    is_of_now(&waiting.answer().expect("an answer"), 1);
    wait_until("it serves the new values", || {
        (0..KEYS).all(|number| is_of_now(&waiting.ask(&json!({"type": "GET", "key": key(number)})), 1))
    });
}

/// Whether this server answers a read over TCP.
fn serves(addr: &str) -> bool {
    Wire::connect(addr).ask(&json!({"type": "GET", "key": key(0)}))["status"] == "OK"
}
