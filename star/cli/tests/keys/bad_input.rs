//! Bad input before authentication is refused without waiting for more, and the server keeps serving.

use star_core::{
    message::frame::{FrameKind, MAGIC},
    security::Refusal,
};
use star_history::random::Random;

use crate::keys::{
    certificates::{CLIENT, begin_handshake},
    connection::{Codec, Connection, auth, get},
    server::{ORIGINAL, Port, Server},
};

const ALERT: u8 = 0x15;
const HANDSHAKE: u8 = 0x16;

#[test]
fn bad_input_before_authentication_is_refused() {
    let server = Server::start(2, "auto", "");
    let key = server.cluster.new_key("shop", &["--read", "shop/"]);
    for port in &server.ports {
        let mut bystander = server.log_in(&port.addr, &key);
        announce_long_frames(&server, port);
        send_random_bytes(&server, port);
        break_handshakes(&server, port);

        // Like any long frame, an AUTH is refused unread.
        let mut padded = auth(&key);
        padded["padding"] = "x".repeat(5000).into();
        let attempt = || server.tls(&port.addr).last_errors(&Codec::Json.encode(&padded));
        assert_eq!(server.counted(Refusal::NoKey, attempt), ["UNAUTHENTICATED"]);

        assert_eq!(bystander.ok(&get(&port.shop))["value"], ORIGINAL);
    }
    server.assert_unchanged();
    assert!(!server.cluster.log("a").contains("panicked"));
}

/// Only the length is sent. A server that waited for the rest would close the connection later, without a response.
fn announce_long_frames(server: &Server, port: &Port) {
    let compact = |header_bytes: u32, tail_bytes: u32| {
        let start = FrameKind::Request.start();
        [&start[..], &header_bytes.to_le_bytes(), &tail_bytes.to_le_bytes(), &[0; 8]].concat()
    };
    // With a key, the first two lengths would be allowed.
    let lengths = [5000, 1 << 20, u32::MAX].into_iter();
    let starts =
        lengths.flat_map(|bytes| [u64::from(bytes).to_be_bytes().to_vec(), compact(bytes, 0), compact(8, bytes)]);
    for start in starts.chain([(u64::MAX >> 8).to_be_bytes().to_vec()]) {
        for (connection, code) in
            [(Connection::plain(&port.addr), "DISABLED"), (server.tls(&port.addr), "UNAUTHENTICATED")]
        {
            assert_eq!(server.counted(Refusal::NoKey, || connection.last_errors(&start)), [code], "{start:?}");
        }
    }
}

fn send_random_bytes(server: &Server, port: &Port) {
    let mut random = Random::new(55);
    let total = || server.counters().values().sum::<u64>();
    let before = total();
    // Beginnings that lead into each decoder. The frames that they announce are shorter than the bytes that follow.
    let mut starts = vec![vec![], vec![MAGIC], vec![0; 7]];
    starts.extend((1..=9).map(|kind| vec![MAGIC, kind, 1, 0, 40, 0, 0, 0, 9, 0, 0, 0]));
    let mut attempts = 0;
    for start in starts.iter().cycle().take(5 * starts.len()) {
        let mut bytes = start.clone();
        bytes.extend((0..random.between(300, 3000)).map(|_| random.next_u64() as u8));
        if bytes[0] == HANDSHAKE {
            continue;
        }
        for connection in [Connection::plain(&port.addr), server.tls(&port.addr)] {
            assert_eq!(connection.last_errors(&bytes).len(), 1, "{:?}", &bytes[..20]);
            attempts += 1;
        }
    }
    assert_eq!(total() - before, attempts);
}

fn record(content: &[u8]) -> Vec<u8> {
    [&[HANDSHAKE, 3, 1][..], &(content.len() as u16).to_be_bytes(), content].concat()
}

/// Returns a valid hello of TLS 1.2, with ECDHE-ECDSA-AES128-GCM-SHA256. This build of rustls may be unable to make one.
fn hello_of_tls_12() -> Vec<u8> {
    let groups = [0, 10, 0, 4, 0, 2, 0, 23];
    let formats = [0, 11, 0, 2, 1, 0];
    let signatures = [0, 13, 0, 4, 0, 2, 4, 3];
    let extensions = [&groups[..], &formats, &signatures].concat();
    let body = [&[3, 3][..], &[7; 32], &[0, 0, 2, 0xc0, 0x2b, 1, 0, 0, extensions.len() as u8], &extensions].concat();
    record(&[&[1, 0, 0, body.len() as u8][..], &body].concat())
}

fn break_handshakes(server: &Server, port: &Port) {
    let mut hello = Vec::new();
    begin_handshake(server.authority.config(Some(CLIENT), None)).write_tls(&mut hello).expect("memory");
    let refused = |bytes: &[u8]| {
        let mut connection = Connection::plain(&port.addr);
        server.counted(Refusal::BadProtocol, || {
            connection.send(bytes);
            connection.rest()
        })
    };
    // 70 is the alert `protocol_version`.
    assert!(matches!(refused(&hello_of_tls_12())[..], [ALERT, .., 70]));

    // A complete record whose hello stops early, and one with random content.
    let mut random = Random::new(56);
    for length in [10, 40, 100] {
        let noise: Vec<_> = (0..length).map(|_| random.next_u64() as u8).collect();
        for body in [&hello[9..9 + length], &noise] {
            let response = refused(&record(&[&[1, 0, 0, length as u8][..], body].concat()));
            assert_eq!(response.first(), Some(&ALERT));
        }
    }
    // A record and a hello that are longer than TLS allows.
    for bytes in [vec![HANDSHAKE, 3, 1, 0xff, 0xff], record(&[1, 0xff, 0xff, 0xff])] {
        assert!(matches!(refused(&bytes)[..], [] | [ALERT, ..]));
    }

    // A client that goes away in the middle of its hello gets nothing.
    for length in [1, 2, 5, 9, hello.len() / 2, hello.len() - 1] {
        let mut connection = Connection::plain(&port.addr);
        connection.send(&hello[..length]);
        connection.finish_sending();
        assert!(matches!(connection.rest()[..], [] | [ALERT, ..]));
    }
}
