//! Refusals on connections that a reader thread serves.

use star_core::security::Refusal;

use crate::keys::{
    connection::{Codec, Connection, get, outcome, set},
    refusals::server_frames,
    server::{ORIGINAL, Server},
};

#[test]
fn reader_threads_with_epoll_refuse_and_count() {
    refuse_and_count("epoll");
}

#[test]
fn reader_threads_refuse_and_count_under_io_uring() {
    refuse_and_count("io_uring");
}

fn refuse_and_count(io: &str) {
    let server = Server::with_readers(2, io);
    let key = server.cluster.new_key("shop", &["--write", "shop/"]);
    let admin = server.cluster.new_key("admin", &["--admin"]);
    let read = |key: &str| Codec::Compact.encode(&get(key));
    for port in &server.ports {
        let at_reader = |key| server.move_to_reader(port, server.log_in(&port.addr, key));

        // A forbidden read alone, and between allowed ones in one record.
        let mut connection = at_reader(&key);
        let response = server.counted(Refusal::Forbidden, || connection.exchange(&read(&port.other)));
        assert_eq!((outcome(&response), response.get("value")), ("FORBIDDEN", None));
        let mut connection = at_reader(&key);
        let mut responses = server.counted(Refusal::Forbidden, || {
            connection.send(&[read(&port.shop), read(&port.other), read(&port.shop)].concat());
            [(); 3].map(|()| outcome(&connection.response().expect("a response")).to_owned())
        });
        responses.sort();
        assert_eq!(responses, ["FORBIDDEN", "OK", "OK"]);

        // The rights return to the write thread with the connection.
        let mut connection = at_reader(&key);
        let response =
            server.counted(Refusal::Forbidden, || connection.ask(Codec::Compact, &set(&port.other, "changed")));
        assert_eq!(outcome(&response), "FORBIDDEN");

        for frame in server_frames(&server, port) {
            let connection = at_reader(&admin);
            assert_eq!(server.counted(Refusal::ServerFrame, || connection.last_errors(&frame)), ["UNAUTHENTICATED"]);
        }

        let connection = at_reader(&key);
        let errors = server
            .counted(Refusal::BadProtocol, || connection.last_errors(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"));
        assert_eq!(errors, ["BAD_REQUEST"]);

        // Neither a corrupt record nor the valid one after it is served.
        for request in [get(&port.shop), set(&port.shop, "changed")] {
            let mut connection = at_reader(&key);
            let request = Codec::Compact.encode(&request);
            let mut records = connection.encrypt(&request);
            *records.last_mut().expect("a record") ^= 1;
            records.extend(connection.encrypt(&request));
            connection.send_raw(&records);
            assert_eq!(connection.rest(), b"");
        }
    }

    let at_readers = |connect: &dyn Fn(&str) -> Connection| -> Vec<_> {
        server.ports.iter().map(|port| (port, server.move_to_reader(port, connect(&port.addr)))).collect()
    };
    let revoked = at_readers(&|addr| server.log_in(addr, &key));
    let kept = at_readers(&|addr| server.log_in(addr, &admin));
    server.cluster.keys(&["revoke", "shop"]);
    for (port, connection) in revoked {
        let errors = server.counted(Refusal::RevokedKey, || connection.errors_until_closed(&read(&port.shop)));
        assert_eq!(errors, ["UNAUTHENTICATED"]);
    }

    server.cluster.keys(&["require", "--undo"]);
    let plain = at_readers(&Connection::plain);
    let keyless = at_readers(&|addr| server.tls(addr));
    let refused = server.cluster.run(&["keys", "require"]);
    assert!(refused.code != Some(0) && refused.stderr.contains("127.0.0.1"), "{refused:?}");
    server.cluster.keys(&["require", "--force"]);
    for (connections, code) in [(plain, "DISABLED"), (keyless, "UNAUTHENTICATED")] {
        for (port, connection) in connections {
            assert_eq!(server.counted(Refusal::NoKey, || connection.last_errors(&read(&port.shop))), [code]);
        }
    }

    for (port, mut connection) in kept {
        assert_eq!(connection.exchange(&read(&port.other))["value"], ORIGINAL, "another key is not affected");
    }
    server.assert_unchanged();
}
