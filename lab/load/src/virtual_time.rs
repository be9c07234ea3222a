//! A benchmark of N machines on one core, in virtual time.
//!
//! Each server runs real turns of its protocol, with the real codec and real system calls on TCP sockets. Only its own clock advances,
//! by the turn's CPU time, and its sockets hold only the bytes that have arrived by that clock. Delays, the interfaces' rate and
//! wake-ups are modelled. Clients take no time, all servers share one core's caches, and there is no control plane.

mod server;
mod socket;
mod wire;

use std::{cell::Cell, io, rc::Rc, sync::Arc, time::Duration};

use bytes::Bytes;
use rustix::time::{ClockId, clock_gettime};
use star_core::{
    Clock, ClusterState, Time, View,
    ids::{Epoch, Incarnation, ServerId, StarId},
    protocol::{Hosted, Input, Load},
    view::ServerRecord,
};

pub use self::wire::Network;
use self::{
    server::Server,
    wire::{End, Wire},
};
use crate::{
    BenchError, Options, Report, Target, client::Client, connection::Connections, interval::Interval, run::Shared,
    tally::Tally, workload::Keys,
};

/// The incarnation that each server's protocol and store must have.
pub const INCARNATION: Incarnation = Incarnation(1);

/// The length of the lease and of a load, which no run reaches.
const FOREVER: Duration = Duration::from_secs(1 << 25);
/// The virtual time without a completed operation after which a run fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The virtual time in which servers install their views: this, and some delays for each server.
const START_TIME: Duration = Duration::from_millis(100);
/// The most bytes of values in flight while the keys are filled.
const FILL_BYTES: usize = 1 << 20;

/// Servers that are all members of every shard. Server 0 leads them all, or is the head of the chains.
pub struct Cluster {
    servers: Vec<Server>,
    wire: Wire,
    now: Time,
    /// The clients of the current load.
    clients: Vec<Client>,
    /// Whether clients begin further operations.
    is_loading: bool,
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Cluster").field("now", &self.now).finish_non_exhaustive()
    }
}

impl Cluster {
    /// Connects the servers, and gives them their views and leases. Each protocol's server id must be its index.
    pub fn start<P: Hosted>(protocols: Vec<P>, stars: u16, network: Network) -> Result<Self, BenchError> {
        let now = Clock.now();
        let count = protocols.len() as u16;
        let state = Arc::new(cluster_state(count, stars));
        let mut servers = Vec::new();
        for (me, protocol) in (0..).map(ServerId).zip(protocols) {
            let peers = (0..count).map(ServerId).filter(|peer| *peer != me);
            let control = [P::cluster(Arc::clone(&state)), P::lease(now + FOREVER)].map(Input::Control);
            let first_inputs = control.into_iter().chain(peers.clone().map(Input::LinkUp)).collect();
            let load = Load {
                round_trips: peers.map(|peer| (peer, 2 * network.delay)).collect(),
                send_bytes_per_second: Some(network.bytes_per_second),
            };
            servers.push(Server::new(protocol, first_inputs, load, count, now)?);
        }
        let wire = Wire::new(network, servers.len());
        let mut cluster = Self { servers, wire, now, clients: Vec::new(), is_loading: false };
        while cluster.now < now + START_TIME + network.delay * 4 * u32::from(count) {
            cluster.advance()?;
        }
        Ok(cluster)
    }

    /// Returns the servers as targets of a load, from the last to the leader.
    pub fn targets(&self) -> Vec<Target> {
        (0..self.servers.len()).rev().map(|server| Target { addr: server.to_string(), store: None }).collect()
    }

    /// Runs a closed loop on some of [`Self::targets`]. The options' seconds are this thread's CPU time, and the report's are virtual.
    pub fn run(&mut self, options: Options) -> Result<Report, BenchError> {
        options.validate()?;
        if options.fill {
            let keys = Keys::Sequential { keys: options.keys, next: Cell::new(0) };
            let pipeline = (FILL_BYTES / options.value_bytes.max(1)).clamp(1, 512);
            let writer = Options { clients: 1, pipeline, read_share: 0.0, ..options.clone() };
            let shared = self.begin_load(writer, keys)?;
            self.run_until(&shared, |_| shared.tally.borrow().ops >= options.keys)?;
            self.end_load(&shared)?;
        }
        let keys = Keys::new(options.distribution, options.keys);
        let shared = self.begin_load(options, keys)?;
        self.run_for(&shared, shared.options.warm_up_seconds)?;
        let warm_up = shared.tally.replace(Tally::new());
        shared.tally.borrow_mut().error_codes = warm_up.error_codes;
        let start = self.now;
        self.servers.iter_mut().for_each(|server| server.busy = Duration::ZERO);
        self.wire.take_counts();
        self.run_for(&shared, shared.options.seconds)?;
        let report = self.report(&shared, self.now.since(start));
        self.end_load(&shared)?;
        Ok(report)
    }

