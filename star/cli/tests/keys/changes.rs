//! Open connections follow changes of their key: its rights, its secrets and its expiry.

use std::{fs, time::Duration};

use serde_json::{Value, json};
use star_core::{Clock, security::KeyFile};
use star_test_support::{pause, time_limit, wait_until};

use crate::keys::{
    connection::{Codec, Connection, auth, get, outcome, set},
    server::Server,
};

/// Starts a server with the key `app`.
fn start(bug: Option<&str>) -> (Server, KeyFile) {
    let server = Server::start_with_bug(1, "epoll", "", bug);
    let key = server.cluster.new_key("app", &["--write", "shop/", "--expires", "90d"]);
    (server, key)
}

/// Returns a connection at the write thread, and one at a reader thread.
fn connect_twice(server: &Server, key: &KeyFile) -> [Connection; 2] {
    let port = &server.ports[0];
    [server.log_in(&port.addr, key), server.move_to_reader(port, server.log_in(&port.addr, key))]
}

fn read(connection: &mut Connection, key: &str) -> String {
    outcome(&connection.ask(Codec::Compact, &get(key))).to_owned()
}

fn log_in(server: &Server, key: &KeyFile) -> Option<Connection> {
    let mut connection = server.tls(&server.ports[0].addr);
    (outcome(&connection.ask(Codec::Json, &auth(key))) == "OK").then_some(connection)
}

/// Moves the key's right from `shop/` to `other/`. Returns what each open connection gets for the two.
fn reads_after_edit(server: &Server, key: &KeyFile) -> [[String; 2]; 2] {
    let port = &server.ports[0];
    let connections = connect_twice(server, key);
    server.cluster.keys(&["edit", "app", "--read", "other/"]);
    connections.map(|mut connection| [read(&mut connection, &port.shop), read(&mut connection, &port.other)])
}

/// Rotates the secret. Returns what the open connections with the old one get after its revocation.
fn reads_after_rotation(server: &Server, old: &KeyFile) -> [String; 2] {
    let port = &server.ports[0];
    let mut earlier = server.log_in(&port.addr, old);
    server.cluster.keys(&["new-secret", "app"]);
    assert_eq!(read(&mut earlier, &port.shop), "OK");
    let new = KeyFile::read(&server.cluster.path().join("app.key")).expect("a key file");
    assert!(new.id == old.id && new.secret != old.secret);
    let with_old = connect_twice(server, old);
    let mut with_new = server.log_in(&port.addr, &new);
    server.cluster.keys(&["revoke", "app", "--old-secret"]);
    assert_eq!(read(&mut with_new, &port.shop), "OK");
    assert!(log_in(server, old).is_none());
    with_old.map(|mut connection| read(&mut connection, &port.shop))
}

/// Lets the key expire. Returns whether an open connection is refused within `limit` after new ones are.
fn is_refused_after_expiry(server: &Server, key: &KeyFile, limit: Duration) -> bool {
    // The connection must begin after the last change of the document, so a slow machine needs a longer lifetime.
    let log_in_before_expiry = |seconds: u32| {
        server.cluster.keys(&["edit", "app", "--expires", &format!("{seconds}s")]);
        log_in(server, key)
    };
    let mut connection = [1, 3, 10, 30].into_iter().find_map(log_in_before_expiry).expect("a connection");
    wait_until("the key has expired", || log_in(server, key).is_none());
    let deadline = Clock.now() + limit;
    while Clock.now() < deadline {
        if read(&mut connection, &server.ports[0].shop) == "UNAUTHENTICATED" {
            return true;
        }
        pause();
    }
    false
}

#[test]
fn open_connections_and_watches_follow_the_rights() {
    let (server, key) = start(None);
    let port = &server.ports[0];
    let mut owner = server.as_server(&port.addr);
    let mut watcher = server.log_in(&port.addr, &key);
    let mut position = owner.ok(&json!({"type": "WATCH", "wait_ms": 1}))["next"].take();
    assert_eq!(reads_after_edit(&server, &key), [["FORBIDDEN", "OK"], ["FORBIDDEN", "OK"]]);

    owner.ok(&set("shop/new", "value"));
    owner.ok(&set("other/new", "value"));
    let mut seen = Vec::<Value>::new();
    wait_until("the readable change is reported", || {
        let mut response = watcher.ok(&json!({"type": "WATCH", "after": position}));
        seen.extend(response["notices"].as_array().expect("notices").iter().map(|notice| notice["key"].clone()));
        position = response["next"].take();
        !seen.is_empty()
    });
    assert_eq!(seen, ["other/new"]);

    // A policy counts only at gateways.
    let policy = json!({"Statement": [{"Effect": "Allow", "Action": "s3:*", "Resource": "arn:aws:s3:::*"}]});
    fs::write(server.cluster.path().join("all.json"), policy.to_string()).expect("a file");
    server.cluster.keys(&["edit", "app", "--policy", "all.json"]);
    let others = [json!({"type": "DELETE", "key": port.other}), json!({"type": "WATCH", "wait_ms": 1})];
    for request in [get(&port.other), set(&port.other, "changed")].into_iter().chain(others) {
        assert_eq!(outcome(&watcher.ask(Codec::Json, &request)), "FORBIDDEN", "{request}");
    }
    server.assert_unchanged();
}

#[test]
fn open_connections_lose_a_revoked_secret() {
    let (server, key) = start(None);
    assert_eq!(reads_after_rotation(&server, &key), ["UNAUTHENTICATED"; 2]);
}

#[test]
fn an_open_connection_ends_with_its_key() {
    let (server, key) = start(None);
    assert!(is_refused_after_expiry(&server, &key, time_limit()));
    assert!(server.cluster.keys(&["list"]).stdout.contains("expired"));
    assert!(server.cluster.keys(&["file", "app"]).stderr.contains("has expired"));
    server.cluster.keys(&["edit", "app", "--expires", "never"]);
    assert!(log_in(&server, &key).is_some());
}

#[test]
fn a_connection_that_keeps_its_old_rights_is_found() {
    let (server, key) = start(Some("connection-keeps-old-rights"));
    assert_eq!(reads_after_edit(&server, &key), [["OK", "FORBIDDEN"], ["OK", "FORBIDDEN"]]);
}

#[test]
fn a_connection_that_keeps_its_old_secret_is_found() {
    let (server, key) = start(Some("connection-keeps-old-secret"));
    assert_eq!(reads_after_rotation(&server, &key), ["OK"; 2]);
}

#[test]
fn a_connection_that_outlives_its_key_is_found() {
    let (server, key) = start(Some("connection-outlives-expiry"));
    assert!(!is_refused_after_expiry(&server, &key, Duration::from_secs(1)));
}
