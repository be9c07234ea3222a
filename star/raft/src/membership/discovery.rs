//! Exchanges announcements with other servers, and decides from them whether this one bootstraps a control plane, joins one, or
//! belongs to one that was replaced.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use star_control::{ClusterState, clock::PlaneClock, document::CLUSTER_KEY, embedded::CarryError};
use star_core::{Time, bounded::json};
use tokio::{sync::watch, task::JoinSet, time::sleep};
use tracing::warn;

use super::announcement::{Announcement, Description, Request, exchange, to_json};
use crate::{
    founding,
    host::MemberState,
    network::Network,
    serve::Service,
    store::Identity,
    ticker::TICK,
    types::{StoreId, Types},
};

/// The interval of announcements to a leader that responds.
const ANNOUNCE_EVERY: Duration = Duration::from_millis(400);
/// How many servers other than voters a member without a leader tries per tick.
const OTHERS_PER_TICK: usize = 3;
/// How long several servers accept calls before they bootstrap a plane. They have rarely all lost their disks.
const LISTEN_TOGETHER: Duration = Duration::from_millis(300);
/// How long a Raft call for another store delays a bootstrap. Its sender announces itself within that time if it is of this cluster.
const LISTEN_AFTER_RAFT_CALL: Duration = Duration::from_secs(4);
/// After this time without any call, the server is assumed to accept calls.
const LISTENS_AFTER: Duration = Duration::from_secs(2);

/// Why a member stops to open its store again, or for good.
#[derive(Clone, Debug)]
pub(crate) enum Outcome {
    /// Its store is empty, and must take the identity of a running plane.
    Join(Identity),
    /// A recovery has replaced its plane, and named it as a survivor.
    Survivor(Identity),
    /// A recovery at this server has replaced its plane, without it.
    Rejected { by: String },
}

/// What announcements have shown. It outlasts restarts of the member within the process.
#[derive(Debug, Default)]
pub(crate) struct Findings(Mutex<Found>);

#[derive(Debug, Default)]
struct Found {
    plane_exists: bool,
    first_call: Option<Time>,
    first_refused_call: Option<Time>,
    /// The leader's address according to another server.
    leader: Option<String>,
    outcome: Option<Outcome>,
    other_planes: BTreeSet<StoreId>,
    /// The addresses at which a server has responded to an announcement.
    responded: BTreeSet<String>,
}

impl Findings {
    pub(crate) fn on_call(&self) {
        self.lock().first_call.get_or_insert_with(PlaneClock::now);
    }

    /// Returns the leader's address according to other servers.
    pub(crate) fn leader(&self) -> Option<String> {
        self.lock().leader.clone()
    }

    /// Records a Raft call that was meant for another store or plane.
    pub(crate) fn on_refused_call(&self) {
        self.lock().first_refused_call.get_or_insert_with(PlaneClock::now);
    }

