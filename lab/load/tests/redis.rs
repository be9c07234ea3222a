//! Loads on a real Redis with a replica: writes count when the replica has them, and many share a `WAIT`.

use std::collections::BTreeMap;

use star_bench::{Distribution, Options, Report, Security, System, Target};
use star_test_support::{RedisServer, ask_redis};

/// Starts a server and its replica, which has all that the server has.
fn pair() -> (RedisServer, RedisServer) {
    let primary = RedisServer::start("");
    let replica = RedisServer::replica_of(&primary, "");
    replica.wait_for_reply("INFO replication", "master_link_status:up");
    primary.wait_for_reply("INFO replication", "state=online");
    (primary, replica)
}

/// Returns how often a server ran a command, those of its primary included.
fn calls(server: &RedisServer, command: &str) -> u64 {
    let stats = ask_redis(server.port, "INFO commandstats").expect("an answer");
    let calls = stats.split_once(&format!("cmdstat_{command}:calls=")).map(|(_, rest)| rest.split(',').next());
    calls.flatten().map_or(0, |calls| calls.parse().expect("a number"))
}

async fn load(server: &RedisServer, replicas: usize, options: Options) -> Report {
    let targets = vec![Target { addr: format!("127.0.0.1:{}", server.port), store: None }];
    let options = Options { system: System::Redis { replicas }, targets, ..options };
    star_bench::run(options, |_| {}).await.expect("a load")
}

fn options() -> Options {
    Options {
        system: System::Redis { replicas: 0 },
        security: Security::None,
        targets: Vec::new(),
        leaders: Vec::new(),
        rotates: false,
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
    let (primary, replica) = pair();
    let mut before = (0, 0);
    for read_share in [0.0, 0.5] {
        let report = load(&primary, 1, Options { read_share, ..options() }).await;
        assert_eq!((report.errors, report.read.ops > 0), (0, read_share > 0.0), "{report:?}");
        let (sets, waits) = (calls(&primary, "set"), calls(&primary, "wait"));
        let (new_sets, new_waits) = (sets - before.0, waits - before.1);
        before = (sets, waits);
        assert!(report.write.ops > 0 && new_sets >= report.write.ops, "{new_sets} SETs: {report:?}");
        assert!(new_waits > 0 && new_sets > 4 * new_waits, "{new_sets} SETs and {new_waits} WAITs: {report:?}");
        assert_eq!(calls(&replica, "set"), sets, "all are answered, so the replica has them");
    }
}

#[tokio::test]
async fn writes_that_too_few_replicas_have_are_refused_on_redis() {
    let (primary, _replica) = pair();
    // A WAIT gives up after 5 s, before the load does.
    let report = load(&primary, 2, Options { seconds: 4.5, fill: false, ..options() }).await;
    assert_eq!(report.error_codes, BTreeMap::from([("TOO_FEW_REPLICAS".to_owned(), 64)]), "{report:?}");
    assert_eq!((report.write.ops, calls(&primary, "wait")), (0, 2), "a WAIT for each connection: {report:?}");
}
