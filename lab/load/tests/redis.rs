//! Loads on a real Redis with a replica: writes count when the replica has them, and many share a `WAIT`.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Read, Write},
    net::TcpStream,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

use star_bench::{Distribution, Options, Report, Security, System, Target};

/// A server with a directory of its own. Both go away with it.
struct Redis {
    process: Child,
    port: u16,
    directory: PathBuf,
}

impl Redis {
    async fn start(primary: Option<&Self>) -> Self {
        let port = star_test_support::free_port();
        let directory = std::env::temp_dir().join(format!("star-bench-test-{}-{port}", std::process::id()));
        fs::create_dir_all(&directory).expect("a directory");
        let mut command = Command::new("redis-server");
        command.args(["--bind", "127.0.0.1", "--save", "", "--repl-diskless-sync-delay", "0", "--port"]);
        command.arg(port.to_string()).arg("--dir").arg(&directory);
        if let Some(primary) = primary {
            command.args(["--replicaof", &format!("127.0.0.1 {}", primary.port)]);
        }
        let process = command.stdout(Stdio::null()).spawn();
        let process = process.expect("redis-server can be started: install the package redis-server");
        let server = Self { process, port, directory };
        server.until("PING", "+PONG").await;
        server
    }

    /// A server and its replica, which has all that the server has.
    async fn pair() -> (Self, Self) {
        let primary = Self::start(None).await;
        let replica = Self::start(Some(&primary)).await;
        replica.until("INFO replication", "master_link_status:up").await;
        primary.until("INFO replication", "state=online").await;
        (primary, replica)
    }

    /// Says a command and hears what comes until the server has nothing more to say.
    fn ask(&self, command: &str) -> io::Result<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port))?;
        write!(stream, "{command}\r\nQUIT\r\n")?;
        let mut heard = String::new();
        stream.read_to_string(&mut heard)?;
        Ok(heard)
    }

    async fn until(&self, command: &str, wanted: &str) {
        for _ in 0..6000 {
            if self.ask(command).is_ok_and(|heard| heard.contains(wanted)) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("{command} never says {wanted}: {:?}", self.ask(command));
    }

    /// How often it ran a command, those of its primary included.
    fn calls(&self, command: &str) -> u64 {
        let stats = self.ask("INFO commandstats").expect("an answer");
        let calls = stats.split_once(&format!("cmdstat_{command}:calls=")).map(|(_, rest)| rest.split(',').next());
        calls.flatten().map_or(0, |calls| calls.parse().expect("a number"))
    }

    async fn load(&self, replicas: usize, options: Options) -> Report {
        let targets = vec![Target { addr: format!("127.0.0.1:{}", self.port), store: None }];
        let options = Options { system: System::Redis { replicas }, targets, ..options };
        star_bench::run(options, |_| {}).await.expect("a load")
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

fn options() -> Options {
    Options {
        system: System::Redis { replicas: 0 },
        security: Security::None,
        targets: Vec::new(),
        leaders: Vec::new(),
        servers: 2,
        pids: Vec::new(),
        clients: 2,
        pipeline: 32,
        rate: None,
        seconds: 0.5,
        warm_up_seconds: 0.0,
        read_share: 0.0,
        keys: 100,
        distribution: Distribution::Uniform,
        value_bytes: 24,
        fill: true,
        record: false,
        seed: 1,
    }
}

#[tokio::test]
async fn writes_under_way_together_share_a_wait_on_redis() {
    let (primary, replica) = Redis::pair().await;
    let mut before = (0, 0);
    for read_share in [0.0, 0.5] {
        let report = primary.load(1, Options { read_share, ..options() }).await;
        assert_eq!((report.errors, report.read.ops > 0), (0, read_share > 0.0), "{report:?}");
        let (sets, waits) = (primary.calls("set"), primary.calls("wait"));
        let (new_sets, new_waits) = (sets - before.0, waits - before.1);
        before = (sets, waits);
        assert!(report.write.ops > 0 && new_sets >= report.write.ops, "{new_sets} SETs: {report:?}");
        assert!(new_waits > 0 && new_sets > 4 * new_waits, "{new_sets} SETs and {new_waits} WAITs: {report:?}");
        assert_eq!(replica.calls("set"), sets, "all are answered, so the replica has them");
    }
}

#[tokio::test]
async fn writes_that_too_few_replicas_have_are_refused_on_redis() {
    let (primary, _replica) = Redis::pair().await;
    // A WAIT gives up after 5 s, before the load does.
    let report = primary.load(2, Options { seconds: 4.5, fill: false, ..options() }).await;
    assert_eq!(report.error_codes, BTreeMap::from([("TOO_FEW_REPLICAS".to_owned(), 64)]), "{report:?}");
    assert_eq!((report.write.ops, primary.calls("wait")), (0, 2), "a WAIT for each connection: {report:?}");
}
