//! Objects of any size, attributes, ranges, expiry and listings, through the Rust clients and in JSON.

use std::{
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use bytes::Bytes;
use serde_json::{Value, json};
use star::{
    BlockingClient, ByteRange, CasOutcome, Condition, Encoding, ErrorCode, Event, Options, StarClient, StarCluster,
    Transport, WriteOptions,
};
use star_core::{Clock, object::CHUNK_BYTES};
use star_test_support::{block_on, time_limit};
use tokio::io::AsyncReadExt;

use crate::long_lease;

/// Two chunks and a part of a third.
const LARGE: usize = 2 * CHUNK_BYTES + 1000;

fn pattern(bytes: usize, seed: u32) -> Bytes {
    (0..bytes as u32).map(|at| (at ^ seed).wrapping_mul(2_654_435_761).to_le_bytes()[3]).collect()
}

fn addrs(cluster: &StarCluster) -> Vec<String> {
    cluster.servers().map(|server| server.addr().to_owned()).collect()
}

fn options(transport: Transport) -> Options {
    Options { transport, give_up_after: time_limit(), ..Options::default() }
}

async fn start(servers: usize, transport: Transport) -> (StarCluster, StarClient) {
    let cluster = long_lease::cluster(servers).await;
    let client = StarClient::connect(&addrs(&cluster), options(transport)).await.expect("a client");
    (cluster, client)
}

async fn put(client: &StarClient, key: &str, value: Bytes, options: WriteOptions) {
    let outcome = client.put(key, value, options, Condition::Always).await.expect("a write");
    assert!(matches!(outcome, CasOutcome::Written(_)));
}

async fn read(client: &StarClient, key: &str, range: impl Into<ByteRange>) -> Bytes {
    client.reader(key, range).await.expect("a read").expect("an object").read_all().await.expect("all bytes")
}

async fn wait_until_used(client: &StarClient, wanted: impl Fn(usize) -> bool) {
    let deadline = Clock.now() + time_limit();
    while !wanted(client.capacity().await.expect("the usage").used_bytes as usize) {
        assert!(Clock.now() < deadline, "{:?}", client.capacity().await);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn ask(cluster: &StarCluster, request: &Value) -> Value {
    let mut stream = TcpStream::connect(&addrs(cluster)[0]).expect("a connection");
    let text = request.to_string();
    stream.write_all(&[&(text.len() as u64).to_be_bytes(), text.as_bytes()].concat()).expect("a request");
    let mut length = [0; 8];
    stream.read_exact(&mut length).expect("a response");
    serde_json::from_reader(stream.take(u64::from_be_bytes(length))).expect("JSON")
}

#[test]
fn a_stream_becomes_one_object_at_its_commit() {
    block_on(async {
        let (cluster, client) = start(3, Transport::Tcp).await;
        let local = StarClient::connect(&addrs(&cluster), options(Transport::Shm)).await.expect("a client");
        let mut watch = client.subscribe("").await.expect("a subscription");
        for size in [0, 5, CHUNK_BYTES, CHUNK_BYTES + 1, LARGE] {
            let key = format!("k{size}");
            let value = pattern(size, 1);
            let mut writer = client.writer(&key, WriteOptions::default().content_type("a/b"));
            tokio::io::copy(&mut &value[..], &mut writer).await.expect("a copy");
            writer.options_mut().attributes.metadata.insert("sum".into(), "late".into());
            assert_eq!(client.stat(&key).await, Ok(None));
            let Ok(CasOutcome::Written(version)) = writer.commit(Condition::IfAbsent).await else {
                panic!("no commit")
            };

            let Ok(Event::Changed(notice)) = watch.next().await else { panic!("no event") };
            assert_eq!((&*notice.key, notice.version, notice.value_bytes), (&*key, version, Some(size as u64)));
            for client in [&client, &local] {
                let info = client.stat(&key).await.expect("a read").expect("an object");
                assert_eq!((info.version, info.size, info.expires_ms), (version, size as u64, None));
                assert_eq!(
                    (info.attributes.content_type.as_deref(), &*info.attributes.metadata["sum"]),
                    (Some("a/b"), "late")
                );
                assert!(info.modified_ms.is_some_and(|time| time.abs_diff(Clock.unix_ms()) < 600_000));
                assert!(client.get(&key).await.expect("a read").expect("an object").value == value);
                assert!(*client.get_ref(&key).await.expect("a read").expect("an object") == value);
                assert!(read(client, &key, ..).await == value);
                assert!(read(client, &key, 3..).await == value[size.min(3)..]);
                assert!(read(client, &key, ByteRange::last(1002)).await == value[size.saturating_sub(1002)..]);
            }
        }
        assert_eq!(client.list("", None, 100).await.expect("a list").keys.len(), 5);
        assert_eq!(local.capacity().await.expect("the usage").objects, 5);
    });
}

#[test]
fn a_slow_reader_keeps_its_version_and_all_other_chunks_are_collected() {
    block_on(async {
        let (_cluster, client) = start(1, Transport::Tcp).await;
        let old = pattern(LARGE, 1);
        let options = WriteOptions::default;
        put(&client, "k", old.clone(), options()).await;
        let version = client.stat("k").await.expect("a read").expect("an object").version;
        let mut reader = client.reader("k", ..).await.expect("a read").expect("an object");
        client.set("k", "small").await.expect("a write");

        let conflict = client.put("k", pattern(LARGE, 2), options(), Condition::IfAbsent).await;
        assert!(matches!(conflict, Ok(CasOutcome::Conflict(_))));
        let mut dropped = client.writer("dropped", options());
        dropped.append(&old).await.expect("a write");
        drop(dropped);
        wait_until_used(&client, |used| used < LARGE + CHUNK_BYTES / 2).await;

        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes).await.expect("the old version");
        assert!(bytes == old);
        drop(reader);
        assert!(
            client.reader_of_version("k", version, ..).await.is_err_and(|error| error.has_code(ErrorCode::Replaced))
        );
        wait_until_used(&client, |used| used < CHUNK_BYTES / 2).await;
    });
}

#[test]
fn plain_calls_take_values_above_the_limit_of_one_request() {
    let cluster = block_on(long_lease::cluster(1));
    let client = BlockingClient::connect(&addrs(&cluster), options(Transport::Auto)).expect("a client");
    let value = pattern(client.client().expect("a client").value_bytes_max() + 1, 3);
    // The store has space for only a few of them, so the replaced ones must go at once.
    let version = (0..8).map(|_| client.set("k", value.clone()).expect("a write")).last();
    let found = client.get_many(&["k", "none"]).expect("a read");
    assert!(matches!(&found[..], [Some(object), None] if object.value == value && Some(object.version) == version));
    assert_eq!(ask(&cluster, &json!({"type": "GET", "key": "k"}))["code"], "TOO_LARGE");

    let mut writer = client.writer("copy", WriteOptions::default()).expect("a writer");
    let mut reader = client.reader("k", 7..LARGE as u64).expect("a read").expect("an object");
    std::io::copy(&mut reader, &mut writer).expect("a copy");
    writer.commit(Condition::Always).expect("a commit");
    assert!(client.get("copy").expect("a read").expect("an object").value == value[7..LARGE]);
}

#[test]
fn an_object_expires_with_a_delete_unless_it_is_written_again() {
    block_on(async {
        let (_cluster, client) = start(3, Transport::Auto).await;
        let mut watch = client.subscribe("").await.expect("a subscription");
        put(&client, "later", "v".into(), WriteOptions::default().ttl(Duration::from_hours(1))).await;
        put(&client, "renewed", "v".into(), WriteOptions::default().ttl(Duration::from_millis(200))).await;
        client.set("renewed", "for ever").await.expect("a write");
        put(&client, "gone", pattern(LARGE, 1), WriteOptions::default().ttl(Duration::from_millis(300))).await;
        while !matches!(watch.next().await, Ok(Event::Changed(notice)) if notice.key == "gone" && notice.value_bytes.is_none())
        {
        }
        assert_eq!((client.get("gone").await, client.contains("gone").await), (Ok(None), Ok(false)));
        assert_eq!(client.list("", None, 10).await.expect("a list").keys, ["later", "renewed"]);
        let later = client.stat("later").await.expect("a read").expect("an object");
        assert_eq!(later.expires_ms, later.modified_ms.map(|time| time + 3_600_000));
    });
}

#[test]
fn a_scan_combines_folders_across_servers_and_pages() {
    block_on(async {
        let cluster = long_lease::spread_cluster(3, 1).await;
        let client = cluster.connect().await.expect("a client");
        for key in (0..40).map(|file| format!("d/{}/{file}", file % 4)).chain(["d/1".into(), "e".into()]) {
            client.write(&key, "[1]".into(), Encoding::Json, Condition::Always).await.expect("a write");
        }
        let mut entries = Vec::new();
        let mut after = None::<String>;
        loop {
            let page = client.scan("d/", "/", after.as_deref(), 2).await.expect("a page");
            after = page.entries.last().map(|entry| entry.key.clone());
            entries.extend(page.entries.into_iter().map(|entry| (entry.key, entry.object.map(|info| info.size))));
            if !page.more {
                break;
            }
        }
        let expected = [("d/0/", None), ("d/1", Some(3)), ("d/1/", None), ("d/2/", None), ("d/3/", None)];
        assert_eq!(entries, expected.map(|(key, size)| (key.to_owned(), size)));
        assert_eq!(client.delete_prefix("d/").await, Ok(41));
        assert_eq!(client.list("", None, 10).await.expect("a list").keys, ["e"]);
    });
}

#[test]
fn json_clients_upload_describe_read_list_and_delete() {
    let cluster = block_on(long_lease::cluster(3));
    let ask = |request: Value| ask(&cluster, &request);
    let upload = "0e9c7f7e-51d3-4d4b-9f0e-1f6f3a7c2b11";
    let head = json!({"type": "PUT", "key": "d/k", "upload": upload, "size": 7, "chunk_size": 4, "content_type": "text/plain"});
    let chunk =
        |index, value| json!({"type": "PUT_CHUNK", "key": "d/k", "upload": upload, "index": index, "value": value});
    assert_eq!(ask(json!({"type": "HOLD", "key": "d/k", "upload": upload}))["status"], "OK");
    assert_eq!(ask(chunk(0, "abcd"))["status"], "OK");
    assert_eq!(ask(head.clone())["code"], "INCOMPLETE");
    assert_eq!((&ask(chunk(1, "efg"))["status"], &ask(chunk(1, "xyz"))["status"]), (&json!("OK"), &json!("CONFLICT")));
    let version = ask(head)["version"].clone();
    assert_eq!(ask(json!({"type": "HOLD", "key": "d/k", "upload": upload, "release": true}))["status"], "OK");

    assert_eq!(
        ask(json!({"type": "GET", "key": "d/k"})),
        json!({"status": "OK", "value": "abcdefg", "version": version})
    );
    let range = ask(json!({"type": "READ", "key": "d/k", "offset": 2, "length": 4, "if_version": version}));
    assert_eq!(
        (&range["value"], &range["size"], &range["content_type"]),
        (&json!("cdef"), &json!(7), &json!("text/plain"))
    );
    assert_eq!(ask(json!({"type": "READ", "key": "d/k", "if_version": 999}))["status"], "CONFLICT");

    ask(json!({"type": "PUT", "key": "j", "value": [10], "metadata": {"n": "\""}, "ttl_ms": 3_600_000}));
    assert_eq!(ask(json!({"type": "GET", "keys": ["j"]}))["results"][0]["value"], json!([10]));
    assert_eq!(ask(json!({"type": "READ", "key": "j", "offset": 1, "length": 1}))["value"], "1");
    assert_eq!(ask(json!({"type": "STAT", "key": "j"}))["metadata"], json!({"n": "\""}));
    let page = ask(json!({"type": "SCAN", "delimiter": "/"}));
    assert_eq!(
        (&page["prefixes"], &page["objects"][0]["size"], &page["more"]),
        (&json!(["d/"]), &json!(4), &json!(false))
    );

    let internal = format!("{}c", star_core::object::INTERNAL_PREFIX);
    for (request, code) in [
        (json!({"type": "SET", "key": internal, "value": ""}), "BAD_REQUEST"),
        (json!({"type": "PUT", "key": "j", "value": "", "ttl_ms": 0}), "BAD_REQUEST"),
        (json!({"type": "PUT", "key": "j", "value": "", "metadata": {"n": "v".repeat(9000)}}), "TOO_LARGE"),
        (json!({"type": "PUT", "key": "j", "upload": upload, "size": u64::MAX, "chunk_size": 1}), "TOO_LARGE"),
        (json!({"type": "PUT", "key": "j", "upload": upload, "size": 1, "chunk_size": 0}), "BAD_REQUEST"),
        (json!({"type": "HOLD", "key": "j", "upload": "mine"}), "BAD_REQUEST"),
        (json!({"type": "DELETE_PREFIX"}), "BAD_REQUEST"),
    ] {
        assert_eq!(ask(request.clone())["code"], code, "{request}");
    }
    let delete = || ask(json!({"type": "DELETE_PREFIX", "prefix": "", "limit": 1}));
    let deleted = |count, more| json!({"status": "OK", "deleted": count, "more": more});
    assert_eq!([delete(), delete(), delete()], [deleted(1, true), deleted(1, false), deleted(0, false)]);
}

#[test]
fn both_clients_count_expire_and_lock() {
    let hour = Duration::from_hours(1);
    block_on(async {
        let (cluster, client) = start(3, Transport::Tcp).await;
        let objects = [("a", Bytes::from("41")), ("b", Bytes::new())];
        client.put_many(&objects, WriteOptions::default().ttl(hour)).await.expect("writes");
        assert_eq!(client.increment("a", 1, None).await, Ok(42));
        let lock = client.lock("lock", hour).await.expect("a lock");
        let addrs = addrs(&cluster);
        let blocking = tokio::task::spawn_blocking(move || {
            let client = BlockingClient::connect(&addrs, options(Transport::Auto)).expect("a client");
            assert_eq!(client.increment("a", -2, None), Ok(40));
            assert!(client.stat("a").expect("a read").expect("an object").expires_ms.is_some());
            client.expire("a", star::Expiry::Never, Condition::Always).expect("a write").expect("an object");
            assert_eq!(client.stat("a").expect("a read").expect("an object").expires_ms, None);
            assert_eq!(client.delete_many(&["a", "b", "c"]), Ok(2));
            assert!(client.try_lock("lock", hour, Duration::ZERO).expect("an attempt").is_none());
            client
        });
        let blocking = blocking.await.expect("the calls");
        let token = lock.token();
        assert!(lock.is_held());
        drop(lock);
        let next = tokio::task::spawn_blocking(move || {
            let lock = blocking.lock("lock", hour).expect("a lock");
            assert_eq!(blocking.wait(lock.release()), Ok(Ok(true)));
            lock.token()
        });
        assert!(next.await.expect("the calls") > token);
        assert_eq!(client.contains("lock").await, Ok(false));
    });
}
