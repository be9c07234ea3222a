//! `star server`: the servers of a running cluster, and what they are to be.

mod add;
pub(super) mod cluster_settings;
pub(super) mod discovery;
mod joined_settings;
mod maintenance;
pub(super) mod recover;
mod remove;

use std::{collections::BTreeSet, time::Duration};

use clap::{Args, Subcommand};
use serde_json::json;
use star_control::{
    CasOutcome, ClusterState, ControlPlane, Plane, PlaneError, Revision, ServerRecord, Standing,
    document::CLUSTER_KEY,
    embedded::TcpCarrier,
    plan::{alive, ended_lives, marked},
};
use star_core::{
    Clock, ServerId,
    config::Config,
    health::{Detail, Problem, ProblemKind},
    view::Impairment,
};

use crate::{
    args::GlobalArgs,
    connection,
    error::{CliError, CliResult},
    output, settings,
    status::{self, moves::Moves},
};

const EXAMPLES: &str = "\
Examples:
  star server list                       show the servers, their stars, and broken links
  star server add f 127.0.0.1:7005       run an additional server on this machine, in the foreground
  star server add f --connect HOST:PORT  the same on a new machine, which gets its settings from the cluster
  star server add f --connect HOST:PORT --no-start
                                         only write those settings, and then `systemctl enable --now star@f`
  star server add w --connect HOST:PORT --witness
                                         add a small server that only votes, so that either of two others may fail
  star server drain b                    move its stars and its vote to other servers, and wait until that is done
  star server drain b --undo             cancel the drain
  star server maintenance b --for 4h     do not copy its stars to other servers if it is absent in that time
  star server maintenance b --no-copy    the same, even for stars that have only one copy left
  star server settings --replicas 3      change the number of copies in the whole cluster
  star server remove b                   remove a server that is drained and stopped
  star server remove b --lose-objects    remove a permanently dead server; data that only it had is lost
  star server recover --name a           continue with the stopped server a after most voters are permanently lost

A server's name covers all its write threads ([server] writers): a includes a.1.
The embedded control plane keeps 1, 3 or 5 voters by itself as servers are added, drained and removed.";

/// How often the control plane is asked how far it is.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// How often it is said how far copying is.
const SHOW_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ServerArgs {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    /// List the servers and their roles in the stars
    List,
    /// Add a server to an existing cluster, and run it in the foreground
    Add(add::AddArgs),
    /// Move a server's stars to other servers
    Drain {
        /// Server name
        name: String,
        /// Cancel the drain, so that the server can hold stars again
        #[arg(long)]
        undo: bool,
        /// Do not wait until the server has left all stars
        #[arg(long)]
        no_wait: bool,
        /// How long to wait
        #[arg(long, value_name = "TIME", default_value = "10min", value_parser = star_core::config::units::parse_duration)]
        timeout: Duration,
    },
    /// Announce that a server will be absent, so that its stars are not copied meanwhile
    Maintenance(maintenance::MaintenanceArgs),
    /// Show or change the settings that all servers share, such as the number of replicas
    Settings(cluster_settings::SettingsArgs),
    /// Remove a server that is drained and stopped, or lost
    Remove {
        /// Server name
        name: String,
        /// Remove a permanently dead server that is still a member. This can lose data: a star with no other current replica falls
        /// back to an older copy, or starts empty
        #[arg(long)]
        lose_objects: bool,
    },
    /// Restart the cluster from a stopped survivor, after most voters of the control plane are permanently lost
    Recover(recover::RecoverArgs),
}

pub(crate) fn run(global: &GlobalArgs, args: &ServerArgs) -> CliResult {
    let mut config = settings::load(global)?;
    let hint = if settings::uses_default_servers(global, &config) && global.connect.is_empty() {
        "no configuration file was found, so these are the default addresses; name the cluster's file with --config FILE"
    } else {
        "`star status` shows which servers answer"
    };
    if !matches!(args.what, What::Add(_) | What::Recover(_)) {
        config = connection::runtime()?.block_on(discovery::configuration(global, config))?;
    }
    let outcome = match &args.what {
        What::List => connection::runtime()?.block_on(list(global, &config)),
        What::Add(args) => add::run(global, args),
        What::Drain { name, undo, no_wait, timeout } => {
            let standing = if *undo { Standing::Active } else { Standing::Draining };
            let wait = (!undo && !no_wait).then_some(*timeout);
            connection::runtime()?.block_on(drain(global, &config, name, standing, wait))
        }
        What::Maintenance(args) => connection::runtime()?.block_on(maintenance::run(global, &config, args)),
        What::Settings(args) => connection::runtime()?.block_on(cluster_settings::run(global, &config, args)),
        What::Recover(args) => recover::run(global, &config, args),
        What::Remove { name, lose_objects } => {
            connection::runtime()?.block_on(remove::run(global, &config, name, *lose_objects))
        }
    };
    outcome.map_err(|error| if error.is_plane_unreachable() { error.hint(hint) } else { error })
}

