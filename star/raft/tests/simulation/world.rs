//! Runs real members and agents in simulated time. Each process is a runtime with a paused clock, and all advance in steps.

use std::time::Duration;

use star_control::{
    AgentConfig, AgentError, AgentTask, ClusterState, ControlEvent, ControlPlane, EmbeddedClient, LeaseConfig,
    PlanConfig, ReportChannels, ServerRecord, Standing, clock::PlaneClock, document::CLUSTER_KEY,
    embedded::ClusterTimes, plan::marked,
};
use star_core::{Incarnation, ServerId, Time, view::Symptom};
use star_raft::{Member, RaftHost, RaftOptions, SlowDisk};
use tempfile::TempDir;
use tokio::{
    runtime::{Builder, Runtime},
    sync::{
        mpsc::{UnboundedReceiver, unbounded_channel},
        watch,
    },
    task::JoinHandle,
};

use super::{
    history::History,
    network::{Ip, Listener, Network, addr},
};

const STEP: Duration = Duration::from_millis(5);

pub(crate) struct World {
    pub(crate) network: Network,
    pub(crate) history: History,
    pub(crate) machines: Vec<Machine>,
    /// How many of them bootstrap the control plane. The others join it.
    pub(crate) founders: usize,
    pub(crate) ttl: Duration,

    /// Whether each process runs the clients of [`History`].
    pub(crate) has_clients: bool,
    /// The servers that the others' probes show as slow. `None` if the agents report no peer.
    pub(crate) slow_servers: Option<watch::Sender<Vec<(ServerId, Symptom)>>>,
    incarnations: u64,
    now: Time,
}

pub(crate) struct Machine {
    pub(crate) ip: Ip,
    pub(crate) disk: SlowDisk,
    pub(crate) paused_until: Time,
    /// Whether its server asks to be drained whenever it starts.
    pub(crate) drains: bool,
    /// How often its server's lease has ended.
    pub(crate) leases_lost: u32,
    /// The true time at which its server's lease ends.
    lease_until: Option<Time>,
    /// How far its clock is ahead of the true time.
    clock_offset: Duration,
    process: Option<Process>,
    directory: TempDir,
}

struct Process {
    runtime: Runtime,
    host: RaftHost,
    agent: JoinHandle<Result<(), AgentError>>,
    events: UnboundedReceiver<ControlEvent>,
    /// The true time that its runtime has reached.
    reached: Time,
}

impl World {
    /// Returns machines that do not run yet.
    pub(crate) fn new(count: usize, ttl: Duration) -> Self {
        let machine = |member: usize| Machine {
            ip: member,
            disk: SlowDisk::default(),
            paused_until: Time::ZERO,
            drains: false,
            leases_lost: 0,
            lease_until: None,
            clock_offset: Duration::from_secs(1000 + 777 * member as u64),
            process: None,
            directory: tempfile::tempdir_in("/dev/shm").expect("a directory"),
        };
        let world = Self {
            network: Network::default(),
            history: History::default(),
            machines: (0..count).map(machine).collect(),
            founders: count,
            ttl,
            has_clients: true,
            slow_servers: None,
            incarnations: 0,
            now: Time::ZERO,
        };
        world.update_dns();
        world
    }

    /// Starts the founders, and runs until the control plane has stopped logging renewals, if it can.
    pub(crate) fn boot(mut self) -> Self {
        (0..self.founders).for_each(|member| self.start(member));
        let have_leases = |world: &Self| (0..world.founders).all(|member| world.holds_lease(member));
        self.run_until("the founders hold leases", Duration::from_secs(30), have_leases);
        self.run(Duration::from_secs(2));
        self.machines.iter_mut().for_each(|machine| machine.leases_lost = 0);
        self
    }

    pub(crate) fn members(&self) -> std::ops::Range<usize> {
        0..self.machines.len()
    }

    pub(crate) fn now(&self) -> Time {
        self.now
    }

    /// Makes every DNS cache current.
    pub(crate) fn update_dns(&self) {
        let entries = |from| self.members().map(move |name| ((from, name), self.machines[name].ip));
        self.network.lock().dns = self.members().flat_map(entries).collect();
    }

