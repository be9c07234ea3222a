//! Collects the votes of a majority, and only then lets the library start the election.
//!
//! The library then finds its responses in [`Grants`], so the votes may take any time. A member that cannot win never raises its own
//! term, so it does not depose a working leader when it returns.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use star_control::{clock::PlaneClock, embedded::CarryError};
use star_core::Time;
use tokio::{task::JoinSet, time::timeout};
use tracing::warn;

use super::position;
use crate::{
    leadership::is_quorum,
    rpc::{Ask, Refusal, Told, VoteRequest, VoteResponse},
    serve::Service,
    types::{Membership, StoreId, Types, Vote},
};

/// When a campaign without a result is first logged, and how often after that.
const WARN_AFTER: Duration = Duration::from_secs(10);
const WARN_EVERY: Duration = Duration::from_mins(1);

type Responses = BTreeMap<StoreId, VoteResponse>;

/// The responses to the last request that a majority has granted. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Grants(Arc<Mutex<Option<Granted>>>);

#[derive(Debug)]
struct Granted {
    request: VoteRequest,
    responses: Responses,
}

impl Grants {
    /// Returns a voter's response to exactly this request. To the library it is a response that took no time.
    pub(crate) fn get(&self, voter: StoreId, request: &VoteRequest) -> Option<VoteResponse> {
        self.lock().as_ref().filter(|granted| granted.request == *request)?.responses.get(&voter).cloned()
    }

    fn lock(&self) -> MutexGuard<'_, Option<Granted>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the request that the library would send if it started an election now.
fn next_request(service: &Service) -> VoteRequest {
    let (vote, last_log_id) = position(&service.seat);
    VoteRequest { vote: Vote::new(vote.leader_id.term + 1, service.seat.store), last_log_id }
}

/// Campaigns until this member has won, has voted for another, or gets a heartbeat after `ignores_leader_until`.
pub(super) async fn run(service: &Service, ignores_leader_until: Time) {
    // Candidates that cannot win without this member still raise the terms of other voters, and could stay ahead of it for ever.
    let refused_term = service.election.lock().refused_term;
    if refused_term > position(&service.seat).0.leader_id.term {
        enter_term(service, refused_term).await;
    }
    let began = PlaneClock::now();
    let request = next_request(service);
    {
        let mut state = service.election.lock();
        let until = began + state.timer.base() + service.network.contacts.delay(began);
        state.campaign = Some((request.clone(), until));
    }
    if let Some(responses) = collect(service, &request, began.max(ignores_leader_until)).await {
        *service.network.grants.lock() = Some(Granted { request, responses });
        // An error means that the member is stopping.
        let _ = service.seat.raft.trigger().elect(false).await;
        service.election.lock().timer.restart(PlaneClock::now());
    } else {
        service.election.lock().campaign = None;
    }
}

async fn collect(service: &Service, request: &VoteRequest, since: Time) -> Option<Responses> {
    let Service { network, seat, options, .. } = service;
    let mut responses = Responses::new();
    let mut calls = JoinSet::new();
    let mut in_flight = BTreeSet::new();
    let mut ask_at = Time::ZERO;
    let mut refusals = BTreeMap::new();
    let mut warn_at = PlaneClock::now() + WARN_AFTER;
    loop {
        let membership = service.membership();
        let has_leader = service.election.has_heartbeat_since(since);
        if next_request(service) != *request || membership.voter_ids().all(|voter| voter != seat.store) {
            return None;
        }
        let supporters = responses.keys().copied().chain([seat.store]).collect();
        if is_quorum(membership.membership().get_joint_config(), &supporters) {
            return Some(responses);
        }
        if has_leader {
            return None;
        }
        let now = PlaneClock::now();
        if now >= warn_at {
            warn_at = now + WARN_EVERY;
            let missing = describe_missing(&membership, &supporters, &refusals);
            warn!(missing, "this server gets no majority of votes to lead the control plane");
        }
        if now >= ask_at {
            ask_at = now + options.times.heartbeat * 2;
            for voter in membership.voter_ids().filter(|voter| !supporters.contains(voter) && in_flight.insert(*voter))
            {
                let network = network.clone();
                let addr = membership.membership().get_node(&voter)?.addr.clone();
                let ask = Ask::<Types>::Vote(request.clone());
                calls.spawn(async move { (voter, network.ask(&addr, Some(voter), ask, network.limit).await) });
            }
        }
        let next_response = async {
            match calls.join_next().await {
                Some(joined) => joined,
                None => std::future::pending().await,
            }
        };
        let Ok(Ok((voter, result))) = timeout(ask_at.since(now), next_response).await else { continue };
        in_flight.remove(&voter);
        refusals.insert(voter, describe_refusal(request, &result));
        let Ok(Told::Vote(response)) = result else { continue };
        if response.vote_granted && response.vote == request.vote {
            responses.insert(voter, response);
        } else if response.vote.leader_id > request.vote.leader_id {
            // The next campaign is for a later term than the voter's.
            enter_term(service, response.vote.leader_id.term).await;
            service.election.lock().timer.restart(PlaneClock::now());
            return None;
        }
    }
}

fn describe_refusal(request: &VoteRequest, result: &Result<Told, CarryError>) -> String {
    match result {
        Ok(Told::Vote(response)) if response.last_log_id > request.last_log_id => "has a longer log".to_owned(),
        Ok(Told::Refused(Refusal::OtherStore)) => {
            "is not at its address: its DNS entry is stale, or it has lost its disk".to_owned()
        }
        Ok(Told::Refused(why)) => format!("refuses ({why})"),
        Ok(_) => "follows another server".to_owned(),
        Err(error) => format!("does not respond ({error})"),
    }
}

/// Says of each voter that is no supporter why it is none.
fn describe_missing(
    membership: &Membership,
    supporters: &BTreeSet<StoreId>,
    refusals: &BTreeMap<StoreId, String>,
) -> String {
    let describe = |voter: StoreId| {
        let name = &membership.membership().get_node(&voter)?.name;
        Some(refusals.get(&voter).map_or_else(|| format!("{name} does not respond"), |why| format!("{name} {why}")))
    };
    let missing = membership.voter_ids().filter(|voter| !supporters.contains(voter));
    missing.filter_map(describe).collect::<Vec<_>>().join("; ")
}

/// Makes this member a follower in `term`, unless it has a working leader. Returns whether it did.
///
/// It votes for the lowest id, which no member has. Every real candidate of that term supersedes it.
pub(super) async fn enter_term(service: &Service, term: u64) -> bool {
    if service.election.lock().timer.has_leader(PlaneClock::now()) {
        return false;
    }
    let (own, last_log_id) = position(&service.seat);
    let told = service.seat.vote(VoteRequest { vote: Vote::new(term, 0), last_log_id }, Some(own)).await;
    matches!(told, Told::Vote(response) if response.vote_granted)
}