/// Returns whether a running server says that `name` is a voter of the embedded control plane, or none responds.
async fn may_be_voter(config: &Config, plane: &Plane, state: &ClusterState, name: &str) -> Result<bool, CliError> {
    let carrier = TcpCarrier::with_credentials(SHOW_EVERY, config.admin_credentials());
    let alive = alive(state, &plane.leases().await?);
    let mut is_unknown = true;
    for server in state.servers.iter().filter(|server| alive.contains(&server.id) && server.machine.is_empty()) {
        let Ok(Some(description)) = star_raft::describe(&carrier, &server.addr).await else { continue };
        if description.voters.iter().any(|voter| voter == name) {
            return Ok(true);
        }
        is_unknown &= description.voters.is_empty();
    }
    Ok(is_unknown)
}

async fn list(global: &GlobalArgs, config: &Config) -> CliResult {
    let plane = star::control_plane(config)?;
    let (_, state) = state(&plane).await?;
    let leases = plane.leases().await?;
    let announced = maintenance::announced(&plane).await?;
    let mut header =
        vec!["server", "address", "standing", "lease", "views", "leads", "joining/leaving", "cannot reach", "zone"];
    header.extend((!announced.is_empty()).then_some("maintenance"));
    let mut table = output::table(&header, &[4, 5, 6]);
    let mut servers = Vec::new();
    for server in state.present() {
        let holds = leases.iter().any(|lease| lease.name == server.name && lease.holder == server.incarnation);
        let part = Part::of(&state, server.id);
        let name = |impairment| match impairment {
            Impairment::Disk => Some("its disk"),
            Impairment::Link(id) => Some(state.server(id)?.name.as_str()),
            Impairment::Peer(..) | Impairment::DemotionOff => None,
        };
        let unreachable: Vec<&str> = server.impairments().filter_map(name).collect();
        let standing = serde_json::to_value(server.standing)?;
        let maintenance = announced.get(server.machine_name());
        let mut row = vec![
            server.name.clone(),
            server.addr.clone(),
            match standing.as_str().unwrap_or_default() {
                "active" if server.is_demoted() => "demoted".to_owned(),
                word if !server.is_witness() => word.to_owned(),
                _ if server.standing.is_active() => "witness".to_owned(),
                word => format!("witness, {word}"),
            },
            (if holds { "held" } else { "none" }).to_owned(),
            part.views.to_string(),
            part.leads.to_string(),
            part.moving.to_string(),
            if unreachable.is_empty() { "-".to_owned() } else { unreachable.join(" ") },
            server.zone_name().to_owned(),
        ];
        row.extend((!announced.is_empty()).then(|| maintenance.map_or_else(|| "-".to_owned(), ToString::to_string)));
        table.add_row(row);
        servers.push(json!({
            "name": server.name, "addr": server.addr, "standing": standing, "lease": holds, "views": part.views,
            "leads": part.leads, "moving": part.moving, "unreachable": unreachable, "zone": server.zone_name(),
            "witness": server.is_witness(), "demoted": server.is_demoted(), "maintenance": maintenance,
        }));
    }
    output::result(global, &json!({ "servers": servers }), table.to_string())
}

/// What a server has to do with the stars, in numbers of stars.
struct Part {
    views: usize,
    leads: usize,
    /// In which it is on the way in or out.
    moving: usize,
}

impl Part {
    fn of(state: &ClusterState, id: ServerId) -> Self {
        let mut part = Self { views: 0, leads: 0, moving: 0 };
        for view in &state.stars {
            let lists = [&view.joining, &view.leaving, &view.learners];
            part.views += usize::from(view.is_member(id) || view.learners.contains(&id));
            part.leads += usize::from(view.is_member(id) && view.leader == id);
            part.moving += usize::from(lists.iter().any(|list| list.contains(&id)));
        }
        part
    }
}