    pub(crate) fn is_running(&self, member: usize) -> bool {
        self.machines[member].process.is_some()
    }

    pub(crate) fn host(&self, member: usize) -> &RaftHost {
        &self.machines[member].process.as_ref().expect("it runs").host
    }

    pub(crate) fn start(&mut self, member: usize) {
        let name = |member: usize| format!("m{member}");
        let members = (0..self.founders).map(|member| Member::new(name(member), addr(member))).collect();
        let machine = &self.machines[member];
        let mut options = RaftOptions::new("test", name(member), members, machine.directory.path(), self.ttl);
        options.seeds.push(Member::new(name(member), addr(member)));
        options.carrier = self.network.carrier(member);
        options.slow_disk = machine.disk.clone();

        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime");
        let context = runtime.enter();
        PlaneClock::simulate(Some(self.now + machine.clock_offset));
        let host = RaftHost::spawn(options).expect("a member");
        let plane = host.client_through(self.network.carrier(member), ClusterTimes::for_leases(self.ttl));
        if self.has_clients {
            runtime.spawn(self.history.clone().write(plane.clone()));
            runtime.spawn(self.history.clone().compete(plane.clone(), self.ttl));
        }
        if machine.drains {
            runtime.spawn(drain(plane.clone(), name(member)));
        }
        // There are no objects, so a server that restarts has lost nothing, and keeps its incarnation.
        let record = ServerRecord {
            name: name(member),
            addr: addr(member),
            incarnation: Incarnation(1),
            ..ServerRecord::default()
        };
        let config = AgentConfig {
            cluster: "test".into(),
            plan: PlanConfig { stars: 1, initial_servers: self.founders, replicas: None, follow_alive: true },
            lease: LeaseConfig { ttl: self.ttl, drift_margin: self.ttl / 10 },
        };
        let (sender, events) = unbounded_channel();
        let mut agent = AgentTask::new(plane, record, config, sender, ReportChannels::silent());
        if let Some(slow_servers) = &self.slow_servers {
            agent = agent.with_slow_peers(slow_servers.subscribe(), true);
        }
        let agent = runtime.spawn(agent.run(std::future::pending()));
        drop(context);

        self.incarnations += 1;
        let listener = Listener { member, incarnation: self.incarnations, host: host.clone() };
        self.network.lock().listeners.insert(machine.ip, listener);
        self.machines[member].process = Some(Process { runtime, host, agent, events, reached: self.now });
    }

    /// Makes the other agents report a server as slow.
    pub(crate) fn report_as_slow(&self, member: usize) {
        let slow_servers = self.slow_servers.clone().expect("the agents report peers");
        let process = self.machines[member].process.as_ref().expect("it runs");
        let plane = process.host.client_through(self.network.carrier(member), ClusterTimes::for_leases(self.ttl));
        process.runtime.spawn(async move {
            let found = plane.get(CLUSTER_KEY).await.expect("an answer").expect("a cluster document");
            let state = ClusterState::decode(&found.value).expect("a cluster document");
            let id = state.server_named(&format!("m{member}")).expect("it has registered").id;
            slow_servers.send_replace(vec![(id, Symptom::Slow)]);
        });
    }

    /// Has a member try to write a large document, until that gets a response.
    pub(crate) fn write_large_document(&self, member: usize) {
        let process = self.machines[member].process.as_ref().expect("it runs");
        let plane = process.host.client_through(self.network.carrier(member), ClusterTimes::for_leases(self.ttl));
        process.runtime.spawn(async move {
            let write = || plane.compare_and_set("large", star_control::Revision::ABSENT, vec![0; 2000].into(), &[]);
            while write().await.is_err() {}
        });
    }

    /// Ends a process at once. Writes that its disk still delays are lost.
    pub(crate) fn kill(&mut self, member: usize) {
        self.network.lock().listeners.retain(|_, listener| listener.member != member);
        let machine = &mut self.machines[member];
        machine.process = None;
        machine.lease_until = None;
        machine.paused_until = Time::ZERO;
    }

