//! What read, write and admin keys may do, for every request in both codecs.

use bytes::Bytes;
use serde_json::{Value, json};
use star::{BlockingClient, ClientError, Condition, Encoding, ErrorCode, Options, Transport, Version, WriteOptions};
use star_core::{
    Key, RequestId,
    message::{ChunkId, ListRequest, Local, ObjectRequest, Request, RequestBody, frame::FrameKind},
    security::{KeyFile, Refusal},
};
use star_test_support::wait_until;

use crate::{
    client::client_options,
    keys::{
        cluster::KeysCluster,
        connection::{CODECS, Codec, Connection, auth, compact, get, outcome, set},
        server::{ORIGINAL, Server},
    },
};

const UPLOAD: &str = "0e9c7f7e-51d3-4d4b-9f0e-1f6f3a7c2b11";

/// Returns the keys and versions of all objects.
fn objects(server: &Server) -> Value {
    server.as_server(&server.ports[0].addr).ok(&json!({"type": "SCAN"}))["objects"].take()
}

#[track_caller]
fn assert_forbidden(server: &Server, connection: &mut Connection, request: &[u8]) {
    let before = objects(server);
    let response = server.counted(Refusal::Forbidden, || connection.exchange(request));
    assert_eq!(outcome(&response), "FORBIDDEN", "{}: {response}", String::from_utf8_lossy(request));
    assert!(!response.to_string().contains(ORIGINAL), "{response}");
    assert_eq!(objects(server), before);
}

#[track_caller]
fn assert_refused<T>(result: Result<T, ClientError>, code: ErrorCode) {
    let error = result.err().expect("a refusal");
    assert!(error.has_code(code), "{error}");
}

/// Returns every request about the object `{prefix}x`, and whether it needs the right to write.
fn requests(prefix: &str, upload: &str) -> Vec<(bool, Value)> {
    let key = format!("{prefix}x");
    vec![
        (false, get(&key)),
        (false, json!({"type": "GET", "keys": [key]})),
        (false, json!({"type": "STAT", "key": key})),
        (false, json!({"type": "READ", "key": key, "offset": 0, "length": 100})),
        (false, json!({"type": "LIST", "prefix": prefix})),
        (false, json!({"type": "SCAN", "prefix": prefix, "delimiter": "/"})),
        (false, json!({"type": "WATCH", "prefix": prefix, "wait_ms": 1})),
        (false, json!({"type": "HOLD", "key": key, "upload": upload})),
        (true, set(&key, "changed")),
        (true, json!({"type": "CAS", "key": format!("{prefix}{upload}"), "value": "new", "if_absent": true})),
        (true, json!({"type": "SET", "entries": [{"key": key, "value": "changed"}]})),
        (true, json!({"type": "PUT", "key": key, "value": "changed", "content_type": "text/plain"})),
        (true, json!({"type": "PUT_CHUNK", "key": key, "upload": upload, "index": 0, "value_b64": "/wA="})),
        (true, json!({"type": "PUT", "key": key, "upload": upload, "size": 2, "chunk_size": 4 << 20})),
        (true, json!({"type": "PUT", "entries": [{"key": key, "value": 1}], "ttl_ms": 3_600_000})),
        (true, json!({"type": "PUT", "key": key, "value": 2, "keep": true})),
        (true, json!({"type": "INCREMENT", "key": key})),
        (true, json!({"type": "EXPIRE", "key": key, "never": true})),
        (true, json!({"type": "DELETE", "key": key})),
        (true, json!({"type": "DELETE", "keys": [key]})),
        (true, json!({"type": "DELETE_PREFIX", "prefix": prefix})),
    ]
}

