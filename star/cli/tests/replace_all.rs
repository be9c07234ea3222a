//! Tests that a cluster outlives all its machines. Under load it grows from one server to five, each server is replaced, it shrinks to
//! three, and each of those is killed in turn. Only the operator's commands are used, and both checkers check the entire history.

use std::{
    fs,
    sync::{Arc, Mutex},
    time::Duration,
};

use star::{BlockingClient, Options, Transport};
use star_cli::status::{self, UP};
use star_core::{Clock, status::PlaneStatus};
use star_history::{
    Done, History, Op,
    linearizable::{Verdict, versions, wgl},
};
use star_test_support::{Cluster, Place, Signal, assert_timed, block_on, free_addr, pause, wait_until};

/// The keys that are overwritten all the time. They are enough for every star to have some.
const HOT_KEYS: usize = 32;

/// A server with its own address and disk. Dropping it kills the server, and deletes its files.
struct Machine {
    name: String,
    addr: String,
    server: Cluster,
}

impl Machine {
    /// Prepares a machine. Every configuration lists only the first server, `m0`, whose address is `first`.
    fn new(number: usize, addr: String, first: &str) -> Self {
        assert_timed();
        let disk = Place::empty();
        let path = disk.path().display();
        let config = format!(
            "[cluster]\nname = \"test\"\nservers = [{{ name = \"m0\", addr = \"{first}\" }}]\n\
             [limits]\nvalue_bytes_max = \"1 MiB\"\n\
             [store]\ndirectory = \"{path}/stores\"\ncapacity_bytes = \"16 MiB\"\n\
             [control]\nlease_ttl_ms = 1000\n\
             [service]\ndirectory = \"{path}/service\"\n"
        );
        fs::write(disk.config(), config).expect("a file");
        Self { name: format!("m{number}"), addr, server: Cluster::new(&disk) }
    }

    fn kill(&mut self) {
        self.server.kill(&self.name);
    }

    fn join(&mut self, peer: &str) {
        self.server.add(&self.name, &self.addr, &["--connect", peer, "--config", "config.toml"]);
    }
}

/// The machines of the cluster, the oldest first.
struct Deployment {
    machines: Vec<Machine>,
    first_addr: String,
    machines_used: usize,
    /// The operator's working directory, which has no configuration.
    operator: Place,
}

impl Deployment {
    fn start() -> Self {
        let first_addr = free_addr();
        let mut first = Machine::new(0, first_addr.clone(), &first_addr);
        first.server.start("m0", &["--config", "config.toml"]);
        Self { machines: vec![first], first_addr, machines_used: 1, operator: Place::empty() }
    }

    fn add(&mut self) {
        let mut machine = Machine::new(self.machines_used, free_addr(), &self.first_addr);
        self.machines_used += 1;
        machine.join(&self.machines[0].addr);
        self.machines.push(machine);
    }

    fn drain_oldest(&mut self) {
        let mut oldest = self.machines.remove(0);
        let peer = &self.machines[0].addr;
        self.operator.run(&["server", "drain", &oldest.name, "--connect", peer, "--timeout", "1min"]).expect(0);
        assert_eq!(oldest.server.stop(&oldest.name, Signal::TERM), Some(0));
        self.remove(&oldest.name);
    }

    fn destroy_oldest(&mut self) {
        let name = self.machines.remove(0).name.clone();
        self.remove(&name);
    }

    /// Removes a stopped server.
    fn remove(&self, name: &str) {
        self.operator.run(&["server", "remove", name, "--connect", &self.machines[0].addr]).expect(0);
    }

    /// Waits until exactly these machines hold every star, and all of them are working voters. Their number must be 1, 3 or 5.
    fn settle(&self) {
        let known: Vec<_> = self.machines.iter().map(|machine| (machine.name.clone(), machine.addr.clone())).collect();
        let names: Vec<&String> = self.machines.iter().map(|machine| &machine.name).collect();
        let are_all = |found: &[String]| found.len() == names.len() && names.iter().all(|name| found.contains(name));
        wait_until(&format!("{names:?} hold all stars and vote"), || {
            let cluster = block_on(status::gather_with(&known, Duration::from_secs(5), &star::Credentials::none()));
            let votes = |plane: &PlaneStatus| plane.role == "member" && are_all(&plane.voters);
            let mut planes = cluster.servers.iter().map(|server| server.own.as_ref()?.plane.as_ref());
            cluster.servers.len() == names.len()
                && cluster.servers.iter().all(|server| server.state == UP)
                && planes.all(|plane| plane.is_some_and(votes))
                && !cluster.stars.is_empty()
                && cluster.stars.iter().all(|star| are_all(&star.members) && star.on_the_way() == 0)
        });
    }
}

fn connect(addr: &str, only_given: bool) -> BlockingClient {
    let options = Options { transport: Transport::Tcp, only_given, ..Options::default() };
    BlockingClient::connect(&[addr.to_owned()], options).expect("the server answers")
}

