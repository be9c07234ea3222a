//! Forgetting a server, and giving up what only it has.

mod fates;

use std::{collections::BTreeSet, time::Duration};

use serde_json::json;
use star_control::{
    ClusterState, ControlPlane, Plane, ServerRecord, Standing,
    plan::{SeenRenewed, alive, awaited, removed},
};
use star_core::{Clock, ServerId, config::Config};

use self::fates::Fates;
use super::{LOOK_EVERY, SHOW_EVERY, change, remaining, state};
use crate::{
    args::GlobalArgs,
    error::{CliError, CliResult, Exit},
    output,
    status::{self, ServerLine},
};

/// How long a server that has just been told to stop may still look as if it were running.
const EXIT_WITHIN: Duration = Duration::from_millis(500);

/// How many leases the command waits for a stopped server. An election in the control plane starts its lease again.
const WAIT_LEASES: u32 = 3;

/// How much longer it waits, for that election and for the other servers to change the views.
const WAIT_EXTRA: Duration = Duration::from_secs(5);

pub(super) async fn run(global: &GlobalArgs, config: &Config, name: &str, loses: bool) -> CliResult {
    let plane = star::control_plane(config)?;
    let mut fates = remove(&plane, config, name, loses).await?;
    fates.follow(&plane).await;
    if global.json {
        let standing = Standing::Removed;
        let mut line = json!({ "status": "OK", "server": name, "standing": standing });
        fates.add_to_json(&mut line);
        output::json_line(&line)?;
    } else {
        output::line(format!("server {name} is removed"))?;
        fates.sentences(name).into_iter().try_for_each(output::line)?;
    }
    Ok(Exit::Done)
}

