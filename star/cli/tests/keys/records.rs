//! The data path with TLS delivers every byte once, whatever the sizes of records, reads and values.

use bytes::Bytes;
use star_core::{
    Key,
    message::{
        Request, RequestBody,
        frame::{Frame, FrameKind},
    },
    security::KeyFile,
};
use star_history::random::Random;
use star_test_support::wait_until;

use crate::keys::{
    connection::{CODECS, Codec, Connection, auth, compact, get, outcome, set},
    server::{ORIGINAL, Server},
};

#[test]
fn tls_delivers_every_byte_once_with_epoll() {
    deliver_every_byte("epoll");
}

#[test]
fn tls_delivers_every_byte_once_under_io_uring() {
    deliver_every_byte("io_uring");
}

fn deliver_every_byte(io: &str) {
    let server = Server::with_readers(1, io);
    let key = server.cluster.new_key("shop", &["--write", "shop/"]);
    read_responses_late(&server, &key);
    split_records(&server, &key);
    transfer_large_values(&server, &key);
    assert!(server.counters().values().all(|count| *count == 0), "{:?}", server.counters());
}

/// Returns letters without a period, so that a repeated or missing part changes them.
fn text(seed: u64, length: usize) -> String {
    let mut random = Random::new(seed);
    (0..length).map(|_| char::from(b'a' + random.below(26) as u8)).collect()
}

fn read(id: usize, key: &str) -> Vec<u8> {
    compact(FrameKind::Request, id as u64, &Request::from(RequestBody::Get { key: Key::new(key) }))
}

/// Receives the responses to the reads `0..count`, each once, and then checks that nothing else is on its way.
fn receive_all<'a>(connection: &mut Connection, count: usize, value: impl Fn(usize) -> &'a str) {
    let mut is_received = vec![false; count];
    for _ in 0..count {
        let Some(Frame::Compact { id, tail, .. }) = connection.frame() else { panic!("a response is missing") };
        assert!(!std::mem::replace(&mut is_received[id as usize], true), "read {id} has two responses");
        assert!(tail == value(id as usize), "read {id} has a wrong value of {} bytes", tail.len());
    }
    assert_eq!(outcome(&connection.ask(Codec::Compact, &get("shop/none"))), "NOT_FOUND");
}

/// The responses exceed the sockets' buffers, so the reader thread returns the connection with encrypted bytes unsent.
fn read_responses_late(server: &Server, key: &KeyFile) {
    const READS: usize = 3000;
    let port = &server.ports[0];
    let values: Vec<_> = (0..7).map(|number| text(number, 9000 + 1111 * number as usize)).collect();
    let name = |id: usize| format!("shop/late/{}", id % values.len());
    let mut writer = server.log_in(&port.addr, key);
    values.iter().enumerate().for_each(|(id, value)| drop(writer.ok(&set(&name(id), value))));

    let mut connection = server.move_to_reader(port, server.log_in(&port.addr, key));
    let by_write_thread = || {
        let status = server.status(&port.addr);
        status["counters"]["reads_clean"].as_u64().expect("a count")
            - status["readers"]["reads"].as_u64().expect("a count")
    };
    let before = by_write_thread();
    let by_readers = server.reader_reads(port);
    // Small batches, because a reader thread hands on a batch that is too large without having sent anything.
    let mut sent = 0;
    while by_write_thread() == before {
        assert!(sent < READS, "the connection never returned to the write thread");
        let reads = || server.status(&port.addr)["counters"]["reads_clean"].as_u64().expect("a count");
        let before = reads();
        connection.send(&(sent..sent + 8).flat_map(|id| read(id, &name(id))).collect::<Vec<_>>());
        sent += 8;
        wait_until("the reads are served", || reads() > before);
    }
    assert!(server.reader_reads(port) > by_readers + 8, "the reader thread filled the socket");
    connection.send(&(sent..sent + 500).flat_map(|id| read(id, &name(id))).collect::<Vec<_>>());
    receive_all(&mut connection, sent + 500, |id| &values[id % values.len()]);
}

fn split_records(server: &Server, key: &KeyFile) {
    let port = &server.ports[0];
    let mut random = Random::new(55);
    // A round trip on another connection lets the server read each part by itself.
    let mut other = server.log_in(&port.addr, key);
    let mut send_in_parts = |connection: &mut Connection, bytes: &[u8], part_bytes_max: u64| {
        // Frames are split across records, and records across segments.
        let records: Vec<u8> =
            bytes.chunks(part_bytes_max as usize * 5).flat_map(|part| connection.encrypt(part)).collect();
        let mut rest = &records[..];
        while !rest.is_empty() {
            let (front, after) = rest.split_at(rest.len().min(1 + random.below(part_bytes_max) as usize));
            connection.send_raw(front);
            other.ok(&get(&port.shop));
            rest = after;
        }
    };
    let mut connection = server.tls(&port.addr);
    send_in_parts(&mut connection, &Codec::Json.encode(&auth(key)), 1);
    assert_eq!(outcome(&connection.response().expect("a response")), "OK");
    for (codec, length, part_bytes_max) in
        [(Codec::Json, 50, 2), (Codec::Compact, 51, 3), (Codec::Compact, 200_000, 5000)]
    {
        let value = text(length as u64, length);
        send_in_parts(&mut connection, &codec.encode(&set("shop/split", &value)), part_bytes_max);
        assert_eq!(outcome(&connection.response().expect("a response")), "OK");
        assert!(connection.ok(&get("shop/split"))["value"] == value.as_str());
    }
    for part_bytes_max in [1, 7, 40] {
        let mut connection = server.move_to_reader(port, server.log_in(&port.addr, key));
        let reads: Vec<_> = (0..10).flat_map(|id| read(id, &port.shop)).collect();
        send_in_parts(&mut connection, &reads, part_bytes_max);
        receive_all(&mut connection, 10, |_| ORIGINAL);
    }
}

fn transfer_large_values(server: &Server, key: &KeyFile) {
    let port = &server.ports[0];
    let mut connection = server.log_in(&port.addr, key);
    // Around the size of a record, and beyond the sockets' buffers.
    for length in [16_383, 16_384, 16_385, 65_537, 1 << 20, (6 << 20) + 1] {
        for (seed, codec) in CODECS.into_iter().enumerate() {
            let value = text(seed as u64, length);
            assert_eq!(outcome(&connection.ask(codec, &set("shop/large", &value))), "OK");
            assert!(
                connection.ask(codec, &get("shop/large"))["value"] == value.as_str(),
                "{length} bytes in {codec:?}"
            );
            let mut reader = server.move_to_reader(port, server.log_in(&port.addr, key));
            reader.send(&[read(0, "shop/large"), read(1, &port.shop), read(2, "shop/large")].concat());
            receive_all(&mut reader, 3, |id| if id == 1 { ORIGINAL } else { &value });
        }
    }
    let client = server.cluster.client(Some(&server.cluster.path().join("shop.key")));
    let value = Bytes::from(text(2, 9 << 20));
    client.set("shop/large", value.clone()).expect("a write");
    assert!(client.get("shop/large").expect("a read").expect("an object").value == value);
}
