//! What people should know of the control plane.

use std::{net::SocketAddr, time::Duration};

use star_control::{ControlEvent, Plane};
use star_core::{
    cluster::ServerInfo,
    config::{Config, ReplicationConfig},
    protocol::Input,
    server::Handle,
    status::{Warning, WarningKind},
};
use star_host::{ControlOptions, ControlPlane, HostError, PlaneAccess};
use star_raft::{Member, MemberState, Obstacle, RaftHost};
use tokio::sync::watch;

use super::{
    Node,
    options::{ServerOptions, StartError},
};
use crate::protocol::{Control, PlaneStatus};

/// How often the control plane's status is refreshed before the first event of the agent.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The same after an event. The next renewal of a default lease comes earlier, so an idle server needs no wake-up for this.
const LOOK_AFTER_EVENT: Duration = Duration::from_millis(300);

const WITHOUT_LEADER: &str = "this server has no control-plane data, and finds no leader: start the voters, and check the network to \
     them; if most of them have lost their data, see `star server recover`";

fn status(plane: &ControlPlane, trouble: Option<Warning>) -> PlaneStatus {
    let Some(member) = &plane.member else {
        let backend = if matches!(plane.client, Plane::Embedded(_)) { "embedded" } else { "redis" };
        let warnings = Vec::from_iter(trouble);
        return PlaneStatus { backend: backend.into(), role: "client".into(), warnings, ..PlaneStatus::default() };
    };
    let (role, note) = match &*member.state().borrow() {
        MemberState::Founding { missing } => ("founding", Some(founding(member, missing))),
        MemberState::Member if member.is_voter() => ("member", None),
        MemberState::Joining if trouble.is_some() => ("client", Some(WITHOUT_LEADER.to_owned())),
        MemberState::Member | MemberState::Joining => ("client", None),
        MemberState::Stranger { why } => ("stranger", Some(why.clone())),
        MemberState::Failed { why } => ("failed", Some(failed(why))),
    };
    let mut warnings = member.warnings();
    warnings.extend(note.map(|text| WarningKind::Other.with(text)).or(trouble));
    let mut voters: Vec<_> = member.voters().into_iter().map(|voter| voter.name).collect();
    voters.dedup();
    let leader = member.leader().map(|leader| leader.name);
    PlaneStatus { backend: "embedded".into(), role: role.into(), leader, warnings, voters }
}

/// Returns a client of the configured control plane, for programs that are not servers. Use it on a single runtime.
pub fn control_plane(config: &Config) -> Result<Plane, StartError> {
    let mut options = ServerOptions::from_config(config, &config.cluster.servers[0].name)?;
    if let ControlOptions::Embedded { members, .. } = &mut options.control {
        *members = seeds(&options.seeds);
    }
    let access = PlaneAccess::new(config.admin_credentials(), options.redis_files);
    Ok(options.control.client(&options.cluster, options.lease.ttl, &access).map_err(HostError::from)?)
}

/// Connects a server that listens at `bound` to its control plane, and starts its replica of an embedded one.
pub(super) fn join(
    options: &ServerOptions,
    bound: SocketAddr,
    access: &PlaneAccess,
    shared_settings: Vec<(String, u64)>,
) -> Result<ControlPlane, HostError> {
    let me = Member::new(&options.name, options.told_addr(bound).unwrap_or_else(|| bound.to_string()));
    let ServerOptions { control, cluster, lease, .. } = options;
    ControlPlane::join(control, cluster, me, lease.ttl, access, |part| {
        part.seeds.extend(seeds(&options.seeds));
        (part.shared_settings, part.bootstrap_wait) = (shared_settings, options.bootstrap_wait);
    })
}

/// Returns the settings that a new server takes from this one, by their keys in the configuration.
pub(super) fn shared_settings(options: &ServerOptions) -> Vec<(String, u64)> {
    let ServerOptions { plan, lease, node, limits, .. } = options;
    let settings = [
        ("cluster.stars", u64::from(plan.stars)),
        ("cluster.replicas", plan.replicas.unwrap_or(0) as u64),
        ("control.lease_ttl_ms", lease.ttl.as_millis() as u64),
        ("control.lease_drift_margin_ms", lease.drift_margin.as_millis() as u64),
        ("limits.key_bytes_max", node.key_bytes_max as u64),
        ("limits.value_bytes_max", node.value_bytes_max as u64),
        ("server.writers", options.writers as u64),
        ("server.writer_port_step", options.writer_port_step.into()),
    ];
    // Automatic values are left out, so that they stay automatic at the new server.
    let automatic = star_core::config::LimitsConfig {
        memory_bytes_max: options.memory_bytes_max,
        value_bytes_max: node.value_bytes_max as u64,
        ..Default::default()
    };
    let sizes = [
        ("limits.buffer_bytes_max", node.buffer_bytes_max, automatic.buffer_bytes()),
        ("limits.outbox_bytes_max", limits.outbox_bytes_max as u64, automatic.outbox_bytes()),
        ("limits.partial_bytes_max", limits.partial_bytes_max as u64, automatic.server().partial_bytes_max as u64),
        ("store.capacity_bytes", options.store_capacity_bytes, 0),
        ("replication.min_copies", options.min_copies as u64, 0),
        (
            "replication.replace_after_ms",
            options.replace_after.as_millis() as u64,
            ReplicationConfig::default().replace_after_ms,
        ),
    ];
    let chosen =
        sizes.into_iter().filter(|(_, value, automatic)| value != automatic).map(|(key, value, _)| (key, value));
    settings.into_iter().chain(chosen).map(|(key, value)| (key.to_owned(), value)).collect()
}