async fn drain(
    global: &GlobalArgs,
    config: &Config,
    name: &str,
    standing: Standing,
    wait: Option<Duration>,
) -> CliResult {
    let plane = star::control_plane(config)?;
    // Read first, because the drain may cause an election in the control plane.
    let replicas = cluster_settings::replicas(&plane, &state(&plane).await?.1, config).await?;
    let id = change(&plane, name, |state, id| match state.server(id).map(|server| server.standing) {
        Some(Standing::Removed) => Err(CliError::usage(format!("server {name} was removed from the cluster"))),
        _ => {
            let meant = state.meant_by(id);
            let others =
                state.data_servers().filter(|one| !meant.contains(&one.id) && one.standing.is_active()).count();
            if standing == Standing::Draining && others == 0 {
                let witnesses = if state.present().any(ServerRecord::is_witness) { " that can hold stars" } else { "" };
                return Err(CliError::usage(format!("cannot drain {name}: it is the only active server{witnesses}")));
            }
            Ok(marked(state, id, standing))
        }
    })
    .await?;
    let Some(timeout) = wait else {
        // The drain may have caused an election. It has begun all the same.
        if let (Standing::Draining, Ok((_, state))) = (standing, state(&plane).await) {
            let moves = moves(config, &state, &cluster_status(config, &state).await).await;
            moves.waiting.iter().for_each(|waiting| output::note(waiting.to_string()));
        }
        return done(global, name, standing, false);
    };
    let (ends, mut said, mut shown) = (Clock.now() + timeout, BTreeSet::new(), Clock.now());
    let mut last_progress: Vec<String> = Vec::new();
    let mut reported = BTreeSet::new();
    loop {
        let (state, left, may_vote) = match drain_progress(config, &plane, id, name).await {
            Ok(progress) => progress,
            // Moving the vote of the control plane's leader causes an election.
            Err(error) if error.is_plane_unreachable() && Clock.now() < ends => {
                tokio::time::sleep(LOOK_EVERY).await;
                continue;
            }
            Err(error) => return Err(error),
        };
        if left == 0 && !may_vote {
            if !state.server(id).is_some_and(ServerRecord::is_witness) {
                warn_of_few_copies(replicas, &state);
            }
            let active = state.present().filter(|server| server.machine.is_empty() && server.standing.is_active());
            if matches!(plane, Plane::Embedded(_)) && active.count() == 2 {
                output::note(
                    "warning: the two servers that are left have only one voter, which must not fail; add a third",
                );
            }
            return done(global, name, standing, true);
        }
        let role = if left == 0 {
            "a voter of the control plane".to_owned()
        } else {
            format!("in {left} of {} stars", state.stars.len())
        };
        if said.insert(left) && !global.json {
            output::note(format!("server {name} is {role}"));
        }
        if !global.json && Clock.now().since(shown) >= SHOW_EVERY {
            let cluster = cluster_status(config, &state).await;
            let moves = moves(config, &state, &cluster).await;
            let mut progress: Vec<String> = cluster.arriving.iter().map(ToString::to_string).collect();
            progress.extend(moves.progress().into_iter().chain(moves.waiting.iter().map(ToString::to_string)));
            progress.iter().filter(|line| !last_progress.contains(line)).for_each(output::note);
            last_progress = progress;
            for problem in cluster.assess().problems.iter().filter(|problem| blocks_drain(problem)) {
                if reported.insert((problem.kind, problem.servers.clone())) {
                    output::note(problem.to_string());
                }
            }
            shown = Clock.now();
        }
        if Clock.now() >= ends {
            let mut why = format!("server {name} is still {role} after {}", humantime::format_duration(timeout));
            let cluster = cluster_status(config, &state).await;
            for waiting in moves(config, &state, &cluster).await.waiting {
                why = format!("{why}\n  {waiting}");
            }
            for problem in cluster.assess().problems {
                why = format!("{why}\n  {problem}");
            }
            return Err(
                CliError::new(why).hint("the drain continues in the background; `star server list` shows its progress")
            );
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Returns the cluster, the number of stars that the server is in, and whether it may be a voter once it is in none.
async fn drain_progress(
    config: &Config,
    plane: &Plane,
    id: ServerId,
    name: &str,
) -> Result<(ClusterState, usize, bool), CliError> {
    let (_, state) = state(plane).await?;
    let left: usize = state.meant_by(id).into_iter().map(|id| Part::of(&state, id).views).sum();
    let may_vote =
        left == 0 && matches!(plane, Plane::Embedded(_)) && may_be_voter(config, plane, &state, name).await?;
    Ok((state, left, may_vote))
}

/// Warns if a drain has ended although no server took over, because too few can.
fn warn_of_few_copies(replicas: Option<usize>, state: &ClusterState) {
    let active = state.data_servers().filter(|server| server.machine.is_empty() && server.standing.is_active());
    let is_on_all = replicas.is_none();
    let replicas = replicas.unwrap_or_else(|| active.count());
    let copies = state.stars.iter().map(|view| view.serving().count()).min().unwrap_or(replicas);
    if copies < replicas {
        output::note(format!(
            "warning: some stars now have {copies} of {replicas} replicas, because no other server can take them; see `star status`"
        ));
    } else if copies == 1 && is_on_all {
        output::note("warning: each object now has only one copy");
    }
}

/// Returns whether a problem is more than the copy that every drain causes.
fn blocks_drain(problem: &Problem) -> bool {
    problem.kind != ProblemKind::Joining || problem.detail == Some(Detail::JoinStalled)
}

/// Asks all servers for their status, which has the progress of those that replace a drained one.
async fn cluster_status(config: &Config, state: &ClusterState) -> status::ClusterStatus {
    let servers: Vec<_> = state.present().map(|one| (one.name.clone(), one.addr.clone())).collect();
    status::gather_with(&servers, SHOW_EVERY, &config.admin_credentials()).await
}

/// Predicts the moves that follow from `state`.
async fn moves(config: &Config, state: &ClusterState, cluster: &status::ClusterStatus) -> Moves {
    Moves::of(state, cluster, &status::status_texts(cluster, SHOW_EVERY, &config.admin_credentials()).await)
}

/// Changes the cluster's document; tries again where somebody else was faster. Returns the server's number.
async fn change(
    plane: &Plane,
    name: &str,
    mut next: impl FnMut(&ClusterState, ServerId) -> Result<Option<ClusterState>, CliError>,
) -> Result<ServerId, CliError> {
    loop {
        let (revision, before) = state(plane).await?;
        let names: Vec<&str> = before.servers.iter().map(|server| server.name.as_str()).collect();
        let id = before.server_named(name).ok_or_else(|| CliError::unknown_server(name, &names.join(", ")))?.id;
        let Some(after) = next(&before, id)? else { return Ok(id) };
        let unleased = ended_lives(&before, &after, None);
        match plane.compare_and_set(CLUSTER_KEY, revision, after.encode(), &unleased).await {
            Ok(CasOutcome::Done(_)) => return Ok(id),
            Ok(CasOutcome::Conflict) => {}
            Ok(CasOutcome::Leased(name)) => {
                return Err(CliError::new(format!("server {name} still holds its lease")).hint("stop it first"));
            }
            // It may have been done: the next look tells.
            Err(PlaneError::Unreachable { .. }) => tokio::time::sleep(LOOK_EVERY).await,
            Err(error) => return Err(error.into()),
        }
    }
}

pub(super) async fn state(plane: &Plane) -> Result<(Revision, ClusterState), CliError> {
    find_state(plane).await?.ok_or_else(|| {
        CliError::new("the cluster has not been created yet").hint("start all servers of the configuration")
    })
}

async fn find_state(plane: &Plane) -> Result<Option<(Revision, ClusterState)>, CliError> {
    let Some(found) = plane.get(CLUSTER_KEY).await? else { return Ok(None) };
    Ok(Some((found.revision, ClusterState::decode(&found.value).map_err(CliError::new)?)))
}

fn done(global: &GlobalArgs, name: &str, standing: Standing, is_drained: bool) -> CliResult {
    let text = match standing {
        Standing::Active => format!("server {name} is active again"),
        Standing::Draining if is_drained => format!("server {name} is drained"),
        Standing::Draining => format!("server {name} is draining; `star server list` shows the progress"),
        Standing::Stopping | Standing::Removed => format!("server {name} is removed"),
    };
    output::result(global, &json!({ "status": "OK", "server": name, "standing": standing }), text)
}
