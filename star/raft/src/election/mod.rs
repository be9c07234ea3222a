//! Decides when this member campaigns, grants a vote, or gives up the leadership. The library's own timeouts are fixed at its
//! start. None of this affects safety: the library still judges every vote, and no read relies on its leader's lease.

mod campaign;
mod divergence;
mod leader;
mod sickness;
mod timer;

use std::{
    convert::Infallible,
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::AtomicBool},
    time::Duration,
};

use openraft::{ServerState, async_runtime::WatchReceiver as _};
use star_control::{clock::PlaneClock, document::CLUSTER_KEY};
use star_core::{Incarnation, Time};
use tokio::{sync::Notify, time::sleep};

pub(crate) use self::{campaign::Grants, leader::hand_over};
use self::{
    divergence::Divergence,
    sickness::{Lapses, Sickness},
    timer::Timer,
};
use crate::{
    options::RaftOptions,
    rpc::{Ask, Told, VoteRequest, VoteResponse},
    seat::Seat,
    serve::Service,
    ticker::TICK,
    types::{LogId, StoreId, Types, Vote},
};

/// For how many election timeouts a former leader, or a sick member, lets the others campaign.
const ABSTAIN_TIMEOUTS: u32 = 8;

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
    campaign: Option<(VoteRequest, Time)>,
    /// The highest term of a candidate with a shorter log, since the last heartbeat.
    refused_term: u64,
    is_stopping: bool,
    sickness: Sickness,
    /// Since this member has become the leader.
    lapses: Lapses,
    /// When it may next give up the leadership for its sickness.
    may_resign_at: Time,
    divergence: Divergence,
}

impl Election {
    pub(crate) fn new(options: &RaftOptions, seat: &Seat<Types>, hangs: Arc<AtomicBool>) -> Self {
        let timer = Timer::new(PlaneClock::now(), options, seat.store, position(seat).0.leader_id);
        let state = State {
            timer,
            campaign: None,
            refused_term: 0,
            is_stopping: false,
            sickness: Sickness::new(hangs),
            lapses: Lapses::default(),
            may_resign_at: Time::ZERO,
            divergence: Divergence::default(),
        };
        Self { state: Mutex::new(state), requested: Notify::new() }
    }

    /// Starts a campaign at once. Returns false if this member is stopping, or if its server hangs, which the leader cannot know.
    pub(crate) fn request_campaign(&self) -> bool {
        if self.lock().sickness.hangs() {
            return false;
        }
        self.requested.notify_one();
        !self.lock().is_stopping
    }

