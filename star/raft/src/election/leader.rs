//! Ends this member's leadership: when it and the voters cannot reach each other, or when it is sick, stops or loses its vote.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use openraft::async_runtime::WatchReceiver as _;
use star_control::clock::PlaneClock;
use star_core::{Time, planted::is_planted};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::{ABSTAIN_TIMEOUTS, campaign::enter_term, is_sick, position, sickness::Lapses};
use crate::{
    leadership::is_quorum,
    life::STOP_LIMIT,
    membership::announcement::{Request, exchange},
    network::RESPONSE_VALID_FOR,
    serve::Service,
    types::{Membership, StoreId},
};

/// The shortest time without contact after which a leader steps down. A voter announces itself twice within it.
const SILENCE_MIN: Duration = Duration::from_secs(1);

/// The shortest time for which a membership entry may wait for the leader's disk. All later entries wait behind it.
const DISK_WAIT_MIN: Duration = Duration::from_secs(5);

/// A sick member that is elected again leads for up to this long. The others may be no better, and each election is a risk to the leases.
const RESIGN_EVERY: Duration = Duration::from_secs(5);

/// Returns when this member no longer leads. It steps down without a majority that it reaches, and one that reaches it, if its disk
/// blocks the log, or if it is sick.
pub(super) async fn supervise(service: &Service) {
    let contacts = &service.network.contacts;
    let mut membership = service.membership();
    let mut since = PlaneClock::now();
    service.election.lock().timer.reset(since);
    service.election.lock().lapses = Lapses::default();
    while service.leads().is_ok() {
        let before = PlaneClock::now();
        service.ticker.tick().await;
        let now = PlaneClock::now();
        let silence = SILENCE_MIN.max(service.options.ttl_max / 3).max(service.options.times.election_max * 4)
            + contacts.delay(now).min(service.network.limit) * 2;
        let has_new_members = std::mem::replace(&mut membership, service.membership()) != membership;
        if let Some(why) = reason_to_resign(service, &membership, now, silence) {
            warn!("this server gives up the control plane's leadership, because {why}");
            service.election.lock().may_resign_at = now + RESIGN_EVERY;
            hand_over(service).await;
            // A slow leader may never see a voter with its whole log. The others elect one without its vote.
            if service.leads().is_ok() {
                step_down(service).await;
            }
            return;
        }
        // If this process has stalled, the others' messages are still in its sockets.
        if has_new_members || now.since(before) > silence / 2 {
            since = now;
        }
        if now.since(since) < silence || service.leads().is_err() {
            continue;
        }
        let is_majority = |mut members: BTreeSet<StoreId>| {
            members.insert(service.seat.store);
            is_quorum(membership.membership().get_joint_config(), &members)
        };
        let expects_calls = !is_planted("unreachable_leader_stays");
        // Voters that have failed neither call nor respond.
        let is_unreachable =
            !is_majority(contacts.called_since(now - silence)) && is_majority(contacts.acked_since(now - silence / 4));
        let blocks_log = *membership.log_id() > service.seat.durable.upto()
            && now.since(since) >= silence.max(DISK_WAIT_MIN)
            && is_quorum(membership.membership().get_joint_config(), &contacts.acked_since(now - silence));
        if blocks_log && !is_planted("leader_with_stuck_disk_stays") {
            warn!("this server steps down as the control plane's leader, because its disk does not complete a write");
            step_down(service).await;
            return;
        }
        if !is_majority(contacts.acked_since(now - silence)) {
            if enter_next_term(service).await {
                warn!("this server has stepped down as the control plane's leader, because most voters do not respond");
            }
        } else if expects_calls && is_unreachable && step_down(service).await {
            let addr = service.options.own_addr();
            warn!(%addr, "this server has stepped down as the control plane's leader, because most voters cannot reach it. \
                          Check DNS, the firewall and the MTU");
            return;
        }
    }
}

