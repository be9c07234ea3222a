//! Confirms with a majority that this member still leads: the `ReadIndex` check of the Raft thesis, section 6.4.
//!
//! `openraft` has this check too, but it fails whenever a round trip takes longer than the heartbeat interval.

use std::collections::BTreeSet;

use openraft::{
    ServerState,
    raft::{AppendEntriesRequest, AppendEntriesResponse},
};
use star_core::planted::is_planted;
use tokio::task::JoinSet;

use crate::{
    network::Network,
    rpc::{Ask, Told},
    seat::Seat,
    types::{Reign, StoreId, Types},
};

/// Returns this member's term as leader, if no other leader had been elected when this call began. The member has then
/// applied every entry of earlier terms.
pub(crate) async fn confirm(seat: &Seat<Types>, network: &Network) -> Option<Reign> {
    let metrics = seat.raft.server_metrics().borrow().clone();
    let vote = metrics.vote;
    let membership = metrics.membership_config.membership();
    // The metrics may be older than a vote for another member.
    let own_vote = seat.lock_log().vote;
    if metrics.state != ServerState::Leader || own_vote.map(|own| own.leader_id) != Some(vote.leader_id) {
        return None;
    }
    let mut heartbeats = JoinSet::new();
    for voter in membership.voter_ids().filter(|voter| *voter != seat.store) {
        let network = network.clone();
        let addr = membership.get_node(&voter)?.addr.clone();
        let heartbeat = AppendEntriesRequest::<Types> { vote, prev_log_id: None, entries: vec![], leader_commit: None };
        heartbeats.spawn(async move {
            (voter, network.ask(&addr, Some(voter), Ask::Append(heartbeat), network.limit).await)
        });
    }
    let mut followers = BTreeSet::from([seat.store]);
    while !is_quorum(membership.get_joint_config(), &followers) && !is_planted("leader_reads_alone") {
        match heartbeats.join_next().await? {
            Ok((voter, Ok(Told::Append(AppendEntriesResponse::Success)))) => drop(followers.insert(voter)),
            Ok((_, Ok(Told::Append(AppendEntriesResponse::HigherVote(_))))) => return None,
            _ => {}
        }
    }
    let mut progress = seat.raft.data_metrics();
    let applied = progress.wait_for(|data| data.last_applied.is_some_and(|last| last.leader_id >= vote.leader_id));
    let applied = applied.await.ok()?.last_applied?;
    (applied.leader_id == vote.leader_id).then_some(vote.leader_id)
}

/// Whether `members` are a majority of each set of voters. There are two sets during a membership change.
pub(crate) fn is_quorum(voter_sets: &[BTreeSet<StoreId>], members: &BTreeSet<StoreId>) -> bool {
    voter_sets.iter().all(|voters| voters.intersection(members).count() > voters.len() / 2)
}
