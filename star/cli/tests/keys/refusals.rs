//! Every kind of refusal at the write threads' ports and at the control plane: it is counted, and it reveals and changes nothing.

use serde_json::json;
use star_core::{
    message::frame::FrameKind,
    security::{KeyFile, Refusal, Secret},
};
use star_test_support::wait_until;

use crate::keys::{
    certificates::{Authority, CLIENT, CONTROL, PEER, SERVER_NAME},
    cluster::KeysCluster,
    connection::{CODECS, Codec, Connection, auth, control_call, frame_of, get, outcome, set},
    server::{ORIGINAL, Port, Server},
};

/// Without reader threads, so that the write threads check the reads too.
fn start() -> Server {
    Server::start(2, "off", "")
}

/// Returns a read and a write in each codec.
fn requests(key: &str) -> Vec<Vec<u8>> {
    CODECS.iter().flat_map(|codec| [codec.encode(&get(key)), codec.encode(&set(key, "changed"))]).collect()
}

/// Returns a hello that the port would accept from a server, a frame of replication, and a call to the control plane.
pub(crate) fn server_frames(server: &Server, port: &Port) -> [Vec<u8>; 3] {
    let status = server.status(&port.addr);
    let cluster = status["cluster"]["cluster"].as_str().expect("a name");
    let to = status["id"].as_u64().expect("an id");
    let hello = (cluster, to as u16, 1 - to as u16, 1_u64);
    [frame_of(FrameKind::Hello, &hello), frame_of(FrameKind::Peer, &0_u8), control_call()]
}

#[test]
fn a_client_without_a_valid_key_is_refused_and_counted_at_every_port() {
    let server = start();
    let key = server.cluster.new_key("shop", &["--write", "shop/"]);
    let mut wrong_secret = key.clone();
    let mut unknown_id = key.clone();
    let mut no_secret = key.clone();
    wrong_secret.secret = Secret::new("x".repeat(key.secret.expose().len()));
    unknown_id.id = "unknown".to_owned();
    no_secret.secret = Secret::new("");
    let after_auth = |key: &KeyFile, request: &[u8]| [&Codec::Json.encode(&auth(key)), request].concat();
    for port in &server.ports {
        let plain = || Connection::plain(&port.addr);
        let others = [
            json!({"type": "STATUS"}),
            json!({"type": "LIST"}),
            json!({"type": "WATCH"}),
            json!({"type": "FAIL_PROCESS"}),
        ];
        let others = others.iter().flat_map(|request| CODECS.map(|codec| codec.encode(request)));
        for request in requests(&port.shop).into_iter().chain(others) {
            assert_eq!(server.counted(Refusal::NoKey, || plain().last_errors(&request)), ["DISABLED"]);
            let errors = server.counted(Refusal::NoKey, || server.tls(&port.addr).last_errors(&request));
            assert_eq!(errors, ["UNAUTHENTICATED"]);
        }
        for request in requests(&port.shop) {
            let errors = server.counted(Refusal::NoKey, || plain().last_errors(&after_auth(&key, &request)));
            assert_eq!(errors, ["UNAUTHENTICATED"], "AUTH without TLS");
            for wrong in [&wrong_secret, &unknown_id, &no_secret] {
                let attempt = || server.tls(&port.addr).last_errors(&after_auth(wrong, &request));
                assert_eq!(server.counted(Refusal::WrongKey, attempt), ["UNAUTHENTICATED"]);
            }
        }
        let http = format!("GET /{} HTTP/1.1\r\nHost: localhost\r\n\r\n", port.shop);
        for connection in [plain(), server.tls(&port.addr)] {
            assert_eq!(
                server.counted(Refusal::BadProtocol, || connection.last_errors(http.as_bytes())),
                ["BAD_REQUEST"]
            );
        }
        let mut connection = server.log_in(&port.addr, &key);
        for request in requests(&port.other) {
            let response = server.counted(Refusal::Forbidden, || connection.exchange(&request));
            assert_eq!((outcome(&response), response.get("value")), ("FORBIDDEN", None));
        }
        assert_eq!(connection.ok(&get(&port.shop))["value"], ORIGINAL, "a missing right leaves the connection open");
    }

    // The server itself closes a refused connection, whatever the reason.
    let port = &server.ports[1];
    let read = Codec::Compact.encode(&get(&server.ports[1].shop));
    assert_eq!(Connection::plain(&port.addr).errors_until_closed(&read), ["DISABLED"]);
    assert_eq!(server.tls(&port.addr).errors_until_closed(&after_auth(&wrong_secret, &read)), ["UNAUTHENTICATED"]);
    assert_eq!(server.log_in(&port.addr, &key).errors_until_closed(&control_call()), ["UNAUTHENTICATED"]);
    assert_eq!(Connection::plain(&port.addr).errors_until_closed(b"GET / HTTP/1.1\r\n\r\n"), ["BAD_REQUEST"]);

    let mut open = Vec::new();
    for port in &server.ports {
        open.extend(requests(&port.shop).into_iter().map(|request| (server.log_in(&port.addr, &key), request)));
    }
    server.cluster.keys(&["revoke", "shop"]);
    for (connection, request) in open {
        assert_eq!(server.counted(Refusal::RevokedKey, || connection.last_errors(&request)), ["UNAUTHENTICATED"]);
    }
    for port in &server.ports {
        let attempt = || server.tls(&port.addr).last_errors(&Codec::Json.encode(&auth(&key)));
        assert_eq!(server.counted(Refusal::WrongKey, attempt), ["UNAUTHENTICATED"]);
    }
    server.assert_unchanged();
    assert_eq!(server.cluster.security()["a"].refused, server.counters(), "`star status` shows the counters");
    assert!(!server.cluster.log("a").contains(key.secret.expose()), "the log has a secret");
}

