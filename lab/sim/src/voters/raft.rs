//! A model of one member of the embedded control plane: Raft with joint consensus and asynchronous appends.
//!
//! `openraft` uses threads and real time, so it cannot run here. The model follows `DESIGN/raft.md`.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use star_control::voters::{Site, StoreId, announced_commit, last_sendable};

use super::Bug;

/// The voters and learners as of one log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Membership {
    /// Two sets during a change.
    pub(super) voter_sets: Vec<BTreeSet<StoreId>>,
    pub(super) members: BTreeMap<StoreId, Site>,
}

impl Membership {
    pub(super) fn is_voter(&self, store: StoreId) -> bool {
        self.voter_sets.iter().any(|set| set.contains(&store))
    }

    fn has_quorum(&self, agrees: impl Fn(StoreId) -> bool) -> bool {
        self.voter_sets.iter().all(|set| set.iter().filter(|store| agrees(**store)).count() > set.len() / 2)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) term: u64,
    /// Unique in a run.
    pub(super) id: u64,
    pub(super) changes_membership: bool,
    pub(super) membership: Rc<Membership>,
}

#[derive(Clone, Debug)]
pub(super) enum Message {
    RequestVote {
        last_term: u64,
        log_len: usize,
    },
    Vote,
    /// Carries the log from its beginning.
    Append(Vec<Entry>),
    /// The number of the leader's entries that are on the sender's disk.
    Ack(usize),
}

#[derive(Debug, Default)]
pub(super) enum Role {
    #[default]
    Follower,
    Candidate(BTreeSet<StoreId>),
    Leader(Leader),
}

#[derive(Debug, Default)]
pub(super) struct Leader {
    pub(super) since: u64,
    pub(super) matched: BTreeMap<StoreId, usize>,
    /// The number of entries that the library considers committed. It counts the leader's copy in memory.
    pub(super) committed: usize,
}

/// Terms and votes are durable at once; entries only up to `synced`.
#[derive(Debug, Default)]
pub(super) struct Member {
    pub(super) store: StoreId,
    pub(super) term: u64,
    voted_for: Option<StoreId>,
    pub(super) log: Vec<Entry>,
    pub(super) synced: usize,
    pub(super) role: Role,
    /// When it last had a reason not to campaign.
    pub(super) contacted_at: u64,
}

impl Member {
    pub(super) fn new(store: StoreId) -> Self {
        Self { store, ..Self::default() }
    }

    pub(super) fn membership(&self) -> Rc<Membership> {
        self.log.last().map_or_default(|entry| Rc::clone(&entry.membership))
    }

    pub(super) fn leader(&self) -> Option<&Leader> {
        if let Role::Leader(leader) = &self.role { Some(leader) } else { None }
    }

    pub(super) fn crash(&mut self) {
        self.log.truncate(self.synced);
        self.role = Role::Follower;
    }

    pub(super) fn enter_term(&mut self, term: u64) {
        self.term = term;
        self.voted_for = None;
        self.role = Role::Follower;
    }

    /// Starts an election, and returns the request for the other voters.
    pub(super) fn campaign(&mut self, now: u64) -> Message {
        self.enter_term(self.term + 1);
        self.voted_for = Some(self.store);
        self.contacted_at = now;
        self.role = Role::Candidate(BTreeSet::from([self.store]));
        let (last_term, log_len) = self.log_rank();
        Message::RequestVote { last_term, log_len }
    }

    /// Becomes the leader if it has the votes. Returns whether it did.
    pub(super) fn try_lead(&mut self, now: u64) -> bool {
        let Role::Candidate(votes) = &self.role else { return false };
        let has_won = self.membership().has_quorum(|store| votes.contains(&store));
        if has_won {
            self.role = Role::Leader(Leader { since: now, ..Leader::default() });
        }
        has_won
    }

    /// Handles a message of the given term, and returns the response.
    pub(super) fn receive(&mut self, now: u64, from: StoreId, term: u64, message: Message) -> Option<Message> {
        if term > self.term {
            self.enter_term(term);
        }
        if term < self.term {
            // The response tells the sender the later term.
            return matches!(message, Message::Append(_) | Message::RequestVote { .. }).then_some(Message::Ack(0));
        }
        let rank = self.log_rank();
        match (message, &mut self.role) {
            (Message::RequestVote { last_term, log_len }, _)
                if (last_term, log_len) >= rank && self.voted_for.is_none_or(|store| store == from) =>
            {
                self.voted_for = Some(from);
                self.contacted_at = now;
                return Some(Message::Vote);
            }
            (Message::Vote, Role::Candidate(votes)) => drop(votes.insert(from)),
            (Message::Append(log), _) => {
                let common = self.log.iter().zip(&log).take_while(|(own, other)| own.id == other.id).count();
                let sent = log.len();
                if common < sent {
                    self.log = log;
                    self.synced = self.synced.min(common);
                }
                self.role = Role::Follower;
                self.contacted_at = now;
                return Some(Message::Ack(self.synced.min(sent)));
            }
            (Message::Ack(count), Role::Leader(leader)) => {
                let matched = leader.matched.entry(from).or_default();
                *matched = count.max(*matched);
            }
            _ => {}
        }
        None
    }