    pub(crate) fn holds_lease(&self, member: usize) -> bool {
        self.machines[member].lease_until.is_some()
    }

    pub(crate) fn all_hold_leases(&self) -> bool {
        self.members().all(|member| self.holds_lease(member))
    }

    pub(crate) fn leases_lost(&self) -> u32 {
        self.machines.iter().map(|machine| machine.leases_lost).sum()
    }

    /// Returns a running member that takes itself for the leader.
    pub(crate) fn any_leader(&self) -> Option<usize> {
        let leads = |member: &usize| self.host(*member).leader().is_some_and(|it| it.addr == addr(*member));
        self.members().filter(|member| self.is_running(*member)).find(leads)
    }

    /// Returns the leader that a majority follows.
    pub(crate) fn leader(&self) -> Option<usize> {
        let running = || self.members().filter(|member| self.is_running(*member));
        let follows = |member, leader| self.host(member).leader().is_some_and(|it| it.addr == addr(leader));
        running().find(|leader| running().filter(|member| follows(*member, *leader)).count() > self.machines.len() / 2)
    }

    pub(crate) fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.step();
        }
    }

    /// Runs until `holds`, which must be within `limit`.
    #[track_caller]
    pub(crate) fn run_until(&mut self, what: &str, limit: Duration, holds: impl Fn(&Self) -> bool) {
        let began = self.now;
        while !holds(self) {
            assert!(
                self.now.since(began) < limit,
                "no progress: not within {limit:?} after {began}: {what}\n{}",
                self.describe()
            );
            self.step();
        }
    }

    /// Returns a line for each running member, with its view of the control plane.
    fn describe(&self) -> String {
        let line = |member: usize| {
            let host = self.host(member);
            let leader = host.leader().map(|leader| leader.name);
            let voters: Vec<String> = host.voters().into_iter().map(|voter| voter.name).collect();
            let state = host.state().borrow().clone();
            format!("m{member}: {state:?}, leader {leader:?}, voters {voters:?}, lease {}\n", self.holds_lease(member))
        };
        self.members().filter(|member| self.is_running(*member)).map(line).collect()
    }

    fn step(&mut self) {
        self.now = self.now + STEP;
        self.history.lock().now = self.now;
        for machine in &mut self.machines {
            machine.step(self.now);
        }
        let violations = self.history.lock().violations.clone();
        assert!(violations.is_empty(), "a violation at {}: {violations:?}", self.now);
    }
}

/// Marks a server as draining, as `star server drain` does.
async fn drain(plane: EmbeddedClient, name: String) {
    loop {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let Ok(Some(found)) = plane.get(CLUSTER_KEY).await else { continue };
        let state = ClusterState::decode(&found.value).expect("a cluster document");
        let id = state.server_named(&name).expect("it has registered").id;
        let Some(next) = marked(&state, id, Standing::Draining) else { return };
        let _ = plane.compare_and_set(CLUSTER_KEY, found.revision, next.encode(), &[]).await;
    }
}

impl Machine {
    fn step(&mut self, now: Time) {
        if self.lease_until.take_if(|until| *until <= now).is_some() {
            self.leases_lost += 1;
        }
        let Some(process) = self.process.as_mut().filter(|_| now >= self.paused_until) else { return };
        PlaneClock::simulate(Some(now + self.clock_offset));
        let paused_for = now.since(std::mem::replace(&mut process.reached, now)).saturating_sub(STEP);
        process.runtime.block_on(async {
            if !paused_for.is_zero() {
                tokio::time::advance(paused_for).await;
            }
            tokio::time::sleep(STEP).await;
        });
        assert!(!process.agent.is_finished(), "an agent has ended: {:?}", process.runtime.block_on(&mut process.agent));
        while let Ok(event) = process.events.try_recv() {
            match event {
                ControlEvent::Lease { until } => self.lease_until = Some(until - self.clock_offset),
                ControlEvent::LeaseLost => self.leases_lost += u32::from(self.lease_until.take().is_some()),
                _ => {}
            }
        }
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.members().for_each(|member| self.kill(member));
        PlaneClock::simulate(None);
    }
}
