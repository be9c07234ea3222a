//! Simulates membership changes of the embedded control plane, under crashes, partitions, slow disks and lost disks.
//!
//! The leader's decisions come from the code that ships (`star_control::voters`), and Raft from a model (`raft.rs`). A run fails if an
//! acknowledged entry is lost, or if the plane does not reach the right voters once the faults have ended.

mod faults;
mod leader;
mod raft;

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use star_control::{
    ClusterState, ServerRecord, Standing,
    voters::{Site, StoreId},
};

use self::raft::{Entry, Member, Membership, Message};
use crate::random::Random;

/// Times are in ticks.
const HEARTBEAT: u64 = 2;
const ELECTION_TIMEOUT: (u64, u64) = (10, 20);
const MESSAGE_DELAY_MAX: u64 = 2;
const FAULTS_END: u64 = 1000;
const RUN_MAX: u64 = 5000;

/// A deliberate violation of one rule of membership changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A server with a new disk keeps its Raft node id.
    StoreIdReused,
    /// A membership entry is sent before it is on the leader's disk.
    MembershipSentBeforeSync,
    /// A voter learns that it is a learner before that is committed.
    DemotionSentBeforeCommit,
    /// Membership entries before the latest are withheld too, until the leader has committed in its term.
    EarlierMembershipWithheld,
    /// The leader drops its own vote, instead of stepping down.
    LeaderDropsOwnVote,
    /// Acks of learners count toward a majority.
    LearnersCountAsVoters,
    /// Members that are down count as running.
    DownMembersChosen,
    /// A leader announces an entry of an earlier term as committed, while none of its own is on its disk.
    EarlierTermAnnounced,
}

impl Bug {
    /// All bugs.
    pub const ALL: [Self; 8] = [
        Self::StoreIdReused,
        Self::MembershipSentBeforeSync,
        Self::DemotionSentBeforeCommit,
        Self::EarlierMembershipWithheld,
        Self::LeaderDropsOwnVote,
        Self::LearnersCountAsVoters,
        Self::DownMembersChosen,
        Self::EarlierTermAnnounced,
    ];
}

/// What happened in a run that passed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The number of changes of the voters that were begun.
    pub voter_changes: u64,
    /// The number of voters that lost their disks, or were lost entirely.
    pub lost_voters: u64,
}

/// Runs one seed. `trace` prints the faults, elections and changes.
///
/// # Errors
///
/// The violated property.
pub fn run(seed: u64, bug: Option<Bug>, trace: bool) -> Result<Summary, String> {
    let mut world = World::new(seed, bug, trace);
    while world.now < RUN_MAX {
        world.tick()?;
        if world.now > FAULTS_END && (world.has_lost_majority || world.has_converged()) {
            return Ok(world.summary);
        }
    }
    let states = world.machines.iter().filter(|machine| machine.down_until < RUN_MAX).map(|machine| {
        let Member { store, term, log, .. } = &machine.member;
        format!("\n  {store}: term {term}, {} entries, voters {:?}", log.len(), machine.member.membership().voter_sets)
    });
    Err(format!("no progress: the plane has not reached the right voters{}", states.collect::<String>()))
}

/// One server. It has the same index in [`World::machines`] and in the cluster document.
#[derive(Debug, Default)]
struct Machine {
    member: Member,
    down_until: u64,
    disk_stuck_until: u64,
    /// Machines exchange messages only with those that are on the same side of the partition.
    isolated_until: u64,
    election_timeout: u64,
    /// The servers that have announced themselves to this one.
    announcements: BTreeMap<StoreId, Announced>,
}

/// Where a server is, and when it first and last announced itself.
#[derive(Clone, Debug)]
struct Announced {
    site: Site,
    since: u64,
    last: u64,
}

#[derive(Debug)]
struct Packet {
    arrives: u64,
    from: StoreId,
    from_machine: usize,
    to: StoreId,
    term: u64,
    message: Message,
}

struct World {
    random: Random,
    bug: Option<Bug>,
    trace: bool,
    now: u64,
    /// The last id of a store, an address or an entry.
    last_id: u64,
    machines: Vec<Machine>,
    cluster: ClusterState,
    in_flight: Vec<Packet>,
    acknowledged: Vec<Entry>,
    acknowledged_at: u64,
    lost_stores: Vec<StoreId>,
    last_loss: u64,
    /// Whether a leader has made a lost server indispensable before it could notice the loss, as when one voter hands over to another.
    has_lost_majority: bool,
    /// The time of the next fault, and the machine that it hits, if that is chosen.
    next_fault: (u64, Option<usize>),
    summary: Summary,
}