#[test]
fn every_request_needs_its_right() {
    let server = Server::start(1, "auto", "[faults]\nallow = true");
    let addr = &server.ports[0].addr;
    let reader = server.cluster.new_key("reader", &["--read", "img/"]);
    let writer = server.cluster.new_key("writer", &["--write", "doc/", "--read", "img/"]);
    let admin = server.cluster.new_key("admin", &["--admin"]);
    let everything = server.cluster.new_key("everything", &["--write", ""]);
    // `docs/` is near the prefix `doc/`, but not under it.
    let cases = [
        (&reader, "img/", true, false),
        (&reader, "doc/", false, false),
        (&writer, "img/", true, false),
        (&writer, "doc/", true, true),
        (&writer, "doc/sub/", true, true),
        (&writer, "docs/", false, false),
        (&admin, "docs/", true, true),
    ];
    let mut owner = server.as_server(addr);
    let mut uploads = 0;
    for codec in CODECS {
        for (key, prefix, may_read, may_write) in cases {
            owner.ok(&set(&format!("{prefix}x"), ORIGINAL));
            uploads += 1;
            let mut connection = server.log_in(addr, key);
            for (is_write, request) in requests(prefix, &format!("{uploads:08x}{}", &UPLOAD[8..])) {
                if if is_write { may_write } else { may_read } {
                    let response = connection.ask(codec, &request);
                    assert_eq!(outcome(&response), "OK", "{request} in {codec:?}: {response}");
                } else {
                    assert_forbidden(&server, &mut connection, &codec.encode(&request));
                }
            }
            for kind in ["STATUS", "CAPACITY"] {
                assert_eq!(outcome(&connection.ask(codec, &json!({"type": kind}))), "OK");
            }
        }
    }
    refuse_partly_allowed_requests(&server, &writer);
    refuse_compact_only_requests(&server, &writer);
    need_an_admin_key(&server, &everything, &admin);
    keep_request_ids_apart(&server, &writer, &admin);

    let requests = [auth(&admin), get("doc/x")].map(|request| Codec::Json.encode(&request)).concat();
    assert_eq!(
        server.log_in(addr, &reader).last_errors(&requests),
        ["BAD_REQUEST"],
        "a connection keeps its first key"
    );
}

fn refuse_partly_allowed_requests(server: &Server, writer: &KeyFile) {
    let addr = &server.ports[0].addr;
    let mut connection = server.log_in(addr, writer);
    connection.ok(&set("doc/x", ORIGINAL));
    let entries = |keys: [&str; 2]| keys.map(|key| json!({"key": key, "value": "changed"}));
    for request in [
        json!({"type": "GET", "keys": ["doc/x", server.ports[0].other]}),
        json!({"type": "GET", "keys": [server.ports[0].other, "doc/x"]}),
        json!({"type": "SET", "entries": entries(["doc/x", "img/x"])}),
        json!({"type": "SET", "entries": entries(["img/x", "doc/x"])}),
        json!({"type": "DELETE_PREFIX", "prefix": "doc"}),
        json!({"type": "DELETE_PREFIX", "prefix": "d"}),
        set("doc", "changed"),
        // Rooms need the right to write everything.
        json!({"type": "CREATE", "key": "doc/x", "size": 1 << 20, "lock": 0}),
        json!({"type": "SEAL", "room": 1}),
        json!({"type": "ABORT", "room": 1}),
    ] {
        CODECS.iter().for_each(|codec| assert_forbidden(server, &mut connection, &codec.encode(&request)));
    }
}

fn refuse_compact_only_requests(server: &Server, writer: &KeyFile) {
    let port = &server.ports[0];
    let mut connection = server.log_in(&port.addr, writer);
    let run = 1.into();
    let within = vec!["other/".into()];
    let list = |prefix: &str| ListRequest {
        within: Vec::clone(&within),
        prefix: prefix.into(),
        after: None,
        delimiter: None,
        limit: 10,
        stars: Vec::new(),
    };
    let read_chunk = ObjectRequest::ReadChunk { key: Key::new(&port.other), run, index: 0, range: (..).into() };
    let delete_all = ObjectRequest::DeletePrefix { prefix: "".into(), limit: 10, stars: Vec::new() };
    for request in [Request::from(read_chunk), delete_all.into(), list("").into(), list("other/").into()] {
        assert_forbidden(server, &mut connection, &compact(FrameKind::Request, 1, &request));
    }
    // The prefix is readable, but the parts are not under it.
    let response = connection.exchange(&compact(FrameKind::Request, 1, &Request::from(list("doc/"))));
    assert!(!response.to_string().contains(&port.other), "a forged list shows an unreadable key: {response}");

    let chunk = ChunkId::new(Key::new("doc/x"), run, 0);
    let create = Local::CreateChunk { chunk: chunk.clone(), value_bytes: 1 << 20, lock: 0 };
    for request in [create, Local::SealChunk { room: 1, chunk }] {
        assert_forbidden(server, &mut connection, &compact(FrameKind::Local, 1, &request));
    }
}

