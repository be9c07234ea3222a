//! A network of names, addresses and connections. Each member has its own DNS cache, and each direction of a link can fail.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    future::pending,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use star_control::embedded::{Carried, Carrier, CarryError};
use star_core::network::Cause;
use star_raft::RaftHost;
use tokio::time::{sleep, timeout};

pub(crate) type Ip = usize;

/// A running member at an IP address. A connection belongs to one incarnation.
#[derive(Clone)]
pub(crate) struct Listener {
    pub(crate) member: usize,
    pub(crate) incarnation: u64,
    pub(crate) host: RaftHost,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) listeners: BTreeMap<Ip, Listener>,
    /// What the first member resolves the name of the second to.
    pub(crate) dns: BTreeMap<(usize, usize), Ip>,
    /// The first member cannot call the second, as behind a firewall. The second can still call the first.
    pub(crate) blocked: BTreeSet<(usize, usize)>,
    /// The first member's calls reach the second, but the responses are lost.
    pub(crate) lost_responses: BTreeSet<(usize, usize)>,
    /// The member that gets no call of over 1,400 bytes.
    pub(crate) has_wrong_mtu: Option<usize>,
    /// By the lower member and the higher.
    pub(crate) round_trips: BTreeMap<(usize, usize), Duration>,
    /// A planted bug: a connection to the wrong peer stays open.
    pub(crate) keeps_wrong_peers: bool,
}

#[derive(Clone, Default)]
pub(crate) struct Network(Arc<Mutex<State>>);

pub(crate) fn addr(member: usize) -> String {
    format!("m{member}:7000")
}

impl Network {
    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("a lock")
    }

    pub(crate) fn carrier(&self, from: usize) -> Arc<dyn Carrier> {
        Arc::new(Dialer { network: self.clone(), from, connections: Mutex::default() })
    }
}

struct Dialer {
    network: Network,
    from: usize,
    connections: Mutex<BTreeMap<String, Connection>>,
}

#[derive(Clone, Copy)]
struct Connection {
    ip: Ip,
    incarnation: u64,
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dialer").field("from", &self.from).finish_non_exhaustive()
    }
}

impl Dialer {
    fn peer(&self, connection: Connection) -> Option<Listener> {
        let listener = self.network.lock().listeners.get(&connection.ip).cloned();
        listener.filter(|listener| listener.incarnation == connection.incarnation)
    }

    /// Waits for one direction of a call. It never ends if the link has failed.
    async fn transmit(&self, to: usize, is_response: bool) {
        let link = (self.from, to);
        let round_trip = self.network.lock().round_trips.get(&(self.from.min(to), self.from.max(to))).copied();
        sleep(round_trip.unwrap_or_default() / 2).await;
        let is_lost = {
            let network = self.network.lock();
            network.blocked.contains(&link) || is_response && network.lost_responses.contains(&link)
        };
        if is_lost {
            pending::<()>().await;
        }
    }

    async fn connect(&self, addr: &str) -> Result<Connection, CarryError> {
        let open = self.connections.lock().expect("a lock").get(addr).copied();
        if let Some(connection) = open.filter(|connection| self.peer(*connection).is_some()) {
            return Ok(connection);
        }
        let name: usize = addr[1..2].parse().expect("a member's name");
        let ip = self.network.lock().dns[&(self.from, name)];
        let listener = self.network.lock().listeners.get(&ip).cloned();
        let listener = listener
            .ok_or_else(|| CarryError::NotSent(Cause::ConnectionRefused, format!("{addr}: Connection refused")))?;
        let connection = Connection { ip, incarnation: listener.incarnation };
        self.connections.lock().expect("a lock").insert(addr.to_owned(), connection);
        // The handshake.
        self.transmit(listener.member, false).await;
        self.transmit(listener.member, false).await;
        Ok(connection)
    }

    async fn call(&self, addr: &str, call: Bytes) -> Result<Bytes, CarryError> {
        let connection = self.connect(addr).await?;
        let peer = || {
            self.peer(connection).ok_or_else(|| CarryError::NoAnswer(Cause::Other, format!("{addr}: connection reset")))
        };
        let to = peer()?.member;
        if call.len() > 1400 && self.network.lock().has_wrong_mtu == Some(to) {
            pending::<()>().await;
        }
        self.transmit(to, false).await;
        // A paused member executes the call later, although the caller has given up.
        let response = tokio::spawn(peer()?.host.handle(call)).await.expect("a task");
        peer()?;
        self.transmit(to, true).await;
        Ok(response.into())
    }
}

impl Carrier for Dialer {
    fn exchange<'a>(&'a self, addr: &'a str, call: Bytes, limit: Duration) -> Carried<'a> {
        Box::pin(async move {
            let late = |_| CarryError::NoAnswer(Cause::Other, format!("{addr} does not respond"));
            timeout(limit, self.call(addr, call)).await.map_err(late)?
        })
    }

    fn send_one_way(&self, addr: &str, call: &Bytes) -> bool {
        let open = self.connections.lock().expect("a lock").get(addr).copied();
        let Some(connection) = open else { return false };
        let Some(to) = self.peer(connection).map(|peer| peer.member) else { return false };
        let dialer = Self { network: self.network.clone(), from: self.from, connections: Mutex::default() };
        let call = call.clone();
        tokio::spawn(async move {
            dialer.transmit(to, false).await;
            if let Some(peer) = dialer.peer(connection) {
                peer.host.handle(call).await;
            }
        });
        true
    }

    fn on_wrong_peer(&self, addr: &str) {
        if !self.network.lock().keeps_wrong_peers {
            self.connections.lock().expect("a lock").remove(addr);
        }
    }
}
