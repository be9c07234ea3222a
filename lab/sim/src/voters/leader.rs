//! What a simulated Raft leader does in one tick: it replicates, acknowledges, and applies the next membership change.

use std::time::Duration;

use star_control::voters::{Change, Facts, Running, next_change};

use super::{
    Announced, Bug, ELECTION_TIMEOUT, FAULTS_END, HEARTBEAT, World,
    raft::{Membership, Message},
};

const ANNOUNCE_EVERY: u64 = 8;
/// How long an announcement counts.
pub(super) const LIVE_FOR: u64 = 30;
const CATCH_UP_WITHIN: u64 = 100;
const LAG_MAX: usize = 4;
const LEASE: Duration = Duration::from_secs(1);

impl World {
    pub(super) fn lead(&mut self, at: usize) -> Result<(), String> {
        if self.now.is_multiple_of(ANNOUNCE_EVERY) {
            self.collect_announcements(at);
        }
        if self.random.chance(50_000) {
            let id = self.new_id();
            self.machines[at].member.append(id, None);
        }
        if self.now.is_multiple_of(HEARTBEAT) {
            for target in self.machines[at].member.membership().members.keys() {
                let Some(peer) = self.machines.iter().find(|machine| machine.member.store == *target) else { continue };
                let entries = self.machines[at].member.entries_for(&peer.member, self.bug);
                self.send(at, *target, Message::Append(entries));
            }
        }
        self.acknowledge(at)?;
        self.change_membership(at)
    }

    fn collect_announcements(&mut self, at: usize) {
        let now = self.now;
        self.machines[at].announcements.retain(|_, known| now < known.last + LIVE_FOR);
        for other in 0..self.machines.len() {
            if self.are_connected(at, other) {
                let store = self.machines[other].member.store;
                let site = self.site(other);
                let first = Announced { site: site.clone(), since: now, last: now };
                let known = self.machines[at].announcements.entry(store).or_insert(first);
                if known.site == site {
                    known.last = now;
                }
            }
        }
    }

    /// Acknowledges the entries that are on a majority of disks, and checks them against all that any leader has acknowledged.
    fn acknowledge(&mut self, at: usize) -> Result<(), String> {
        let member = &mut self.machines[at].member;
        let count = member.commit(self.bug);
        let entries = &member.log[..count];
        if let Some(index) = entries.iter().zip(&self.acknowledged).position(|(new, old)| new.id != old.id) {
            return Err(format!("an acknowledged entry is lost: {} has another at index {index}", member.store));
        }
        if count > self.acknowledged.len() {
            self.acknowledged = entries.to_vec();
            self.acknowledged_at = self.now;
        }
        Ok(())
    }

    fn facts(&self, at: usize) -> Option<Facts> {
        let member = &self.machines[at].member;
        let membership = self.machines[at].member.membership();
        let leader = member.leader()?;
        let mut facts =
            Facts { leader: member.store, knows_who_runs: self.now >= leader.since + LIVE_FOR, ..Facts::default() };
        facts.voter_sets.clone_from(&membership.voter_sets);
        facts.members.clone_from(&membership.members);
        facts.cluster = Some(self.cluster.clone());
        facts.ttl_max = Some(LEASE);
        for (store, Announced { site, since, .. }) in
            self.machines[at].announcements.iter().filter(|(_, known)| self.now < known.last + LIVE_FOR)
        {
            let is_caught_up = leader.matched.get(store).is_some_and(|count| count + LAG_MAX >= member.log.len());
            let mut server = Running::new(site.clone(), LEASE, is_caught_up);
            server.is_recent = self.now < since + CATCH_UP_WITHIN;
            facts.running.insert(*store, server);
        }
        facts.running.insert(member.store, Running::new(self.site(at), LEASE, true));
        if self.bug == Some(Bug::DownMembersChosen) {
            let is_removed = |name: &str| self.is_removed(name);
            let members = membership.members.iter().filter(|(_, site)| !is_removed(&site.name));
            facts.running.extend(members.map(|(store, site)| (*store, Running::new(site.clone(), LEASE, true))));
        }
        Some(facts)
    }

    fn change_membership(&mut self, at: usize) -> Result<(), String> {
        let member = &self.machines[at].member;
        let mut next = Membership::clone(&member.membership());
        // The library leaves a joint membership by itself, whatever is on the leader's disk.
        let is_due = next.voter_sets.len() > 1 || (self.now.is_multiple_of(4) && member.synced + 1 >= member.log.len());
        let facts = (is_due && member.may_change_membership()).then(|| self.facts(at)).flatten();
        let store = member.store;
        let Some(change) = facts.as_ref().and_then(next_change) else { return Ok(()) };
        self.note(|| format!("{store} applies {change:?} to {:?}", next.voter_sets));
        match change {
            Change::SetMembers(sites) => next.members.extend(sites),
            Change::RemoveLearners(stores) => next.members.retain(|store, _| !stores.contains(store)),
            Change::SetVoters(voters) if next.voter_sets.len() > 1 => next.voter_sets = vec![voters],
            Change::SetVoters(voters) => {
                let lost = voters.iter().filter(|voter| self.lost_stores.contains(voter)).count();
                self.has_lost_majority |= 2 * lost >= voters.len() && self.now <= self.last_loss + LIVE_FOR;
                next.voter_sets.push(voters);
                self.summary.voter_changes += 1;
            }
            Change::StepDown if self.bug == Some(Bug::LeaderDropsOwnVote) => {
                next.voter_sets.push(next.voter_sets[0].iter().copied().filter(|voter| *voter != store).collect());
            }
            Change::StepDown => {
                self.step_down(at, &next);
                return Ok(());
            }
            other @ Change::Extend(_) => return Err(format!("{other:?} is not simulated")),
        }
        let id = self.new_id();
        self.machines[at].member.append(id, Some(next));
        // A change takes only a few ticks, so faults at random times would rarely interrupt one.
        if self.now < FAULTS_END && self.random.chance(400_000) {
            self.next_fault = (self.now + self.random.between(1, 6), Some(at));
        }
        Ok(())
    }

    fn step_down(&mut self, at: usize, membership: &Membership) {
        let member = &mut self.machines[at].member;
        let mut matched = member.leader().into_iter().flat_map(|leader| &leader.matched);
        if matched.any(|(store, count)| membership.is_voter(*store) && *count == member.log.len()) {
            drop(matched);
            member.enter_term(member.term + 1);
            member.contacted_at = self.now + 8 * ELECTION_TIMEOUT.1;
        }
    }
}
