//! Detects a leader whose log lacks entries that this member has applied. That happens only if voters have started from older copies of
//! their directories, and so have forgotten votes and acks.
//!
//! The library does not compare ids up to its commit index. It would splice the two logs, or never store the leader's first entry. The
//! leader would then commit nothing, but keep its leadership, because its heartbeats succeed.

use tracing::error;

use crate::{
    rpc::Ask,
    types::{LogId, Reign, Types, Vote},
};

/// What this member knows about another history of its plane.
#[derive(Debug, Default)]
pub(super) struct Divergence {
    /// The latest leader whose log has contradicted this member's.
    leader: Option<Reign>,
}

impl Divergence {
    /// Returns whether a call is from such a leader, or from a candidate whose log ends with one of its entries.
    pub(super) fn refuses(&mut self, ask: &Ask<Types>, vote: Vote, applied: Option<LogId>) -> bool {
        let is_foreign = |id: LogId| applied.is_some_and(|applied| !fit_one_log(id, applied));
        let (leader, contradicts) = match ask {
            Ask::Probe => return false,
            Ask::Vote(request) => return request.last_log_id.is_some_and(|last| Some(last.leader_id) == self.leader),
            Ask::Append(append) => {
                let mut ids = append.prev_log_id.into_iter().chain(append.entries.iter().map(|entry| entry.log_id));
                (append.vote.leader_id, ids.any(is_foreign))
            }
            Ask::Snapshot(part) => (part.vote.leader_id, part.meta.last_log_id.is_some_and(is_foreign)),
        };
        // A deposed leader may well have other entries, and must hear of the later vote.
        if leader < vote.leader_id {
            return false;
        }
        if contradicts && self.leader.replace(leader) != Some(leader) {
            error!(
                term = leader.term,
                "this server does not follow the control plane's leader, whose log lacks committed entries. Some servers have started \
                 from older copies of their directories: see docs/operate/recover.md"
            );
        }
        self.leader == Some(leader)
    }
}

/// Returns whether one log can have both entries. Ids, which are ordered by their leader first, grow with the index.
fn fit_one_log(one: LogId, other: LogId) -> bool {
    one.index.cmp(&other.index) == one.cmp(&other)
}

#[cfg(test)]
mod tests {
    use openraft::{EntryPayload, raft::AppendEntriesRequest};

    use super::*;
    use crate::{rpc::VoteRequest, types::Entry};

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(Reign { term, node_id: 7 }, index)
    }

    fn append(term: u64, prev_log_id: Option<LogId>, ids: &[LogId]) -> Ask<Types> {
        let entries = ids.iter().map(|id| Entry::<Types> { log_id: *id, payload: EntryPayload::Blank });
        let vote = Vote::new_committed(term, 7);
        Ask::Append(AppendEntriesRequest { vote, prev_log_id, entries: entries.collect(), leader_commit: None })
    }

    /// Asks a member in term 4 that has applied entry 40 of term 3.
    fn refuses(divergence: &mut Divergence, ask: &Ask<Types>) -> bool {
        divergence.refuses(ask, Vote::new(4, 7), Some(id(3, 40)))
    }

    #[test]
    fn only_a_current_leader_that_contradicts_an_applied_entry_is_refused() {
        let is_refused = |term, prev, ids: &[LogId]| refuses(&mut Divergence::default(), &append(term, prev, ids));
        assert!(!is_refused(5, None, &[]));
        assert!(!is_refused(5, Some(id(2, 38)), &[id(3, 39), id(3, 40), id(3, 41), id(5, 42)]));
        assert!(!is_refused(2, Some(id(2, 50)), &[]), "a deposed leader");
        assert!(is_refused(5, Some(id(2, 30)), &[id(5, 31)]), "a shorter log");
        assert!(is_refused(5, Some(id(2, 50)), &[id(5, 51)]), "a longer log of an earlier term");
        assert!(is_refused(5, Some(id(4, 40)), &[]), "another entry at the same index");
    }

    #[test]
    fn a_refused_leader_gets_no_ack_for_a_heartbeat_and_no_vote_for_its_log() {
        let mut divergence = Divergence::default();
        let candidate = |last| Ask::Vote(VoteRequest { vote: Vote::new(7, 7), last_log_id: Some(last) });
        assert!(refuses(&mut divergence, &append(5, Some(id(2, 30)), &[id(5, 31)])));
        assert!(refuses(&mut divergence, &append(5, None, &[])));
        assert!(refuses(&mut divergence, &candidate(id(5, 31))));
        assert!(!refuses(&mut divergence, &candidate(id(6, 41))), "a later leader has replaced its log");
        assert!(!refuses(&mut divergence, &append(6, Some(id(3, 40)), &[id(6, 41)])));
    }
}