/// Returns why this leader is too sick to lead, if healthy voters that have responded within `silence` are a majority without it.
fn reason_to_resign(service: &Service, membership: &Membership, now: Time, silence: Duration) -> Option<&'static str> {
    let Service { election, network, options, seat, .. } = service;
    if service.leads().is_err() || membership.voter_ids().all(|voter| voter == seat.store) {
        return None;
    }
    let is_sick = is_sick(service);
    let responsive = network.contacts.acked_since(now - silence);
    let state = election.lock();
    let others_are_majority = |counts: &dyn Fn(&str) -> bool| {
        let others = membership.nodes().filter(|(store, _)| **store != seat.store && responsive.contains(store));
        let counted = others.filter(|(_, site)| counts(&site.name)).map(|(store, _)| *store);
        is_quorum(membership.membership().get_joint_config(), &counted.collect())
    };
    // Servers without a lease can install no report.
    let loses_leases = others_are_majority(&|name| state.lapses.keeps_losing_lease(now, name, options.ttl_max));
    let why = if state.sickness.hangs() {
        "its server thread hangs"
    } else if is_sick {
        "the other servers report it as slow"
    } else if loses_leases && !is_planted("leader_that_loses_leases_stays") {
        "the other servers keep losing their leases"
    } else {
        return None;
    };
    (now >= state.may_resign_at && others_are_majority(&|name| !state.sickness.is_reported(name))).then_some(why)
}

async fn enter_next_term(service: &Service) -> bool {
    enter_term(service, position(&service.seat).0.leader_id.term + 1).await
}

/// Ends this member's term, and lets the others campaign first.
async fn step_down(service: &Service) -> bool {
    let now = PlaneClock::now();
    let pause = service.options.times.election_max * ABSTAIN_TIMEOUTS + service.network.contacts.delay(now) * 4;
    service.election.lock().timer.abstain_until(now + pause);
    enter_next_term(service).await
}

/// Returns the addresses of the other voters that respond and have the whole log, the healthy ones first. This member would
/// refuse its vote to any other.
fn successors(service: &Service, responded_within: Duration) -> Vec<String> {
    let Service { network, seat, .. } = service;
    let progress = seat.raft.data_metrics().borrow_watched().clone();
    let matched = progress.replication.unwrap_or_default();
    let responsive = network.contacts.acked_since(PlaneClock::now() - responded_within);
    let membership = service.membership();
    let voters = membership.voter_ids().filter(|voter| *voter != seat.store && responsive.contains(voter));
    let current = voters.filter(|voter| matched.get(voter) == Some(&progress.last_log));
    let mut sites: Vec<_> =
        current.filter_map(|voter| Some((voter, membership.membership().get_node(&voter)?))).collect();
    sites.sort_by_key(|(_, site)| service.election.lock().sickness.is_reported(&site.name));
    sites.into_iter().map(|(voter, site)| network.directory.addr(voter, &site.addr)).collect()
}

/// Transfers the leadership to another voter, if this member leads and one is ready. The others then need not wait for a timeout.
pub(crate) async fn hand_over(service: &Service) {
    let times = service.options.times;
    let contacts = &service.network.contacts;
    let now = PlaneClock::now();
    let limit = (times.election_max * 2 + contacts.delay(now) * 4).min(STOP_LIMIT);
    // Most heartbeats get no response.
    let responded_within = limit + RESPONSE_VALID_FOR;
    let responsive = contacts.acked_since(now - responded_within);
    if service.leads().is_err() || !service.membership().voter_ids().any(|voter| responsive.contains(&voter)) {
        return;
    }
    let transfer = async {
        let successors = loop {
            match successors(service, responded_within) {
                none if none.is_empty() => sleep(times.heartbeat).await,
                successors => break successors,
            }
        };
        if service.leads().is_err() || !step_down(service).await {
            return;
        }
        info!("this server has stepped down as the control plane's leader, so that another takes over");
        let carrier = Arc::clone(&service.network.carrier);
        for addr in successors {
            if exchange(&*carrier, &addr, &Request::Campaign, limit).await == Ok(Some(true)) {
                // The successor may need this member's vote.
                let mut metrics = service.seat.raft.server_metrics();
                let _ = metrics.wait_until(|it| it.current_leader.is_some_and(|leader| leader != it.id)).await;
                return;
            }
        }
    };
    let _ = timeout(limit, transfer).await;
}
