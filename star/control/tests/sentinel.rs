//! A Redis that sentinels watch: its primary is killed, or asked to step down, and a replica takes its place.

use std::time::Duration;

use bytes::Bytes;
use star_control::{Acquired, CasOutcome, ControlPlane, PlaneError, RedisOptions, RedisPlane, Revision, Versioned};
use star_core::{Clock, Incarnation};
use star_test_support::{RedisServer, time_limit};

use crate::support::{TTL_MAX, redis_plane, settle};

const HOLDER: Incarnation = Incarnation(7);

async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let until = Clock.now() + time_limit();
    while !holds().await {
        assert!(Clock.now() < until, "it never came true that {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn plane_by(sentinels: &str) -> RedisPlane {
    let answer = Duration::from_secs(5);
    let options = RedisOptions { ttl_max: TTL_MAX, answer, ..RedisOptions::new(sentinels, "test") };
    RedisPlane::new(options).expect("a good URL")
}

/// What a Redis needs so that a failover loses nothing.
const SAFE: &str = "min-replicas-to-write 1\nmin-replicas-max-lag 1\nrepl-ping-replica-period 1";

/// A primary with two replicas, of which the first one takes over, and a sentinel that knows all.
struct Watched {
    primary: RedisServer,
    next: RedisServer,
    _other: RedisServer,
    sentinel: RedisServer,
}

impl Watched {
    async fn start() -> Self {
        let primary = RedisServer::start(SAFE);
        let next = RedisServer::replica_of(&primary, &format!("{SAFE}\nreplica-priority 1"));
        let other = RedisServer::replica_of(&primary, SAFE);
        let sentinel = RedisServer::sentinel_of(&primary, "");
        let watched = Self { primary, next, _other: other, sentinel };
        let mut ask = connection(&watched.sentinel).await;
        eventually("the sentinel knows the replicas", async || {
            let mut command = redis::cmd("SENTINEL");
            let known = command.arg("replicas").arg("main").query_async::<Vec<redis::Value>>(&mut ask).await;
            known.is_ok_and(|replicas| replicas.len() == 2)
        })
        .await;
        watched
    }

    /// Waits until the next primary has this revision of the document.
    async fn next_has(&self, wanted: u64) {
        let mut copy = connection(&self.next).await;
        eventually("the replica has the document", async || {
            let found = redis::cmd("HGET").arg("{star:test}:document:k").arg("revision").query_async(&mut copy).await;
            found.is_ok_and(|revision: Option<u64>| revision == Some(wanted))
        })
        .await;
    }

    /// One of the sentinels is not there, and need not be.
    fn plane(&self) -> RedisPlane {
        plane_by(&format!("redis+sentinel://127.0.0.1:1,127.0.0.1:{}/main", self.sentinel.port))
    }
}

async fn connection(server: &RedisServer) -> redis::aio::MultiplexedConnection {
    let client = redis::Client::open(server.url()).expect("a client");
    client.get_multiplexed_async_connection().await.expect("a connection")
}

/// What comes of a write, once the primary has a replica.
async fn write(plane: &RedisPlane, after: u64, value: &'static str, unleased: &[String]) -> CasOutcome {
    let until = Clock.now() + time_limit();
    loop {
        match plane.compare_and_set("k", Revision(after), Bytes::from(value), unleased).await {
            Ok(outcome) => return outcome,
            Err(error) => assert!(error.retry() && Clock.now() < until, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_takes_over_is_found_and_takes_no_lease_for_free_that_it_may_not_know_on_redis() {
    let watched = Watched::start().await;
    let plane = watched.plane();
    assert_eq!(write(&plane, 0, "v", &[]).await, CasOutcome::Done(Revision(1)));
    settle(&plane).await;
    assert_eq!(plane.acquire("s", HOLDER, TTL_MAX).await, Ok(Acquired::Held));
    let asleep = tokio::spawn({
        let plane = plane.clone();
        async move { watch(&plane, Revision(1)).await }
    });

    // A replica is asked for nothing, whatever it has.
    let behind = redis_plane(&watched.next.url());
    let refused = behind.get("k").await.expect_err("a replica");
    assert!(refused.retry() && refused.to_string().contains("not the primary"), "{refused}");
    watched.next_has(1).await;

    let Watched { primary, next, _other, sentinel: _sentinel } = watched;
    drop(primary);
    let error = plane.get("k").await.expect_err("nobody listens");
    assert!(matches!(error, PlaneError::Unreachable { .. }), "{error}");
    eventually("the replica is found", async || match plane.get("k").await {
        Ok(found) => {
            assert_eq!(found, Some(Versioned { revision: Revision(1), value: Bytes::from("v") }));
            true
        }
        Err(error) => {
            assert!(error.retry(), "{error}");
            false
        }
    })
    .await;
    // As if the lease had not reached the replica: it may still run.
    eventually("the new primary takes writes", async || {
        let mut copy = connection(&next).await;
        redis::cmd("DEL").arg("{star:test}:lease:s").query_async::<i64>(&mut copy).await.is_ok()
    })
    .await;
    let unleased = ["s".to_owned()];
    let evict = async || write(&plane, 1, "w", &unleased).await;
    assert_eq!(evict().await, CasOutcome::Leased("s".into()), "a lease that it may not know");
    eventually("all leases of before are over", async || evict().await == CasOutcome::Done(Revision(2))).await;
    let heard = asleep.await.expect("a watcher");
    assert_eq!(heard, Versioned { revision: Revision(2), value: Bytes::from("w") }, "who watched hears of it");
}

/// The former primary goes on taking writes for some seconds, and loses them when it becomes a replica.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_goes_to_the_new_primary_as_soon_as_the_sentinels_name_it_on_redis() {
    let watched = Watched::start().await;
    let plane = watched.plane();
    assert_eq!(write(&plane, 0, "v", &[]).await, CasOutcome::Done(Revision(1)));
    watched.next_has(1).await;
    let mut ask = connection(&watched.sentinel).await;
    eventually("the sentinel begins", async || {
        redis::cmd("SENTINEL").arg("failover").arg("main").query_async::<()>(&mut ask).await.is_ok()
    })
    .await;
    eventually("the sentinel names the next one", async || {
        let mut command = redis::cmd("SENTINEL");
        let named = command.arg("get-master-addr-by-name").arg("main").query_async::<(String, u16)>(&mut ask).await;
        named.is_ok_and(|(_, port)| port == watched.next.port)
    })
    .await;
    // The sentinel ends all connections of a Redis that it promotes, so the answer may be lost: then the second try is a conflict.
    let outcome = write(&plane, 1, "w", &[]).await;
    assert!([CasOutcome::Done(Revision(2)), CasOutcome::Conflict].contains(&outcome), "{outcome:?}");
    let mut next = connection(&watched.next).await;
    let found = redis::cmd("HGET").arg("{star:test}:document:k").arg("value").query_async::<String>(&mut next).await;
    assert_eq!(found.expect("an answer"), "w");
}

#[tokio::test]
async fn a_primary_that_may_lose_writes_in_a_failover_is_refused_on_redis() {
    let primary = RedisServer::start("");
    let _replica = RedisServer::replica_of(&primary, "");
    let sentinel = RedisServer::sentinel_of(&primary, "");
    let plane = plane_by(&format!("redis+sentinel://127.0.0.1:{}/main", sentinel.port));
    eventually("the sentinel knows the replica", async || match plane.get("k").await {
        Err(error) => error.retry() && error.to_string().contains("min-replicas-to-write 1"),
        Ok(_) => false,
    })
    .await;
}

#[tokio::test]
async fn sentinels_that_want_a_password_are_given_the_one_of_the_url_on_redis() {
    let primary = RedisServer::start("requirepass secret");
    for settings in ["", "requirepass secret"] {
        let settings = format!("sentinel auth-pass main secret\n{settings}");
        let sentinel = RedisServer::sentinel_of(&primary, &settings);
        for login in [":secret", "default:secret"] {
            let plane = plane_by(&format!("redis+sentinel://{login}@127.0.0.1:{}/main", sentinel.port));
            assert_eq!(plane.get("k").await, Ok(None), "{login} {settings}");
        }
        let wrong = plane_by(&format!("redis+sentinel://:wr0ng@127.0.0.1:{}/main", sentinel.port));
        let error = wrong.get("k").await.expect_err("another password").to_string();
        assert!(!error.contains("wr0ng"), "{error}");
    }
}

/// Waits for a change, however often the plane goes away meanwhile.
async fn watch(plane: &RedisPlane, after: Revision) -> Versioned {
    loop {
        match plane.changed("k", after).await {
            Ok(news) => return news,
            Err(error) => assert!(error.retry(), "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn sentinels_that_name_no_primary_are_told_by_name_on_redis() {
    let primary = RedisServer::start("");
    let sentinel = RedisServer::sentinel_of(&primary, "");
    let error = plane_by(&format!("redis+sentinel://127.0.0.1:1,127.0.0.1:{}/other", sentinel.port));
    let error = error.get("k").await.expect_err("it is called main");
    let text = error.to_string();
    assert!(error.retry() && text.contains("127.0.0.1:1: ") && text.contains("no primary called \"other\""), "{text}");
}
