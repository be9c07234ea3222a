//! Confirms with a majority that this member still leads: the `ReadIndex` check of the Raft thesis, section 6.4.
//!
//! `openraft` has this check too, but it would count the heartbeats that [`crate::network`] reports as acknowledged without a response.
//! Here calls that arrive together share one round of heartbeats.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use openraft::{ServerState, async_runtime::WatchReceiver as _, raft::AppendEntriesRequest};
use star_control::clock::PlaneClock;
use star_core::planted::is_planted;
use tokio::{
    sync::{Notify, oneshot},
    task::JoinSet,
    time::timeout,
};

use crate::{
    rpc::{AppendEntriesResponse, Ask, Told},
    serve::Service,
    types::{Reign, StoreId, Types},
};

/// How long a round waits for the previous one. Over a longer round trip, several rounds are in flight.
const WAIT_MAX: Duration = Duration::from_millis(5);

/// The rounds of confirmation of one member.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    /// The calls that wait for the next round. One that has begun would not prove anything for them.
    waiting: Mutex<Vec<oneshot::Sender<Option<Reign>>>>,
    requested: Notify,
    confirmed: Notify,
}

impl Rounds {
    /// Waits until some round has succeeded, without causing one.
    pub(crate) async fn next_success(&self) {
        self.confirmed.notified().await;
    }

    fn waiting(&self) -> MutexGuard<'_, Vec<oneshot::Sender<Option<Reign>>>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns this member's term as leader, if no other leader had been elected when this call began. The member has then
/// applied every entry of earlier terms.
pub(crate) async fn confirm(service: &Service) -> Option<Reign> {
    let (sender, result) = oneshot::channel();
    service.rounds.waiting().push(sender);
    service.rounds.requested.notify_one();
    let reign = result.await.ok()??;
    let mut progress = service.seat.raft.data_metrics();
    let applied = progress.wait_until(|data| data.last_applied.is_some_and(|last| last.leader_id >= reign));
    let applied = applied.await.ok()?.last_applied?;
    (applied.leader_id == reign).then_some(reign)
}

/// Starts the rounds that [`confirm`] requests, for as long as the member runs.
pub(crate) async fn run_rounds(service: Arc<Service>) {
    let mut in_flight = JoinSet::new();
    loop {
        service.rounds.requested.notified().await;
        // Further calls may be in the sockets already.
        tokio::task::yield_now().await;
        let waiting = std::mem::take(&mut *service.rounds.waiting());
        if waiting.is_empty() {
            continue;
        }
        while in_flight.try_join_next().is_some() {}
        let service = Arc::clone(&service);
        in_flight.spawn(async move {
            let reign = run_round(&service).await;
            if reign.is_some() {
                service.rounds.confirmed.notify_waiters();
            }
            for call in waiting {
                // The call may have timed out.
                let _ = call.send(reign);
            }
        });
        let _ = timeout(WAIT_MAX, in_flight.join_next()).await;
    }
}

/// Returns this member's term, if it leads and a majority confirms that.
async fn run_round(service: &Service) -> Option<Reign> {
    let Service { seat, network, .. } = service;
    let metrics = seat.raft.server_metrics().borrow_watched().clone();
    let vote = metrics.vote;
    let membership = metrics.membership_config.membership();
    // The metrics may be older than a vote for another member.
    let own_vote = seat.lock_log().vote;
    if metrics.state != ServerState::Leader
        || !vote.committed
        || own_vote.map(|own| own.leader_id) != Some(vote.leader_id)
    {
        return None;
    }
    service.ticker.on_heartbeat(PlaneClock::now());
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
    // The other responses still show which voters follow.
    heartbeats.detach_all();
    Some(vote.leader_id)
}

/// Whether `members` are a majority of each set of voters. There are two sets during a membership change.
pub(crate) fn is_quorum(voter_sets: &[BTreeSet<StoreId>], members: &BTreeSet<StoreId>) -> bool {
    voter_sets.iter().all(|voters| voters.intersection(members).count() > voters.len() / 2)
}