fn seeds(servers: &[ServerInfo]) -> Vec<Member> {
    servers.iter().map(|server| Member::new(&server.name, &server.addr)).collect()
}

fn founding(member: &RaftHost, missing: &[String]) -> String {
    if missing.is_empty() {
        return "the control plane is being initialized".to_owned();
    }
    let mut to_start = Vec::new();
    let mut clauses = Vec::new();
    for name in missing {
        match member.obstacle(name) {
            Some(Obstacle::Refused(why)) => clauses.push(format!("{name} runs, but cannot take part ({why})")),
            Some(Obstacle::Unreachable(why)) => {
                clauses.push(format!("start {name}, or if it runs, check the network and DNS ({why})"));
            }
            _ => to_start.push(name.as_str()),
        }
    }
    if !to_start.is_empty() {
        clauses.insert(0, format!("start {}", to_start.join(", ")));
    }
    format!("the control plane's first start needs all of its members: {}", clauses.join("; "))
}

fn failed(why: &str) -> String {
    format!("this server's control-plane replica stopped: {why}; it restarts automatically once the cause is fixed")
}

/// Tells the protocol, which answers for the server's status, what people should know of the control plane.
pub(super) async fn report(plane: ControlPlane, mut trouble: watch::Receiver<Option<Warning>>, handle: Handle<Node>) {
    let mut told = None;
    let mut pause = LOOK_EVERY;
    loop {
        let status = status(&plane, trouble.borrow().clone());
        if told.as_ref() != Some(&status) {
            handle.input(Input::Control(Control::Plane(status.clone())));
            told = Some(status);
        }
        match tokio::time::timeout(pause, trouble.changed()).await {
            Ok(Ok(())) => pause = LOOK_AFTER_EVENT,
            Ok(Err(_)) => return,
            Err(_) => {}
        }
    }
}

// Tracks the agent's warnings for the server's status.

/// The warnings that are in force. The agent reports each only when it changes, so one must not overwrite the other.
#[derive(Debug, Default)]
pub(super) struct Trouble {
    /// Why the control plane cannot be used.
    plane: Option<Warning>,
    /// Which stars wait for servers that are down.
    stars: Option<Warning>,
}

impl Trouble {
    /// Applies an event, and returns the warning to show. Without the control plane, the one about stars may be out of date.
    pub(super) fn update(&mut self, event: &ControlEvent) -> Option<Warning> {
        match event {
            ControlEvent::Waiting(why) => self.plane = Some(WarningKind::Other.with(why)),
            ControlEvent::Unreachable(warning) => self.plane = Some(warning.clone()),
            ControlEvent::Answers => self.plane = None,
            ControlEvent::Awaited(why) => self.stars = why.as_ref().map(|why| WarningKind::Other.with(why)),
            ControlEvent::Cluster(_)
            | ControlEvent::Lease { .. }
            | ControlEvent::LeaseLost
            | ControlEvent::Left { .. } => {}
        }
        self.plane.as_ref().or(self.stars.as_ref()).cloned()
    }
}

#[cfg(test)]
mod tests {
    use star_core::config::Config;

    use super::*;

    #[test]
    fn a_new_server_copies_only_the_sizes_that_are_set() {
        let sizes = |config: &Config| {
            let keys =
                shared_settings(&ServerOptions::from_config(config, "a").unwrap()).into_iter().map(|(key, _)| key);
            keys.filter(|key| key.contains("_bytes")).collect::<Vec<_>>()
        };
        let mut config = Config::default();
        config.limits.value_bytes_max = 1 << 30;
        assert_eq!(sizes(&config), ["limits.key_bytes_max", "limits.value_bytes_max"]);
        (config.limits.outbox_bytes_max, config.store.capacity_bytes) = (1 << 30, 4 << 30);
        assert_eq!(sizes(&config)[2..], ["limits.outbox_bytes_max", "store.capacity_bytes"]);
    }
}
