//! Decides when this member campaigns, grants a vote, or gives up the leadership. The library's own timers are fixed at its start, and
//! it has neither a pre-vote nor a transfer of the leadership. None of this affects safety: the library still judges every vote.

mod campaign;
mod leader;
mod timer;

use std::{
    convert::Infallible,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use openraft::raft::{VoteRequest, VoteResponse};
use star_control::clock::PlaneClock;
use star_core::Time;
use tokio::{sync::Notify, time::timeout};

use self::timer::Timer;
pub(crate) use self::{campaign::Grants, leader::hand_over};
use crate::{
    options::RaftOptions,
    rpc::{Ask, Told},
    seat::Seat,
    serve::Service,
    types::{LogId, StoreId, Types, Vote},
};

/// How often a learner or a leader checks its state.
const TICK: Duration = Duration::from_millis(100);

/// The election state of one member.
#[derive(Debug)]
pub(crate) struct Election {
    state: Mutex<State>,
    /// Notified when the leader hands over to this member.
    requested: Notify,
}

#[derive(Debug)]
struct State {
    timer: Timer,
    /// The request of a campaign that has just begun, and until when lower ones are rejected for it.
    campaign: Option<(VoteRequest<StoreId>, Time)>,
    is_stopping: bool,
}

impl Election {
    pub(crate) fn new(options: &RaftOptions, seat: &Seat<Types>) -> Self {
        let timer = Timer::new(PlaneClock::now(), options, seat.store, position(seat).0.leader_id);
        Self { state: Mutex::new(State { timer, campaign: None, is_stopping: false }), requested: Notify::new() }
    }

    /// Starts a campaign at once. Returns false if this member is stopping.
    pub(crate) fn request_campaign(&self) -> bool {
        self.requested.notify_one();
        !self.lock().is_stopping
    }

    pub(crate) fn on_stop(&self) {
        self.lock().is_stopping = true;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns this member's vote and its last entry.
fn position(seat: &Seat<Types>) -> (Vote, Option<LogId>) {
    let log = seat.log.lock().unwrap_or_else(PoisonError::into_inner);
    (log.vote.unwrap_or_default(), log.last())
}

/// Runs for as long as the member does.
pub(crate) async fn run(service: &Service) -> Infallible {
    let Service { election, network, seat, .. } = service;
    loop {
        let now = PlaneClock::now();
        let voters: Vec<StoreId> = service.membership().voter_ids().collect();
        // The library elects a sole voter without any timeout.
        seat.raft.runtime_config().elect(voters == [seat.store]);
        if service.leads().is_ok() {
            leader::supervise(service).await;
            election.lock().timer.restart(PlaneClock::now());
            continue;
        }
        if voters.len() < 2 || !voters.contains(&seat.store) {
            election.lock().timer.reset(now);
            tokio::time::sleep(TICK).await;
            continue;
        }
        let own = position(seat).0.leader_id;
        let is_synced = seat.durable.held().vote.unwrap_or_default().leader_id == own;
        let was_called = !network.contacts.called_since(Time::ZERO).is_empty();
        let due = {
            let timer = &mut election.lock().timer;
            timer.on_vote(now, own, is_synced);
            timer.due(now, network.contacts.delay(now), was_called)
        };
        if now >= due {
            campaign::run(service, Time::ZERO).await;
        } else if timeout(due.since(now).min(TICK), election.requested.notified()).await.is_ok() {
            // Heartbeats that the old leader has sent may still arrive.
            let now = PlaneClock::now();
            campaign::run(service, now + TICK + network.contacts.delay(now)).await;
        }
    }
}

/// Responds to another member's encoded call.
pub(crate) async fn respond(service: &Service, call: &[u8]) -> Told {
    let ask = match service.seat.accept(call) {
        Ok(ask) => ask,
        Err(why) => return Told::Refused(why),
    };
    let began = PlaneClock::now();
    let (vote, last_log_id) = position(&service.seat);
    let leader = match &ask {
        Ask::Append(append) => Some(append.vote.leader_id),
        Ask::Snapshot(part) => Some(part.vote.leader_id),
        Ask::Vote(request) if rejects(service, request, began) => {
            return Told::Vote(VoteResponse { vote, vote_granted: false, last_log_id });
        }
        Ask::Vote(_) | Ask::Probe => None,
    };
    if let Some(leader) = leader.filter(|leader| *leader >= vote.leader_id) {
        service.election.lock().timer.on_heartbeat(began, leader);
    }
    let told = service.seat.execute(ask).await;
    if matches!(told, Told::Vote(_)) {
        // The candidate's disk may need as long as this one.
        let now = PlaneClock::now();
        service.network.contacts.on_delay(now, now.since(began));
    }
    told
}

/// Returns whether a vote would depose a working leader, or compete with this member's own campaign.
fn rejects(service: &Service, request: &VoteRequest<StoreId>, now: Time) -> bool {
    let state = service.election.lock();
    let is_outranked = state.campaign.as_ref().is_some_and(|(own, until)| {
        now < *until && request.vote.leader_id < own.vote.leader_id && request.last_log_id <= own.last_log_id
    });
    is_outranked || state.timer.has_leader(now) || service.leads().is_ok()
}
