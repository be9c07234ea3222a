//! One server that requires keys, with a view of its objects and counters at each write thread's port.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use star_core::security::{KeyFile, Refusal};
use star_test_support::wait_until;

use crate::keys::{
    certificates::{Authority, CLIENT, Identity},
    cluster::KeysCluster,
    connection::{Codec, Connection, auth, get, outcome, set},
};

/// The value of the objects that every port has at the start.
pub(crate) const ORIGINAL: &str = "original";

const SETTINGS: &str = "[journal]\nsync = \"off\"\n\n[limits]\nvalue_bytes_max = \"8 MiB\"";

/// The port of a write thread.
#[derive(Debug)]
pub(crate) struct Port {
    pub(crate) addr: String,
    /// An object under `shop/` that this port serves.
    pub(crate) shop: String,
    /// An object under `other/` that this port serves.
    pub(crate) other: String,
}

pub(crate) struct Server {
    pub(crate) cluster: KeysCluster,
    pub(crate) authority: Authority,
    pub(crate) ports: Vec<Port>,
    identity: Identity,
}

impl Server {
    pub(crate) fn start(writers: usize, reader_io: &str, settings: &str) -> Self {
        Self::start_with_bug(writers, reader_io, settings, None)
    }

    pub(crate) fn start_with_bug(writers: usize, reader_io: &str, settings: &str, bug: Option<&str>) -> Self {
        let threads = format!("[server]\nwriters = {writers}\nreaders = 1\nreader_io = \"{reader_io}\"");
        let mut cluster = KeysCluster::stopped(1, &format!("{SETTINGS}\n\n{threads}\n\n{settings}"));
        cluster.keys(&["init"]);
        cluster.start_with("a", |command| _ = command.envs(bug.map(|bug| ("STAR_PLANTED_BUG", bug))));
        cluster.wait_until_up();
        let authority = Authority::load(&cluster.folder());
        let mut server = Self { identity: authority.server(), cluster, authority, ports: Vec::new() };
        let mut addrs = Vec::new();
        wait_until("all write threads serve", || {
            let status = server.cluster.status();
            let lines = status["servers"].as_array().into_iter().flatten().filter(|line| line["state"] == "up");
            addrs = lines.map(|line| line["addr"].as_str().expect("an address").to_owned()).collect();
            let leads = |name: &&Value| {
                status["stars"].as_array().is_some_and(|all| all.iter().any(|star| star["leader"] == name["name"]))
            };
            status["servers"].as_array().into_iter().flatten().filter(leads).count() == writers
                && addrs.len() == writers
        });
        for addr in addrs {
            let shop = server.create_object(&addr, "shop/");
            let other = server.create_object(&addr, "other/");
            server.ports.push(Port { addr, shop, other });
        }
        server
    }

    /// Writes an object under `prefix` that this port serves, and returns its key.
    fn create_object(&self, addr: &str, prefix: &str) -> String {
        let mut connection = self.as_server(addr);
        let mut number = 0;
        wait_until("the port serves a key", || {
            number += 1;
            outcome(&connection.ask(Codec::Json, &set(&format!("{prefix}{number}"), ORIGINAL))) == "OK"
        });
        format!("{prefix}{number}")
    }

    /// Connects with TLS, and without a key or a certificate.
    pub(crate) fn tls(&self, addr: &str) -> Connection {
        Connection::tls(addr, self.authority.config(Some(CLIENT), None))
    }

    #[track_caller]
    pub(crate) fn log_in(&self, addr: &str, key: &KeyFile) -> Connection {
        let mut connection = self.tls(addr);
        connection.ok(&auth(key));
        connection
    }

    /// Connects with a server's certificate, which has all rights.
    pub(crate) fn as_server(&self, addr: &str) -> Connection {
        Connection::tls(addr, self.authority.config(Some(CLIENT), Some(&self.identity)))
    }

    pub(crate) fn status(&self, addr: &str) -> Value {
        self.as_server(addr).ok(&json!({"type": "STATUS"}))["server"].take()
    }

    /// Returns the refusal counters, which the write threads share.
    pub(crate) fn counters(&self) -> BTreeMap<String, u64> {
        serde_json::from_value(self.status(&self.ports[0].addr)["security"]["refused"].take()).expect("counters")
    }

    /// Runs `attempt`, and checks that the server counts it once, and only for this reason.
    #[track_caller]
    pub(crate) fn counted<T>(&self, reason: Refusal, attempt: impl FnOnce() -> T) -> T {
        let before = self.counters();
        let result = attempt();
        wait_until("the refusal is counted", || self.counters() != before);
        let mut expected = before;
        *expected.get_mut(reason.name()).expect("a counter") += 1;
        assert_eq!(self.counters(), expected, "one refusal for {reason:?}");
        result
    }

    /// Checks that the objects of every port can be read, and were not changed.
    #[track_caller]
    pub(crate) fn assert_unchanged(&self) {
        for port in &self.ports {
            let mut connection = self.as_server(&port.addr);
            for key in [&port.shop, &port.other] {
                assert_eq!(connection.ok(&get(key))["value"], ORIGINAL, "{key}");
            }
        }
    }

    /// Returns the number of reads that the reader threads of this port have served.
    pub(crate) fn reader_reads(&self, port: &Port) -> u64 {
        self.status(&port.addr)["readers"]["reads"].as_u64().expect("reader threads")
    }

    /// Reads until a reader thread serves the connection. No other connection may read meanwhile.
    pub(crate) fn move_to_reader(&self, port: &Port, mut connection: Connection) -> Connection {
        let before = self.reader_reads(port);
        wait_until("a reader thread serves the connection", || {
            assert_eq!(connection.ask(Codec::Compact, &get(&port.shop))["value"], ORIGINAL);
            self.reader_reads(port) > before
        });
        connection
    }

    /// Starts a server whose reader threads use this kind of I/O.
    pub(crate) fn with_readers(writers: usize, io: &str) -> Self {
        let server = Self::start(writers, io, "");
        assert_eq!(server.status(&server.ports[0].addr)["readers"]["io"], io);
        server
    }
}