    /// Appends an entry as the leader: a write, or a new membership.
    pub(super) fn append(&mut self, id: u64, membership: Option<Membership>) {
        let changes_membership = membership.is_some();
        let membership = membership.map_or_else(|| self.membership(), Rc::new);
        self.log.push(Entry { term: self.term, id, changes_membership, membership });
    }

    /// Returns the entries that `target` has, and those that the leader may send to it.
    pub(super) fn entries_for(&self, target: &Self, bug: Option<Bug>) -> Vec<Entry> {
        let synced = if bug == Some(Bug::MembershipSentBeforeSync) { self.log.len() } else { self.synced };
        let committed = self.announced_commit(bug);
        let latest = self.log.iter().rposition(|entry| entry.changes_membership);
        let may_send = |(index, entry): &(usize, &Entry)| {
            let is_voter = entry.membership.is_voter(target.store) || bug == Some(Bug::DemotionSentBeforeCommit);
            let is_latest = Some(*index) == latest || bug == Some(Bug::EarlierMembershipWithheld);
            let is_known = target.log.get(*index).is_some_and(|own| own.id == entry.id);
            is_known || !entry.changes_membership || *index < last_sendable(is_voter, is_latest, synced, committed)
        };
        self.log.iter().enumerate().take_while(may_send).map(|(_, entry)| entry.clone()).collect()
    }

    /// Advances the leader's commit index. Returns the number of entries that it may acknowledge to clients, or announce as committed.
    pub(super) fn commit(&mut self, bug: Option<Bug>) -> usize {
        let mut membership = self.membership();
        if bug == Some(Bug::LearnersCountAsVoters) {
            let voter_sets = vec![membership.members.keys().copied().collect()];
            membership = Rc::new(Membership { voter_sets, ..Membership::default() });
        }
        let Role::Leader(leader) = &mut self.role else { return 0 };
        let on_quorum = |own: usize| {
            let count_at = |store| if store == self.store { own } else { *leader.matched.get(&store).unwrap_or(&0) };
            let mut of_this_term = (1..=self.log.len()).rev().take_while(|count| self.log[count - 1].term == self.term);
            of_this_term.find(|count| membership.has_quorum(|store| count_at(store) >= *count)).unwrap_or(0)
        };
        let in_memory = on_quorum(self.log.len());
        let on_disks = on_quorum(self.synced);
        leader.committed = leader.committed.max(in_memory);
        on_disks.max(self.announced_commit(bug))
    }

    fn announced_commit(&self, bug: Option<Bug>) -> usize {
        let is_in_own_term = self.log[..self.synced].last().is_some_and(|entry| entry.term == self.term)
            || bug == Some(Bug::EarlierTermAnnounced);
        self.leader().and_then(|leader| announced_commit(leader.committed, self.synced, is_in_own_term)).unwrap_or(0)
    }

    /// Whether the library accepts a membership change: the leader has committed in its term, and the last change too.
    pub(super) fn may_change_membership(&self) -> bool {
        self.leader().is_some_and(|leader| {
            leader.committed > 0 && !self.log[leader.committed..].iter().any(|entry| entry.changes_membership)
        })
    }

    fn log_rank(&self) -> (u64, usize) {
        (self.log.last().map_or(0, |entry| entry.term), self.log.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deliver(message: Message, from: &Member, to: &mut Member) -> Option<Message> {
        to.receive(0, from.store, from.term, message)
    }

    /// Makes `candidate` the leader of `term`, whose first entry is in its memory.
    fn elect(candidate: &mut Member, voter: &mut Member, term: u64) {
        candidate.enter_term(term - 1);
        let vote = deliver(candidate.campaign(0), candidate, voter).expect("a vote");
        deliver(vote, voter, candidate);
        assert!(candidate.try_lead(0));
        candidate.append(term, None);
    }

    /// Plays Figure 8 of the Raft paper with a leader whose disk is slow. Returns whether its successor has what it has announced.
    fn keeps_announced_entries(bug: Option<Bug>) -> bool {
        let [mut a, mut b, mut c] = [1, 2, 3].map(|store| {
            let mut member = Member::new(store);
            member.append(0, Some(Membership { voter_sets: vec![[1, 2, 3].into()], ..Membership::default() }));
            Member { synced: 1, ..member }
        });
        elect(&mut a, &mut b, 2);
        elect(&mut c, &mut b, 3);
        (a.synced, c.synced) = (2, 2);
        elect(&mut a, &mut b, 4);
        deliver(Message::Append(a.log.clone()), &a, &mut b);
        b.synced = 3;
        deliver(Message::Ack(b.synced), &b, &mut a);
        let count = a.commit(bug);
        let announced = a.log[..count].to_vec();
        a.crash();
        elect(&mut c, &mut a, 5);
        announced.iter().zip(&c.log).all(|(announced, kept)| announced.id == kept.id)
    }

    #[test]
    fn an_entry_of_an_earlier_term_is_not_announced_before_one_of_the_leader_is_synced() {
        assert!(keeps_announced_entries(None));
        assert!(!keeps_announced_entries(Some(Bug::EarlierTermAnnounced)));
    }
}