/// Removes a server. If it has stopped, waits until its lease has expired and its stars have continued without it.
async fn remove(plane: &Plane, config: &Config, name: &str, loses: bool) -> Result<Fates, CliError> {
    let (_, before) = state(plane).await?;
    if let Some(server) = before.server_named(name).filter(|server| server.standing != Standing::Removed) {
        check_same_protocol(config, server).await?;
    }
    let began = Clock.now();
    let mut ttl = Duration::from_millis(config.control.lease_ttl_ms);
    let (mut seen, mut has_waited) = (SeenRenewed::default(), false);
    let mut is_checked = false;
    loop {
        let leases = plane.leases().await?;
        seen.look(&leases);
        ttl = leases.iter().map(|lease| lease.remaining).fold(ttl, Duration::max);
        let mut fates = Fates::default();
        // The server's record, unless a refusal is final.
        let mut pending = None;
        let mut unchecked = None;
        let next = |state: &ClusterState, id| {
            let alive = alive(state, &leases);
            let outcome = removed(state, id, loses);
            let is_final = match outcome {
                // A lease may return, but damage needs a repair.
                Ok(_) => !loses && !state.shards_relying_on(id, |_| true).is_empty(),
                Err(_) => !stars_awaiting(state, id, &alive).is_empty(),
            };
            pending = state.server(id).filter(|_| !is_final).cloned();
            let Some(mut after) = outcome.map_err(|why| refused(state, id, &alive, &why))? else { return Ok(None) };
            if !loses {
                check_not_last_copy(state, id, &alive)?;
            }
            if !is_checked {
                unchecked = Some((state.clone(), id));
                return Ok(None);
            }
            after.servers[usize::from(id.0)].is_barred = true;
            fates = Fates::of(state, &after);
            Ok(Some(after))
        };
        let Err(error) = change(plane, name, next).await else {
            let Some((state, id)) = unchecked else { return Ok(fates) };
            Box::pin(remaining::check_clock(config, plane, &state, id)).await?;
            // A drain has the other copies read back itself.
            if !loses && state.server(id).is_some_and(|server| server.standing != Standing::Draining) {
                Box::pin(remaining::check_copies(config, plane, &state, id)).await?;
            }
            is_checked = true;
            continue;
        };
        let Some(server) = pending else { return Err(error) };
        let waited = Clock.now().since(began);
        if waited >= EXIT_WITHIN {
            let limit = ttl * WAIT_LEASES + WAIT_EXTRA;
            if waited >= limit || is_running(config, &server, &seen).await {
                return Err(error);
            }
            if !std::mem::replace(&mut has_waited, true) {
                output::note(format!("waiting up to {} s for the lease of server {name} to expire", limit.as_secs()));
            }
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

async fn status_of(config: &Config, server: &ServerRecord) -> Option<ServerLine> {
    let servers = [(server.name.clone(), server.addr.clone())];
    let found = status::gather_with(&servers, SHOW_EVERY, &config.admin_credentials()).await;
    found.servers.into_iter().find(|line| line.addr == server.addr)
}

/// Refuses a server that runs another protocol, or waits for an upgrade. It holds no lease, but its data is intact.
async fn check_same_protocol(config: &Config, server: &ServerRecord) -> Result<(), CliError> {
    if !status_of(config, server).await.is_some_and(|line| line.cause.is_about_upgrade()) {
        return Ok(());
    }
    let error = format!("server {} cannot be removed: it runs, and an upgrade is not finished", server.name);
    Err(CliError::new(error).hint("run the same release on all servers; `star status` names those to upgrade"))
}

/// Returns whether a server runs, and is not stopping. It renews a long lease rarely, so its status is requested too.
async fn is_running(config: &Config, server: &ServerRecord, seen: &SeenRenewed) -> bool {
    let responds =
        async { status_of(config, server).await.and_then(|line| line.own).is_some_and(|own| own.name == server.name) };
    server.standing != Standing::Stopping && (seen.has_renewed(&server.name) || responds.await)
}

/// Returns the stars that cannot continue without the data of server `id`, which is down.
fn stars_awaiting(state: &ClusterState, id: ServerId, alive: &BTreeSet<ServerId>) -> Vec<u16> {
    let waits = |star: &usize| !awaited(state, *star, alive).is_disjoint(&state.meant_by(id));
    (0..state.stars.len()).filter(waits).map(|star| state.stars[star].star.0).collect()
}

/// Refuses to give up a server that may have the last intact copy of some objects.
pub(super) fn check_not_last_copy(
    state: &ClusterState,
    id: ServerId,
    alive: &BTreeSet<ServerId>,
) -> Result<(), CliError> {
    let shards = state.shards_relying_on(id, |other| alive.contains(&other.id));
    if shards.is_empty() {
        return Ok(());
    }
    let name = state.names(std::iter::once(id));
    let shards = listed(&shards.iter().map(|shard| shard.0).collect::<Vec<_>>());
    let why = format!(
        "server {name} may have the last intact copy of objects in shards {shards}: no other replica both runs and is free of damage"
    );
    Err(CliError::new(why).hint(format!(
        "start all servers, and wait until `star status` shows no damage. Or accept the loss: star server remove {name} --lose-objects"
    )))
}

/// Why a server is not forgotten, and what to do.
fn refused(state: &ClusterState, id: ServerId, alive: &BTreeSet<ServerId>, why: &dyn std::fmt::Display) -> CliError {
    let name = state.server(id).map_or_else(|| id.to_string(), |server| server.name.clone());
    let stars = stars_awaiting(state, id, alive);
    if stars.is_empty() {
        return CliError::new(format!("server {name} cannot be removed: {why}"));
    }
    let stars = listed(&stars);
    CliError::new(format!("server {name} cannot be removed: it is down, and stars {stars} are waiting for its data"))
        .hint(format!("restart it, or accept the loss of that data: star server remove {name} --lose-objects"))
}

/// Numbers of stars, for people.
fn listed(stars: &[u16]) -> String {
    stars.iter().map(u16::to_string).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use star_control::View;
    use star_core::{Epoch, StarId};

    use super::*;

    pub(super) const D: ServerId = ServerId(3);

    /// Four servers, of which d has star 0 alone, star 1 with a, and a has star 2; star 3 lost its objects before.
    pub(super) fn cluster() -> ClusterState {
        let mut state = ClusterState::new("test-1", 4);
        for (id, name) in (0..).zip(["a", "b", "c", "d"]) {
            state.servers.push(ServerRecord { id: ServerId(id), name: name.into(), ..ServerRecord::default() });
        }
        for (star, members) in [vec![D], vec![ServerId(0), D], vec![ServerId(0)], vec![]].into_iter().enumerate() {
            let leader = members.first().copied().unwrap_or_default();
            let (star_id, epoch, founded) = (StarId(star as u16), Epoch(5), Epoch(1));
            state.stars[star] = View { star: star_id, epoch, founded, members, leader, ..View::default() };
        }
        state
    }

    #[test]
    fn a_refusal_says_how_to_give_up_only_where_something_waits_for_the_server() {
        let state = cluster();
        let hint = |alive: &[u16]| {
            let alive = alive.iter().copied().map(ServerId).collect();
            let why = removed(&state, D, false).expect_err("it is in views");
            refused(&state, D, &alive, &why).message()
        };
        assert!(hint(&[0, 1, 2, 3]).contains("drain it first"));
        assert!(hint(&[0, 1, 2]).contains("it is down, and stars 0 are waiting for its data"), "{}", hint(&[0]));
        assert!(hint(&[1]).contains("stars 0 1 are waiting"));
    }
}