    /// Returns whether a leader's heartbeat has arrived since `since`.
    pub(crate) fn has_heartbeat_since(&self, since: Time) -> bool {
        self.lock().timer.contact().is_some_and(|contact| contact > since)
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
    let log = seat.lock_log();
    (log.vote.unwrap_or(Vote::new(0, 0)), log.last())
}

/// Returns whether this member's server hangs, is demoted or is reported. It also updates what is known about the others.
fn is_sick(service: &Service) -> bool {
    let document = service.replica.lock().document(CLUSTER_KEY).cloned();
    let sickness = &mut service.election.lock().sickness;
    if let Some(document) = &document {
        sickness.update(document);
    }
    sickness.hangs() || sickness.is_reported(&service.options.me)
}

/// Records that a server has no lease, and requests it from this leader.
pub(crate) fn on_acquire(service: &Service, server: &str, holder: Incarnation, ttl: Duration) {
    if service.voters().iter().any(|voter| voter.name == server) {
        service.election.lock().lapses.record(PlaneClock::now(), server, holder, ttl.min(service.options.ttl_max));
    }
}

/// Runs for as long as the member does.
pub(crate) async fn run(service: &Service) -> Infallible {
    let Service { election, network, options, seat, ticker, .. } = service;
    let mut alarm = PlaneClock::alarm();
    loop {
        let now = PlaneClock::now();
        let voters: Vec<StoreId> = service.membership().voter_ids().collect();
        let state = seat.raft.server_metrics().borrow_watched().state;
        leave_stale_leadership(service).await;
        if service.leads().is_ok() {
            leader::supervise(service).await;
            election.lock().timer.restart(PlaneClock::now());
            continue;
        }
        let own = position(seat).0.leader_id;
        let is_synced = seat.durable.held().vote.unwrap_or(Vote::new(0, 0)).leader_id == own;
        if voters.len() < 2 || !voters.contains(&seat.store) {
            election.lock().timer.reset(now);
            if voters == [seat.store] && is_synced && state == ServerState::Follower {
                // An error means that the member is stopping.
                let _ = seat.raft.trigger().elect(false).await;
            }
            ticker.tick().await;
            continue;
        }
        let was_called = !network.contacts.called_since(Time::ZERO).is_empty();
        let is_sick = is_sick(service);
        let due = {
            let State { timer, refused_term, .. } = &mut *election.lock();
            timer.on_vote(now, own, is_synced);
            let due = timer.due(now, network.contacts.delay(now), was_called);
            // After it has refused a candidate for its shorter log, it may be the only member that can win.
            if is_sick && *refused_term == 0 { due + options.times.election_max * ABSTAIN_TIMEOUTS } else { due }
        };
        if now >= due {
            campaign::run(service, Time::ZERO).await;
            continue;
        }
        let is_requested = tokio::select! {
            biased;
            () = election.requested.notified() => true,
            () = ticker.tick() => false,
            () = alarm.wait(now, due) => false,
        };
        // If it has voted for itself, its own timer was first, and a second campaign would depose it.
        if is_requested && position(seat).0.leader_id.node_id != seat.store {
            // Heartbeats that the old leader has sent may still arrive.
            let now = PlaneClock::now();
            campaign::run(service, now + TICK + network.contacts.delay(now)).await;
        } else if PlaneClock::now().since(due) > options.times.heartbeat {
            // This process has stalled, so the leader's heartbeats may be waiting in its sockets.
            sleep(options.times.heartbeat).await;
        }
    }
}

/// Makes a leader a follower if a voter has shown it a later vote for itself, which it had collected in a second campaign.
///
/// The library does not expect such a vote. It then neither leads nor starts another election.
async fn leave_stale_leadership(service: &Service) {
    let metrics = service.seat.raft.server_metrics().borrow_watched().clone();
    if metrics.state == ServerState::Leader && metrics.current_leader.is_none() {
        campaign::enter_term(service, position(&service.seat).0.leader_id.term + 1).await;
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
    let applied = service.replica.lock().applied();
    if service.election.lock().divergence.refuses(&ask, vote, applied) {
        return Told::refused("its log has committed entries that the sender's lacks");
    }
    let leader = match &ask {
        Ask::Append(append) => Some(append.vote.leader_id),
        Ask::Snapshot(part) => Some(part.vote.leader_id),
        Ask::Vote(request) if rejects(service, request, began) => {
            return Told::Vote(VoteResponse { vote, vote_granted: false, last_log_id });
        }
        Ask::Vote(request) if request.last_log_id < last_log_id => {
            let mut state = service.election.lock();
            state.refused_term = state.refused_term.max(request.vote.leader_id.term);
            None
        }
        Ask::Vote(_) | Ask::Probe => None,
    };
    if let Some(leader) = leader.filter(|leader| *leader >= vote.leader_id) {
        let mut state = service.election.lock();
        state.timer.on_heartbeat(began, leader);
        state.refused_term = 0;
        service.ticker.on_heartbeat(began);
    }
    let told = match ask {
        // `rejects` has protected a working leader.
        Ask::Vote(request) => service.seat.vote(request, Some(vote)).await,
        ask => service.seat.execute(ask).await,
    };
    if matches!(told, Told::Vote(_)) {
        // The candidate's disk may need as long as this one.
        let now = PlaneClock::now();
        service.network.contacts.on_delay(now, now.since(began));
    }
    told
}

/// Returns whether a vote would depose a working leader, or compete with this member's own campaign.
fn rejects(service: &Service, request: &VoteRequest, now: Time) -> bool {
    let state = service.election.lock();
    let is_outranked = state.campaign.as_ref().is_some_and(|(own, until)| {
        now < *until && request.vote.leader_id < own.vote.leader_id && request.last_log_id <= own.last_log_id
    });
    is_outranked || state.timer.has_leader(now) || service.leads().is_ok()
}