/// What the clients have done.
#[derive(Default)]
struct Record {
    history: Mutex<History>,
    /// The acknowledged keys that are written only once, so that no later write hides their loss. Each is its own value.
    unique_keys: Mutex<Vec<String>>,
}

impl Record {
    fn write(&self, client: &BlockingClient, key: &str, value: &str) -> bool {
        let call = Clock.now();
        let version = client.set(key, value.to_owned()).ok();
        let value = Some(value.as_bytes());
        let ret = version.map(|_| Clock.now());
        let ok = version.is_some();
        let done = Done { client: 0, op: Op::Write, key, value, version, if_version: None, call, ret, ok };
        self.history.lock().expect("no client panics").add(&done);
        ok
    }

    /// Reads a key, and returns its value. `None` if the read fails.
    fn read(&self, client: &BlockingClient, key: &str) -> Option<Vec<u8>> {
        let call = Clock.now();
        let found = client.get(key).ok()?;
        let ret = Some(Clock.now());
        let (value, version) = found.as_ref().map(|object| (object.value.as_ref(), object.version)).unzip();
        let done = Done { client: 1, op: Op::Read, key, value, version, if_version: None, call, ret, ok: true };
        self.history.lock().expect("no client panics").add(&done);
        Some(value.unwrap_or_default().to_vec())
    }

    /// Does one round of a client's work.
    fn work(&self, client: &BlockingClient, thread: usize, round: usize) {
        let unique = format!("unique-{thread}-{round}");
        if self.write(client, &unique, &unique) {
            self.unique_keys.lock().expect("no client panics").push(unique.clone());
        }
        self.write(client, &hot_key(round * 7), &unique);
        self.read(client, &hot_key(round * 5 + thread));
    }

    /// Waits until the clients have had 20 more writes acknowledged.
    fn wait_for_progress(&self) {
        let count = || self.unique_keys.lock().expect("no client panics").len();
        let before = count();
        wait_until("the clients make progress", || count() >= before + 20);
    }
}

fn hot_key(number: usize) -> String {
    format!("hot-{}", number % HOT_KEYS)
}

#[test]
fn no_write_is_lost_while_every_machine_is_replaced() {
    let mut cluster = Deployment::start();
    cluster.settle();
    // The clients know only the first address, and must follow the cluster. They end when `running` is dropped.
    let record = Arc::new(Record::default());
    let running = Arc::new(());
    let clients = [(); 2].map(|()| Arc::new(connect(&cluster.first_addr, false)));
    let start_client = |thread: usize| {
        let client = clients[thread].clone();
        let record = record.clone();
        let running = Arc::downgrade(&running);
        std::thread::spawn(move || {
            for round in (0..usize::MAX).take_while(|_| running.strong_count() > 0) {
                record.work(&client, thread, round);
                pause();
            }
        })
    };
    let threads: Vec<_> = (0..2).map(start_client).collect();
    record.wait_for_progress();

    (0..4).for_each(|_| cluster.add());
    cluster.settle();
    let knows_all = |client: &Arc<BlockingClient>| client.client().is_ok_and(|client| client.addresses().len() == 5);
    wait_until("the clients know the new servers", || clients.iter().all(knows_all));
    for number in 0..5 {
        record.wait_for_progress();
        if number % 2 == 0 {
            cluster.destroy_oldest();
        } else {
            cluster.drain_oldest();
        }
        cluster.add();
        cluster.settle();
    }
    assert_eq!(cluster.machines[0].name, "m5", "no original machine is left");
    (0..2).for_each(|_| cluster.drain_oldest());

    for victim in 0..3 {
        cluster.settle();
        cluster.machines[victim].kill();
        let peer = cluster.machines[(victim + 1) % 3].addr.clone();
        let client = connect(&peer, false);
        for key in (0..HOT_KEYS).map(hot_key) {
            wait_until("every star accepts writes", || record.write(&client, &key, &format!("at {}", Clock.now().0)));
        }
        record.wait_for_progress();
        if victim < 2 {
            cluster.machines[victim].join(&peer);
        }
    }

    drop(running);
    threads.into_iter().for_each(|thread| thread.join().expect("no client panics"));
    let unique_keys = record.unique_keys.lock().expect("no client panics");
    for machine in &cluster.machines[..2] {
        let client = connect(&machine.addr, true);
        for key in unique_keys.iter() {
            let is_kept = |value: &Vec<u8>| assert_eq!(value, key.as_bytes(), "{key} at {}", machine.name);
            wait_until("a read is answered", || record.read(&client, key).inspect(is_kept).is_some());
        }
        for key in (0..HOT_KEYS).map(hot_key) {
            wait_until("a read is answered", || record.read(&client, &key).is_some());
        }
    }
    let history = record.history.lock().expect("no client panics");
    assert_eq!(versions::check(&history), Verdict::Linearizable);
    assert_eq!(wgl::check(&history, wgl::STATES_MAX), Verdict::Linearizable);
}