impl World {
    fn new(seed: u64, bug: Option<Bug>, trace: bool) -> Self {
        let mut world = Self {
            random: Random::new(seed ^ 0x564f_5445),
            bug,
            trace,
            now: 0,
            last_id: 0,
            machines: Vec::new(),
            cluster: ClusterState::new("simulated-1", 1),
            in_flight: Vec::new(),
            acknowledged: Vec::new(),
            acknowledged_at: 0,
            lost_stores: Vec::new(),
            last_loss: 0,
            has_lost_majority: false,
            next_fault: (0, None),
            summary: Summary::default(),
        };
        let count = *world.random.pick(&[1, 3, 3, 5]);
        (0..count).for_each(|_| world.add_server());
        let members: BTreeMap<_, _> = (0..count).map(|at| (world.machines[at].member.store, world.site(at))).collect();
        let membership = Rc::new(Membership { voter_sets: vec![members.keys().copied().collect()], members });
        world.acknowledged = vec![Entry { term: 0, id: 0, changes_membership: true, membership }];
        for machine in &mut world.machines {
            machine.member.log.clone_from(&world.acknowledged);
            machine.member.synced = 1;
        }
        world
    }

    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn site(&self, at: usize) -> Site {
        let ServerRecord { name, addr, .. } = &self.cluster.servers[at];
        Site { name: name.clone(), addr: addr.clone() }
    }

    fn note(&self, event: impl FnOnce() -> String) {
        if self.trace {
            println!("{:5} {}", self.now, event());
        }
    }

    fn is_up(&self, at: usize) -> bool {
        self.machines[at].down_until <= self.now
    }

    fn are_connected(&self, one: usize, other: usize) -> bool {
        let is_isolated = |at: usize| self.machines[at].isolated_until > self.now;
        self.is_up(one) && self.is_up(other) && is_isolated(one) == is_isolated(other)
    }

    fn send(&mut self, from_machine: usize, to: StoreId, message: Message) {
        let Member { store: from, term, .. } = self.machines[from_machine].member;
        let arrives = self.now + self.random.between(1, MESSAGE_DELAY_MAX);
        if to != from {
            self.in_flight.push(Packet { arrives, from, from_machine, to, term, message });
        }
    }

    fn tick(&mut self) -> Result<(), String> {
        self.now += 1;
        self.inject_faults();
        let now = self.now;
        let arrived: Vec<Packet> = self.in_flight.extract_if(.., |packet| packet.arrives <= now).collect();
        for Packet { from, from_machine, to, term, message, .. } in arrived {
            let receiver = self.machines.iter().position(|machine| machine.member.store == to);
            if let Some(at) = receiver.filter(|at| self.are_connected(from_machine, *at))
                && let Some(response) = self.machines[at].member.receive(now, from, term, message)
            {
                self.send(at, from, response);
            }
        }
        for at in 0..self.machines.len() {
            if self.is_up(at) {
                self.step(at)?;
            }
        }
        Ok(())
    }

    fn step(&mut self, at: usize) -> Result<(), String> {
        let now = self.now;
        let machine = &mut self.machines[at];
        let membership = machine.member.membership();
        let member = &mut machine.member;
        if machine.disk_stuck_until <= now && self.random.chance(600_000) {
            member.synced = member.log.len();
        }
        if member.leader().is_some() {
            return self.lead(at);
        }
        if member.try_lead(now) {
            let store = member.store;
            let term = member.term;
            let id = self.new_id();
            self.machines[at].member.append(id, None);
            self.note(|| format!("{store} leads in term {term}"));
        } else if membership.is_voter(member.store) && now >= member.contacted_at + machine.election_timeout {
            machine.election_timeout = self.random.between(ELECTION_TIMEOUT.0, ELECTION_TIMEOUT.1);
            let request = member.campaign(now);
            for voter in membership.members.keys().filter(|store| membership.is_voter(**store)) {
                self.send(at, *voter, request.clone());
            }
        }
        Ok(())
    }

    /// Whether a leader has acknowledged its whole log after the last fault, with the right voters and no other members.
    fn has_converged(&self) -> bool {
        let Some(Membership { voter_sets, members }) = self.acknowledged.last().map(|entry| &*entry.membership) else {
            return false;
        };
        let servers = || self.machines.iter().map(|machine| machine.member.store).zip(&self.cluster.servers);
        let active = || servers().filter(|(_, record)| record.standing == Standing::Active);
        let voters = || active().filter(|(store, _)| voter_sets[0].contains(store));
        let zones = |records: &mut dyn Iterator<Item = (StoreId, &ServerRecord)>| {
            records.map(|(_, record)| record.zone_name().to_owned()).collect::<BTreeSet<_>>().len()
        };
        let count = [5, 3, 1].into_iter().find(|count| *count <= active().count()).unwrap_or(0);
        let running = (0..self.machines.len()).filter(|at| self.is_up(*at));
        self.acknowledged_at > FAULTS_END
            && (voter_sets.len(), voter_sets[0].len(), voters().count()) == (1, count, count)
            && zones(&mut voters()) == zones(&mut active()).min(count)
            && *members == running.map(|at| (self.machines[at].member.store, self.site(at))).collect()
    }
}
