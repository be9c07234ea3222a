//! Carries out membership changes at the Raft leader, one at a time.

use std::{collections::BTreeSet, time::Duration};

use openraft::{ChangeMembers, EntryPayload, async_runtime::WatchReceiver as _};
use star_control::{
    ClusterState, Revision,
    clock::PlaneClock,
    document::CLUSTER_KEY,
    machine::Command,
    voters::{Change, Facts, Running, next_change},
};
use star_core::Time;
use tracing::{debug, info, warn};

use super::{directory::LIVE_FOR, discovery};
use crate::{
    election,
    serve::Service,
    types::{Members, Reign, Site, StoreId},
};

/// How many entries a member may lack, and still count as caught up.
const LAG_MAX: u64 = 32;
/// How long changes of the voters wait for a new learner.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(10);
const CHANGE_WITHIN: Duration = Duration::from_secs(30);
/// How long a change waits for this member's disk to catch up.
const DISK_WITHIN: Duration = Duration::from_secs(10);

/// Runs for as long as the member does.
pub(crate) async fn run(service: &Service) -> std::convert::Infallible {
    let mut leads_since: Option<(Reign, Time)> = None;
    let mut document = (Revision::ABSENT, None);
    let mut waits_since = None;
    loop {
        service.ticker.tick().await;
        let directory = &service.network.directory;
        let Some(reign) = established_reign(service) else {
            directory.set_learners(BTreeSet::new());
            continue;
        };
        let since = leads_since.filter(|(known, _)| *known == reign).map_or_else(PlaneClock::now, |(_, since)| since);
        leads_since = Some((reign, since));
        if let Some(found) = service.replica.lock().document(CLUSTER_KEY).filter(|found| found.revision != document.0) {
            document = (found.revision, ClusterState::decode(&found.value).ok());
            let servers = document.1.iter().flat_map(ClusterState::present).filter(|server| server.machine.is_empty());
            directory.set_registered(
                servers.map(|server| Site { name: server.name.clone(), addr: server.addr.clone() }).collect(),
            );
        }
        directory.record(&discovery::announcement(service));
        directory.set_learners(service.membership().membership().non_write_voter_ids().collect());
        let mut facts = facts(service, since);
        facts.cluster = document.1.take();
        // Without a readable document, the standing of the servers is unknown.
        let change = next_change(&facts).filter(|_| facts.cluster.is_some() || document.0 == Revision::ABSENT);
        document.1 = facts.cluster.take();
        // Other members get a membership entry only when it is on this disk, so a slow disk would delay the log.
        // If the disk is stuck, the change begins later all the same, and this member then steps down.
        let applied = service.replica.lock().applied().map_or(0, |applied| applied.index);
        let is_disk_current = service.seat.durable.upto().is_some_and(|upto| upto.index + 1 >= applied);
        let now = PlaneClock::now();
        waits_since = change.as_ref().map(|_| waits_since.unwrap_or(now));
        let is_overdue = waits_since.is_some_and(|since| now.since(since) >= DISK_WITHIN);
        if let Some(change) = change.filter(|_| is_disk_current || is_overdue) {
            waits_since = None;
            directory.set_learners(BTreeSet::new());
            // The library may never respond if this member is deposed meanwhile. The next leader completes the change.
            let applied = tokio::time::timeout(CHANGE_WITHIN, apply(service, &facts, change.clone())).await;
            if applied.is_err() && service.leads().is_ok() {
                warn!(
                    ?change,
                    "a change of the control plane's members does not complete; `star status` names servers that are down"
                );
            }
        }
    }
}

/// Returns this member's term, if it leads and has applied all entries of earlier leaders.
fn established_reign(service: &Service) -> Option<Reign> {
    service.leads().ok()?;
    let reign = service.seat.raft.server_metrics().borrow_watched().vote.leader_id;
    (service.replica.lock().applied()?.leader_id == reign).then_some(reign)
}

fn facts(service: &Service, leads_since: Time) -> Facts {
    let now = PlaneClock::now();
    let me = service.seat.store;
    let membership = service.membership();
    let progress = service.seat.raft.data_metrics().borrow_watched().clone();
    let last = progress.last_log.map_or(0, |last| last.index);
    let matched = |store: StoreId| progress.replication.as_ref()?.get(&store).copied().flatten();
    let running = service.network.directory.live().into_iter().map(|(store, live)| {
        let is_caught_up = store == me || matched(store).is_some_and(|matched| matched.index + LAG_MAX >= last);
        let mut server = Running::new(live.site, live.ttl, is_caught_up);
        server.is_recent = now.since(live.since) < CATCH_UP_WITHIN;
        (store, server)
    });
    let mut facts = Facts { leader: me, running: running.collect(), ..Facts::default() };
    facts.voter_sets.clone_from(membership.membership().get_joint_config());
    facts.members = membership.nodes().map(|(store, site)| (*store, site.clone())).collect();
    facts.knows_who_runs = now.since(leads_since) >= LIVE_FOR;
    let replica = service.replica.lock();
    facts.ttl_max = replica.is_extended().then(|| replica.ttl_max());
    facts
}

async fn apply(service: &Service, facts: &Facts, change: Change) {
    let names = |stores: &BTreeSet<StoreId>| {
        let names: BTreeSet<_> = stores.iter().map(|store| facts.members[store].name.as_str()).collect();
        names.into_iter().collect::<Vec<_>>().join(", ")
    };
    let (change, done) = match change {
        Change::Extend(ttl_max) => {
            let reply = service.propose(Command::Extend { ttl_max, leases: Vec::new() }).await;
            return debug!(?reply, ?ttl_max, "proposed the longest lease");
        }
        Change::StepDown => return election::hand_over(service).await,
        Change::SetMembers(sites) => {
            let servers: Vec<_> = sites.values().map(|site| format!("{} at {}", site.name, site.addr)).collect();
            (ChangeMembers::SetNodes(sites), format!("the control plane replicates to {}", servers.join(", ")))
        }
        Change::SetVoters(voters) => {
            let done = format!("the control plane's voters are now {}", names(&voters));
            // The library would skip joint consensus where the old and new majorities intersect.
            if let [old] = &facts.voter_sets[..]
                && let Ok(joint) = Members::new(vec![old.clone(), voters.clone()], facts.members.clone())
                && let Err(error) = service.seat.raft.append_membership(joint, EntryPayload::Blank, []).await
            {
                return debug!(%error, "a membership change did not begin; the leader will try again");
            }
            (ChangeMembers::ReplaceAllVoters(voters), done)
        }
        Change::RemoveLearners(stores) => {
            let done = format!("the control plane has removed its replica at {}", names(&stores));
            (ChangeMembers::RemoveNodes(stores), done)
        }
    };
    match service.seat.raft.change_membership(change, true).await {
        Ok(_) => info!("{done}"),
        Err(error) => debug!(%error, "a membership change did not complete; the leader will try again"),
    }
}