fn need_an_admin_key(server: &Server, everything: &KeyFile, admin: &KeyFile) {
    let addr = &server.ports[0].addr;
    let mut everything = server.log_in(addr, everything);
    let mut admin = server.log_in(addr, admin);
    for codec in CODECS {
        assert_forbidden(server, &mut everything, &codec.encode(&json!({"type": "FAIL_PROCESS"})));
        for kind in ["FAIL_LINK", "FIX_LINK"] {
            let request = json!({"type": kind, "server": "a"});
            assert_forbidden(server, &mut everything, &codec.encode(&request));
            assert_ne!(outcome(&admin.ask(codec, &request)), "FORBIDDEN");
        }
    }
    let condition = Condition::Restore { expected: Version(0), generation: 1 };
    let request_id = RequestId::Unnamed;
    let set = RequestBody::Set {
        key: Key::new("restored/1"),
        encoding: Encoding::Raw,
        condition,
        request_id: request_id.clone(),
    };
    let key = Key::new("restored/2");
    let options = WriteOptions::default().content_type("text/plain");
    let put = ObjectRequest::Put { key, options, runs: Vec::new(), condition, request_id };
    let value = Bytes::from("restored");
    for request in [Request { body: set, value: value.clone() }, put.with_value(value)] {
        let request = compact(FrameKind::Request, 1, &request);
        assert_forbidden(server, &mut everything, &request);
        assert_eq!(outcome(&admin.exchange(&request)), "OK");
    }

    let key = Key::new("guarded/k");
    let condition = Condition::Always;
    let request_id = RequestId::Unnamed;
    let frame = |request: ObjectRequest| compact(FrameKind::Request, 1, &Request::from(request));
    let guard = |exists| frame(ObjectRequest::SetGuard { key: key.clone(), exists, request_id: RequestId::Unnamed });
    assert_eq!(outcome(&admin.exchange(&guard(true))), "OK");
    let mut options = WriteOptions::default();
    options.follows_bucket_rules = true;
    let put =
        ObjectRequest::Put { key: key.clone(), options, runs: Vec::new(), condition, request_id: request_id.clone() };
    let delete = ObjectRequest::DeleteByRules { key: key.clone(), condition, request_id };
    for request in [frame(put), frame(delete), guard(false)] {
        assert_eq!(outcome(&everything.exchange(&request)), "FORBIDDEN");
        assert_eq!(outcome(&admin.exchange(&request)), "OK");
    }
}

fn keep_request_ids_apart(server: &Server, one: &KeyFile, other: &KeyFile) {
    let addr = &server.ports[0].addr;
    for codec in CODECS {
        let write = |key: &KeyFile, value: &str| {
            let request = json!({"type": "SET", "key": "doc/id", "value": value, "request_id": format!("{codec:?}")});
            server.log_in(addr, key).ask(codec, &request)["version"].as_u64().expect("a version")
        };
        let first = write(one, "one");
        assert!(write(other, "other") > first, "equal ids of two keys are two writes");
        assert_eq!(write(one, "one"), first, "a retry with the same key gets the first result");
        assert_eq!(server.as_server(addr).ok(&get("doc/id"))["value"], "other");
    }
}

#[test]
fn large_objects_and_the_mapped_store_follow_the_rights() {
    let server = Server::start(1, "auto", "");
    let cluster = &server.cluster;
    let other = &server.ports[0].other;
    let writer = cluster.add_key("writer", &["--write", "doc/"]);
    let reader = cluster.add_key("reader", &["--read", "doc/"]);
    let wide = cluster.add_key("wide", &["--read", "", "--write", "doc/"]);
    let admin = cluster.add_key("admin", &["--admin"]);
    let connect = |key, transport| {
        let options = Options { transport, ..client_options() };
        BlockingClient::connect(&cluster.place.addrs, options.with_key_file(key))
    };
    let value = |bytes: usize, step: usize| (0..bytes).map(|at| (at * step % 251) as u8).collect::<Bytes>();
    let in_one = 1 << 20;
    let in_chunks = 9 << 20;

    assert!(matches!(connect(&writer, Transport::Shm), Err(ClientError::NoMappedStore(_))));
    let restricted = connect(&writer, Transport::Auto).expect("a client");
    assert!(restricted.try_get_ref(other).is_none(), "a restricted key reads the mapped store");
    assert_refused(restricted.get(other), ErrorCode::Forbidden);
    assert_refused(restricted.get_ref(other), ErrorCode::Forbidden);

    let mapped = connect(&wide, Transport::Shm).expect("a key that reads everything maps the store");
    wait_until("the mapped store serves a read", || matches!(mapped.try_get_ref(other), Some(Some(_))));
    let reader = connect(&reader, Transport::Auto).expect("a client");
    let admin = connect(&admin, Transport::Shm).expect("a client");
    for (step, client) in [(1, &restricted), (2, &mapped), (3, &admin)] {
        for (key, bytes) in [("doc/one", in_one), ("doc/chunks", in_chunks)] {
            let value = value(bytes, step);
            client.set(key, value.clone()).expect("a write under the prefix");
            assert!(reader.get(key).expect("a read").expect("an object").value == value, "{key} of client {step}");
            let part = reader.reader(key, 1000..).expect("a reader").expect("an object").read_all().expect("a read");
            assert!(part == value[1000..], "{key} of client {step}");
        }
    }
    let mut room = mapped.create("doc/room", in_one).expect("a room");
    room.copy_from_slice(&value(in_one, 4));
    mapped.seal(room).expect("a write under the prefix");
    assert!(reader.get("doc/room").expect("a read").expect("an object").value == value(in_one, 4));

    admin.set("other/chunks", value(in_chunks, 5)).expect("a write");
    let before = objects(&server);
    for bytes in [in_one, in_chunks] {
        assert_refused(reader.set("doc/chunks", value(bytes, 6)), ErrorCode::Forbidden);
        assert_refused(restricted.set(other, value(bytes, 6)), ErrorCode::Forbidden);
        assert_refused(mapped.set(other, value(bytes, 6)), ErrorCode::Forbidden);
    }
    assert_refused(mapped.create(other, in_one).and_then(|room| mapped.seal(room)), ErrorCode::Forbidden);
    assert_refused(reader.get("other/chunks"), ErrorCode::Forbidden);
    assert_refused(reader.reader("other/chunks", ..), ErrorCode::Forbidden);
    assert_refused(reader.delete_prefix("doc/"), ErrorCode::Forbidden);
    assert_eq!(objects(&server), before);
    assert_eq!(restricted.delete_prefix("doc/").expect("a delete"), 3);
    server.assert_unchanged();
}