#[test]
fn only_a_certificate_of_the_cluster_may_act_as_a_server() {
    let server = start();
    let admin = server.cluster.new_key("admin", &["--admin"]);
    let other_cluster = KeysCluster::stopped(1, "");
    other_cluster.keys(&["init"]);
    let expired = server.authority.issue(SERVER_NAME, 2001);
    let foreign = Authority::load(&other_cluster.folder()).server();
    let unnamed = server.authority.issue("web.example", 3000);

    // The same call with a valid certificate succeeds, so the refusals below are not those of a malformed one.
    let config = server.authority.config(Some(CONTROL), Some(&server.authority.server()));
    let mut control = Connection::tls(&server.ports[0].addr, config);
    assert_eq!(outcome(&control.response().expect("a confirmation")), "OK");
    assert_eq!(outcome(&control.exchange(&control_call())), "CONTROL_ANSWER");

    for port in &server.ports {
        let frames = server_frames(&server, port);
        let tls = |alpn, identity| Connection::tls(&port.addr, server.authority.config(alpn, identity));
        for frame in &frames {
            let errors = server.counted(Refusal::ServerFrame, || Connection::plain(&port.addr).last_errors(frame));
            assert_eq!(errors, ["DISABLED"]);
            for alpn in [None, Some(CLIENT), Some(PEER), Some(CONTROL)] {
                let errors = server.counted(Refusal::ServerFrame, || tls(alpn, None).last_errors(frame));
                assert_eq!(errors, ["UNAUTHENTICATED"], "{alpn:?}");
                let errors = server.counted(Refusal::ServerFrame, || {
                    let mut connection = tls(alpn, None);
                    connection.send(&Codec::Json.encode(&auth(&admin)));
                    if matches!(alpn, None | Some(CLIENT)) {
                        assert_eq!(outcome(&connection.response().expect("a response")), "OK");
                    }
                    connection.last_errors(frame)
                });
                assert_eq!(errors, ["UNAUTHENTICATED"], "an admin key with {alpn:?}");
            }
        }
        let [hello, _, call] = frames;
        let of_clients = requests(&port.shop).into_iter().map(|request| (CLIENT, request));
        for (alpn, bytes) in of_clients.chain([(PEER, hello), (CONTROL, call)]) {
            for (identity, reason, expected) in [
                // The handshake fails, so there is no response.
                (&expired, Refusal::ExpiredCertificate, &[][..]),
                (&foreign, Refusal::UnknownCertificate, &[]),
                (&unnamed, Refusal::UnknownCertificate, &["UNAUTHENTICATED"]),
            ] {
                let errors = server.counted(reason, || tls(Some(alpn), Some(identity)).last_errors(&bytes));
                assert_eq!(errors, expected, "{reason:?} with {alpn}");
            }
        }
    }

    // A client refuses a server whose CA it does not trust, although its key is valid there.
    let mut misled = admin;
    misled.ca = std::fs::read_to_string(other_cluster.folder().join("ca.crt")).expect("a file");
    let path = other_cluster.path().join("misled.key");
    std::fs::write(&path, serde_json::to_vec(&misled).expect("JSON")).expect("a file");
    let before = server.cluster.refused(Refusal::UnknownCertificate);
    let run = server.cluster.run_as(Some(&path), &["set", &server.ports[0].shop, "changed"]);
    assert!(run.code != Some(0) && run.stderr.contains("certificate"), "{run:?}");
    wait_until("the client's alert is counted", || server.cluster.refused(Refusal::UnknownCertificate) > before);
    server.assert_unchanged();
}

#[test]
fn open_connections_end_when_their_ca_is_no_longer_trusted() {
    let server = Server::start(1, "off", "");
    let port = &server.ports[0];
    let config = server.authority.config(Some(CONTROL), Some(&server.authority.server()));
    let mut control = Connection::tls(&port.addr, config);
    let mut client = server.as_server(&port.addr);
    assert_eq!(outcome(&control.response().expect("a confirmation")), "OK");
    for step in ["begin", "switch"] {
        server.cluster.keys(&["rotate", step]);
        assert_eq!(outcome(&control.exchange(&control_call())), "CONTROL_ANSWER", "after {step}");
        assert_eq!(client.ok(&get(&port.shop))["value"], ORIGINAL);
    }
    server.cluster.keys(&["rotate", "finish"]);
    wait_until("only the new CA is trusted", || {
        server.cluster.security().get("a").is_some_and(|status| status.trusted.len() == 1)
    });

    let before = server.cluster.refused(Refusal::UnknownCertificate);
    assert!(control.last_errors(&control_call()).is_empty());
    assert_eq!(client.last_errors(&Codec::Json.encode(&set(&port.shop, "changed"))), ["UNAUTHENTICATED"]);
    // The server's own old connections may be counted too.
    assert!(server.cluster.refused(Refusal::UnknownCertificate) >= before + 2);
    assert_eq!(server.cluster.run(&["get", &port.shop]).expect(0).stdout.trim(), ORIGINAL);
}