    fn report(&mut self, shared: &Shared, elapsed: Duration) -> Report {
        let ops = shared.tally.borrow().ops as f64;
        let busy_us = self.servers.iter().map(|server| server.busy.as_secs_f64() * 1e6 / ops);
        let counts = self.wire.take_counts();
        Report {
            cpu_us_per_op: Some(busy_us.clone().sum()),
            busiest_cpu_us_per_op: busy_us.reduce(f64::max),
            messages_per_op: Some(counts.messages as f64 / ops),
            bytes_per_op: Some(counts.bytes as f64 / ops),
            ..shared.report(elapsed.as_secs_f64())
        }
    }

    fn begin_load(&mut self, options: Options, keys: Keys) -> Result<Rc<Shared>, BenchError> {
        let shared = Rc::new(Shared::new(options, keys, || self.now, |begin| Interval::fixed(begin, FOREVER)));
        let client =
            |number| Client::new(Rc::clone(&shared), number, Connections::without_sockets(&shared.options, number));
        self.clients = (0..shared.options.clients).map(client).collect::<Result<_, _>>()?;
        self.is_loading = true;
        (0..self.clients.len()).try_for_each(|client| self.send_requests(client))?;
        Ok(shared)
    }

    fn end_load(&mut self, shared: &Shared) -> Result<(), BenchError> {
        self.is_loading = false;
        self.run_until(shared, |cluster| cluster.clients.iter().all(Client::is_idle))?;
        self.servers.iter_mut().for_each(Server::disconnect_clients);
        Ok(())
    }

    /// Runs for this CPU time, and for at least as many operations as are in flight.
    fn run_for(&mut self, shared: &Shared, seconds: f64) -> Result<(), BenchError> {
        let end = cpu_time() + Duration::from_secs_f64(seconds);
        let in_flight = (shared.options.clients * shared.options.pipeline) as u64;
        self.run_until(shared, |_| shared.tally.borrow().ops >= in_flight && cpu_time() >= end)
    }

    /// Advances until `is_done`, which is asked at once and after each response.
    fn run_until(&mut self, shared: &Shared, is_done: impl Fn(&Self) -> bool) -> Result<(), BenchError> {
        while !is_done(self) {
            let ops = shared.tally.borrow().ops;
            let deadline = self.now + STALL_TIMEOUT;
            while !self.advance()? {
                if self.now > deadline {
                    let cause = format!("after {ops} operations, no server responded for {STALL_TIMEOUT:?}");
                    return Err(io::Error::other(cause).into());
                }
            }
        }
        Ok(())
    }

    /// Handles the next event: a packet's arrival, or a turn. Returns whether a client has received something.
    fn advance(&mut self) -> Result<bool, BenchError> {
        let turns = self.servers.iter().map(Server::next_turn).zip(0..);
        let (turn_at, server) = turns.min().expect("a cluster has a server");
        let Some((at, packet)) = self.wire.next_arrival(turn_at) else {
            self.now = turn_at;
            for (sent_at, to, bytes) in self.servers[server].turn(turn_at)? {
                self.wire.send(sent_at, End::Server(server), to, bytes);
            }
            return Ok(false);
        };
        self.now = at;
        match (packet.from, packet.to) {
            (from, End::Server(server)) => self.servers[server].receive(at, from, packet.bytes)?,
            (End::Server(server), End::Client(client)) => {
                self.receive_responses(client, server, &packet.bytes)?;
                return Ok(true);
            }
            (End::Client(_), End::Client(_)) => unreachable!("clients send only to servers"),
        }
        Ok(false)
    }

    fn receive_responses(&mut self, number: usize, server: usize, bytes: &[u8]) -> Result<(), BenchError> {
        let client = &mut self.clients[number];
        let addr = server.to_string();
        let mut answers = Vec::new();
        if let Some(connection) = client.connections.all.iter_mut().find(|connection| connection.addr() == addr) {
            connection.came(bytes, |answer| answers.push(answer))?;
        }
        for answer in &answers {
            client.finish(answer, self.now);
        }
        if self.is_loading { self.send_requests(number) } else { Ok(()) }
    }

    fn send_requests(&mut self, number: usize) -> Result<(), BenchError> {
        let client = &mut self.clients[number];
        client.fill_window(self.now);
        for connection in &mut client.connections.all {
            let bytes = Bytes::from(std::mem::take(connection.outgoing()?));
            let server = connection.addr().parse().map_err(io::Error::other)?;
            self.wire.send(self.now, End::Client(number), End::Server(server), bytes);
        }
        Ok(())
    }
}

fn cluster_state(servers: u16, stars: u16) -> ClusterState {
    let ids = (0..servers).map(ServerId);
    let record =
        |id: ServerId| ServerRecord { id, name: id.to_string(), incarnation: INCARNATION, ..ServerRecord::default() };
    let view = |star| View {
        star: StarId(star),
        epoch: Epoch(1),
        founded: Epoch(1),
        members: ids.clone().collect(),
        leader: ServerId(0),
        ..View::default()
    };
    ClusterState {
        servers: ids.clone().map(record).collect(),
        stars: (0..stars).map(view).collect(),
        ..ClusterState::new("virtual-1", stars)
    }
}

/// Returns the CPU time that this thread has used.
fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