#[test]
fn only_an_admin_key_writes_the_s3_entry() {
    let server = Server::start(1, "auto", "");
    let cluster = &server.cluster;
    let writer = cluster.client(Some(&cluster.add_key("writer", &["--write", ""])));
    let admin = cluster.client(Some(&cluster.add_key("admin", &["--admin"])));
    let names = |key: &str| -> Vec<String> {
        admin.stat(key).expect("a read").expect("an object").attributes.metadata.into_keys().collect()
    };
    let mut options = WriteOptions::default().metadata("s3:", "forged").metadata("user", "kept");
    options.uses_reserve = true;
    for bytes in [1, 1 << 20, 5 << 20] {
        writer.put("doc/k", vec![1; bytes], options.clone(), Condition::Always).expect("a write");
        assert_eq!(names("doc/k"), ["user"]);
    }
    admin.put("doc/k", "value", options.clone(), Condition::Always).expect("a write");
    assert_eq!(names("doc/k"), ["s3:", "user"]);

    let mut connection = server.log_in(&server.ports[0].addr, &cluster.new_key("raw", &["--write", "doc/"]));
    connection
        .ok(&json!({"type": "PUT", "key": "doc/json", "value": "v", "metadata": {"s3:": "forged", "user": "kept"}}));
    assert_eq!(names("doc/json"), ["user"]);
    let mut put_from_reserve = |key: &str, bytes: usize| {
        let options = options.clone();
        let request_id = RequestId::Unnamed;
        let put = ObjectRequest::Put {
            key: Key::new(key),
            options,
            runs: Vec::new(),
            condition: Condition::Always,
            request_id,
        };
        let request = put.using_reserve(true).with_value(vec![1; bytes].into());
        outcome(&connection.exchange(&compact(FrameKind::Request, 1, &request))).to_owned()
    };
    assert_eq!(put_from_reserve("doc/reserve", 1), "OK");
    assert_eq!(names("doc/reserve"), ["user"]);
}

#[test]
fn only_an_admin_key_uses_the_reserve() {
    // The key index does not support keys of that size, so the store gets full.
    let cluster = KeysCluster::stopped(1, "[limits]\nkey_bytes_max = \"64 KiB\"");
    cluster.edit_config("[store]\n", "[store]\nentries_max = 8\n");
    cluster.keys(&["init"]);
    let cluster = cluster.started();
    let writer = cluster.client(Some(&cluster.add_key("writer", &["--write", ""])));
    let admin = cluster.client(Some(&cluster.add_key("admin", &["--admin"])));
    for number in 0..8 {
        writer.set(&number.to_string(), "value").expect("a write");
    }
    let mut options = WriteOptions::default();
    options.uses_reserve = true;
    assert_refused(writer.put("record", "value", options.clone(), Condition::Always), ErrorCode::NoSpace);
    admin.put("record", "value", options, Condition::Always).expect("a write from the reserve");
}
