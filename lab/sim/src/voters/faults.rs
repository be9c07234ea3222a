//! The faults of the membership simulation, and the operator's actions. No loss takes a majority of the present voters.

use star_control::{ServerRecord, Standing};

use super::{Bug, ELECTION_TIMEOUT, FAULTS_END, Machine, World, leader::LIVE_FOR, raft::Member};

const SERVERS_MAX: usize = 7;
const ZONES: [&str; 3] = ["x", "y", "z"];

impl World {
    pub(super) fn inject_faults(&mut self) {
        let (due, target) = self.next_fault;
        if self.now < due || self.now >= FAULTS_END {
            return;
        }
        self.next_fault = (self.now + self.random.between(1, 2 * LIVE_FOR), None);
        let present: Vec<usize> =
            (0..self.machines.len()).filter(|at| !self.is_removed(&self.site(*at).name)).collect();
        let at = target.unwrap_or_else(|| *self.random.pick(&present));
        let until = (self.now + self.random.between(1, 4 * LIVE_FOR)).min(FAULTS_END);
        let is_active = |at: &usize| self.cluster.servers[*at].standing == Standing::Active;
        let has_other_active = present.iter().any(|other| *other != at && is_active(other));
        let store = self.machines[at].member.store;
        let kinds = if target.is_some() { 5 } else { 11 };
        let fault = match self.random.below(kinds) {
            0 => self.crash(at, until),
            1 => {
                self.machines[at].isolated_until = until;
                for other in present {
                    if self.random.chance(250_000) {
                        self.machines[other].isolated_until = until;
                    }
                }
                "is partitioned"
            }
            2 => {
                self.machines[at].disk_stuck_until = until;
                self.next_fault = (self.now + self.random.between(1, LIVE_FOR), Some(at));
                "has a stuck disk"
            }
            3 if self.may_lose(at) => self.lose_disk(at, until),
            4 if self.may_lose(at) && has_other_active => {
                self.lose_disk(at, u64::MAX);
                self.cluster.servers[at].standing = Standing::Removed;
                "is lost, and removed"
            }
            5 | 6 if has_other_active => {
                self.cluster.servers[at].standing = Standing::Draining;
                "is drained"
            }
            7 => {
                self.cluster.servers[at].standing = Standing::Active;
                "is active"
            }
            8 => {
                self.cluster.servers[at].addr = format!("host-{}:7000", self.new_id());
                self.crash(at, until);
                "moves"
            }
            9 | 10 if present.len() < SERVERS_MAX => {
                self.add_server();
                "gets a new peer"
            }
            _ => return,
        };
        self.note(|| format!("FAULT {store} {fault} (until {until})"));
    }

    pub(super) fn add_server(&mut self) {
        let id = self.new_id();
        let name = format!("s{id}");
        let addr = format!("host-{id}:7000");
        let zone = *self.random.pick(&ZONES);
        let zone = zone.to_owned();
        self.cluster.servers.push(ServerRecord { name, addr, zone, ..ServerRecord::default() });
        let election_timeout = self.random.between(ELECTION_TIMEOUT.0, ELECTION_TIMEOUT.1);
        self.machines.push(Machine { member: Member::new(id), election_timeout, ..Machine::default() });
    }

    pub(super) fn is_removed(&self, name: &str) -> bool {
        self.cluster.server_named(name).is_some_and(|record| record.standing == Standing::Removed)
    }

    fn crash(&mut self, at: usize, until: u64) -> &'static str {
        let machine = &mut self.machines[at];
        machine.member.crash();
        machine.announcements.clear();
        machine.down_until = machine.down_until.max(until);
        "crashes"
    }

    fn lose_disk(&mut self, at: usize, until: u64) -> &'static str {
        let store = self.machines[at].member.store;
        self.summary.lost_voters += u64::from(self.machines[at].member.membership().is_voter(store));
        let new_store = if self.bug == Some(Bug::StoreIdReused) {
            store
        } else {
            self.lost_stores.push(store);
            self.new_id()
        };
        self.machines[at].member = Member::new(new_store);
        self.last_loss = self.now;
        self.crash(at, until);
        "loses its disk"
    }

    /// Whether the plane must tolerate the loss of this store: it has replaced the voters lost earlier, and has others.
    fn may_lose(&self, at: usize) -> bool {
        let store = self.machines[at].member.store;
        let from = self.acknowledged.len() - 1;
        let logs = self.machines.iter().map(|machine| &machine.member.log).chain([&self.acknowledged]);
        let mut sets = logs.flat_map(|log| log.iter().skip(from)).flat_map(|entry| &entry.membership.voter_sets);
        self.now > self.last_loss + 2 * LIVE_FOR
            && sets.all(|set| {
                (set.len() >= 3 || !set.contains(&store)) && !self.lost_stores.iter().any(|lost| set.contains(lost))
            })
    }
}