    fn lock(&self) -> MutexGuard<'_, Found> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Responds to an encoded [`Request`].
pub(crate) fn respond(service: &Service, request: &[u8]) -> Vec<u8> {
    match json::parse(request, json::DOCUMENT_VALUES_MAX) {
        Ok(Request::Announce { from, to }) => {
            receive(service, &from, to.as_ref() == Some(&service.options.me));
            let can_write = !from.cannot_write_to.iter().any(|addr| addr == service.options.own_addr());
            if from.identity == service.identity && from.store != service.seat.store && can_write {
                service.network.contacts.on_call(PlaneClock::now(), from.store);
            }
            to_json(&announcement(service))
        }
        Ok(Request::Describe) => to_json(&description(service)),
        Ok(Request::Campaign) => to_json(&service.election.request_campaign()),
        Err(error) => to_json(&format!("cannot decode the request: {error}")),
    }
}

pub(crate) fn announcement(service: &Service) -> Announcement {
    let predecessor = service.replica.lock().predecessor().cloned();
    let options = &service.options;
    Announcement {
        identity: service.identity.clone(),
        plane_id: service.plane_id(),
        predecessor,
        store: service.seat.store,
        name: options.me.clone(),
        addr: options.own_addr().to_owned(),
        ttl: options.ttl_max,
        leader: if service.leads().is_ok() { Some(options.own_addr().to_owned()) } else { service.leader_addr() },
        cannot_write_to: service.large_calls.failing(PlaneClock::now()),
    }
}

fn description(service: &Service) -> Description {
    let membership = service.membership();
    let sites = membership.nodes().map(|(_, site)| (site.name.clone(), site.addr.clone()));
    Description {
        servers: sites.collect::<BTreeMap<_, _>>().into_iter().collect(),
        voters: service.voters().into_iter().map(|voter| voter.name).collect(),
        settings: shared_settings(service),
        cluster: service.options.cluster.clone(),
    }
}

/// Returns the settings for a new server. The number of stars is the cluster's, which this server's configuration need not have.
fn shared_settings(service: &Service) -> Vec<(String, u64)> {
    let mut settings = service.options.shared_settings.clone();
    let document = service.replica.lock().document(CLUSTER_KEY).cloned();
    if let Some(Ok(state)) = document.map(|found| ClusterState::decode(&found.value))
        && let Some((_, stars)) = settings.iter_mut().find(|(key, _)| key == "cluster.stars")
    {
        *stars = state.stars.len() as u64;
    }
    settings
}

/// `is_expected`: this server has called the sender, or the sender's log has this server's name at this address.
fn receive(service: &Service, from: &Announcement, is_expected: bool) {
    if from.identity.cluster != service.identity.cluster || from.store == service.seat.store {
        return;
    }
    let own_id = service.plane_id();
    let is_empty = !service.seat.is_founded();
    let mut found = service.findings.lock();
    if let (Some(own), Some(other)) = (own_id, from.plane_id)
        && own != other
    {
        if let Some(predecessor) =
            from.predecessor.as_ref().filter(|one| one.plane_id == own || one.earlier.contains(&own))
        {
            found.plane_exists = true;
            // A survivor gives up its log, and its configuration may list no other survivor.
            found.leader = from.leader.clone().or_else(|| Some(from.addr.clone()));
            found.outcome = Some(if predecessor.survivors.contains(&service.options.me) {
                Outcome::Survivor(from.identity.clone())
            } else {
                Outcome::Rejected { by: from.name.clone() }
            });
        } else if is_expected && found.other_planes.len() < 16 && found.other_planes.insert(other) {
            let server = &from.name;
            let addr = &from.addr;
            warn!(%server, %addr, "this server has the cluster's name, but belongs to another control plane; it is ignored");
        }
        return;
    }
    let is_same_plane = from.identity == service.identity;
    if from.plane_id.is_some() && (is_expected || (is_same_plane && !is_empty)) {
        found.plane_exists = true;
        if from.leader.is_some() {
            found.leader.clone_from(&from.leader);
        }
        if is_empty && !is_same_plane && from.is_of_leader() {
            found.outcome = Some(Outcome::Join(from.identity.clone()));
        }
    }
    if is_same_plane {
        service.network.directory.record(from);
    }
}

/// Announces this server until an announcement requires a restart of the member.
pub(crate) async fn announce(service: &Service) -> Outcome {
    let mut calls = JoinSet::new();
    let mut in_flight = BTreeSet::new();
    let mut leader_responded: Option<(String, Time)> = None;
    let mut leader = None;
    let mut round = 0;
    // One that is left is about the store that the member had before.
    service.findings.lock().outcome = None;
    loop {
        if std::mem::replace(&mut leader, service.leader_addr()) != leader && leader.is_some() {
            leader_responded = None;
        }
        let targets = match &leader_responded {
            _ if service.leads().is_ok() => silent_members(service),
            Some((_, at)) if PlaneClock::now() < PlaneClock::schedule(ANNOUNCE_EVERY).after(*at) => BTreeMap::new(),
            Some((addr, at)) if PlaneClock::now().since(*at) < ANNOUNCE_EVERY + TICK * 2 => {
                [(addr.clone(), None)].into()
            }
            _ => candidates(service, round),
        };
        round += 1;
        for (addr, to) in targets {
            if addr != service.options.own_addr() && in_flight.insert(addr.clone()) {
                let network = service.network.clone();
                let own = announcement(service);
                calls.spawn(async move { (announce_to(&network, &addr, to, own).await, addr) });
            }
        }
        service.ticker.tick().await;
        while let Some(Ok((response, addr))) = calls.try_join_next() {
            in_flight.remove(&addr);
            let Ok(from) = response else { continue };
            from.iter().for_each(|from| receive(service, from, true));
            if !service.seat.is_founded() {
                service.findings.lock().responded.insert(addr.clone());
            }
            let Some(from) = from else { continue };
            let is_own_plane = service.plane_id().is_none_or(|own| from.plane_id == Some(own));
            if from.is_of_leader() && from.identity == service.identity && is_own_plane {
                leader_responded = Some((addr, PlaneClock::now()));
            }
        }
        if let Some(outcome) = service.findings.lock().outcome.take() {
            return outcome;
        }
    }
}

/// Sends one announcement to `addr`, where the log has the server `to`, and measures the response.
async fn announce_to(
    network: &Network,
    addr: &str,
    to: Option<String>,
    own: Announcement,
) -> Result<Option<Announcement>, CarryError> {
    let cluster = own.identity.cluster.clone();
    let request = Request::Announce { from: Box::new(own), to: to.clone() };
    let began = PlaneClock::now();
    let response = exchange::<Announcement>(&*network.carrier, addr, &request, network.limit).await?;
    if let Some(from) = &response {
        if from.identity.cluster != cluster || to.is_some_and(|to| to != from.name) {
            network.carrier.on_wrong_peer(addr);
        } else {
            let now = PlaneClock::now();
            network.contacts.on_round_trip(now, &from.name, now.since(began), network.limit);
        }
    }
    Ok(response)
}

/// Addresses to call, each with the name that the log has there.
type Targets = BTreeMap<String, Option<String>>;

/// Returns the members and registered servers that do not announce themselves. One of them may have an empty store, and no address but
/// its own.
fn silent_members(service: &Service) -> Targets {
    let membership = service.membership();
    let live = service.network.directory.live();
    let silent = membership.nodes().filter(|(store, _)| !live.contains_key(store));
    let mut registered = service.network.directory.registered();
    registered.retain(|site| live.values().all(|server| server.site.name != site.name));
    silent.map(|(_, site)| site).chain(&registered).map(|site| (site.addr.clone(), Some(site.name.clone()))).collect()
}

/// Returns where the leader may be: at the voters, by the log and by the configuration, and at a few of the other servers.
fn candidates(service: &Service, round: usize) -> Targets {
    let membership = service.membership();
    let options = &service.options;
    let configured = || options.members.iter().chain(&options.seeds);
    let mut known: Targets = configured().map(|server| (server.addr.clone(), None)).collect();
    known.extend(membership.nodes().map(|(_, site)| (site.addr.clone(), Some(site.name.clone()))));
    let mut wanted: BTreeSet<String> = service.findings.lock().leader.iter().cloned().collect();
    wanted.extend(service.leader_addr());
    let voters = service.voters();
    let is_voter = |name: &String| voters.iter().any(|voter| voter.name == *name);
    wanted.extend(configured().filter(|server| is_voter(&server.name)).map(|server| server.addr.clone()));
    wanted.extend(voters.iter().map(|voter| voter.addr.clone()));
    // A server must have tried every address before it bootstraps a plane.
    let others = if round == 0 && voters.is_empty() { known.len() } else { OTHERS_PER_TICK };
    wanted.extend(known.keys().cycle().skip(round * OTHERS_PER_TICK % known.len().max(1)).take(others).cloned());
    wanted.into_iter().map(|addr| (addr.clone(), known.get(&addr).cloned().flatten())).collect()
}

/// Reports the member's state until it has a log, and bootstraps the plane if there is none.
pub(crate) async fn bootstrap(service: &Service, report: &watch::Sender<MemberState>) {
    let options = &service.options;
    let started = PlaneClock::now();
    while !service.seat.is_founded() {
        let (plane_exists, first_call) = {
            let found = service.findings.lock();
            (found.plane_exists, found.first_call)
        };
        let state = match options.founder_index().filter(|_| !plane_exists) {
            None => MemberState::Joining,
            Some(mine) => {
                // Any of the other configured servers may have the plane, if the list was edited.
                let is_founder = |name: &String| options.members.iter().any(|founder| founder.name == *name);
                let others = options.seeds.iter().filter(|server| !is_founder(&server.name));
                let silent = others.filter(|server| !service.findings.lock().responded.contains(&server.addr));
                let silent: Vec<String> = silent.map(|server| server.name.clone()).collect();
                let may_bootstrap = || {
                    let listens_since = first_call.unwrap_or(started + LISTENS_AFTER);
                    let listen = if options.members.len() == 1 { options.bootstrap_wait } else { LISTEN_TOGETHER };
                    let now = PlaneClock::now();
                    let found = service.findings.lock();
                    (listen.is_zero() || now.since(listens_since) >= listen)
                        && found.first_refused_call.is_none_or(|at| now.since(at) >= LISTEN_AFTER_RAFT_CALL)
                        && !found.plane_exists
                };
                let seat = &service.seat;
                let network = &service.network;
                match founding::step::<Types>(seat, network, &options.members, mine, || {
                    silent.is_empty() && may_bootstrap()
                })
                .await
                {
                    MemberState::Founding { missing } => MemberState::Founding { missing: [missing, silent].concat() },
                    // The leader replaces the member that this server was.
                    MemberState::Stranger { .. } => MemberState::Joining,
                    state => state,
                }
            }
        };
        founding::report::<Types>(report, state);
        sleep(founding::LOOK_EVERY).await;
    }
    report.send_replace(MemberState::Member);
}
