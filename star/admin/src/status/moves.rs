//! The bytes that are left to move between servers, an estimate of the time, and the moves that wait for space.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use serde::Serialize;
use star_control::{
    ClusterState, Standing,
    plan::{Placement, Shortage, forecast},
};
use star_core::{
    ServerId, StarId,
    status::ServerStatus,
    storage::{DiskState, DiskStatus, PlacementStatus},
};

use super::{
    ServerLine,
    storage::{DRAIN_FREE_BYTES_MIN, active_free_bytes, star_list},
};
use crate::{
    format,
    health::{Problem, ProblemKind},
};

/// The field `storage.moves` of `star status --json`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Moves {
    /// The copies of stars that are in flight or will follow.
    pub copies: usize,
    /// Their remaining bytes.
    pub remaining_bytes: u64,
    /// The time that the slowest receiver needs; `None` if its rate is not known yet.
    pub remaining_seconds: Option<u64>,
    /// The moves that do not fit.
    pub waiting: Vec<WaitingMoves>,
}

/// The stars that a server should get, and has no space for.
#[derive(Clone, Debug, Serialize)]
pub struct WaitingMoves {
    /// The write thread.
    pub server: String,
    /// The stars.
    pub stars: Vec<StarId>,
    /// Their size.
    pub bytes: u64,
    lacks: Shortage,
    /// The servers whose drain waits for these moves.
    draining: BTreeSet<String>,
    /// The journal's disk and the free bytes of the data disks, if the former limits the server.
    #[serde(skip)]
    log_disk: Option<(DiskStatus, u64)>,
    /// Whether one of the stars has too few replicas until then.
    #[serde(skip)]
    is_repair: bool,
}

impl Moves {
    /// Predicts the moves from `state` on.
    pub fn of(state: &ClusterState, lines: &[ServerLine]) -> Self {
        let leased = lines.iter().filter_map(|line| line.own.as_ref()).filter(|own| own.lease_ms > 0);
        let statuses: BTreeMap<ServerId, &ServerStatus> = leased
            .filter_map(|own| Some((state.server_named(&own.name).filter(|server| !server.is_witness())?.id, own)))
            .collect();
        let placements: BTreeMap<ServerId, &PlacementStatus> =
            statuses.iter().map(|(id, own)| (*id, &*own.placement)).collect();
        let alive: BTreeSet<ServerId> = statuses.keys().copied().collect();
        let name = |id: ServerId| state.names(std::iter::once(id));
        let spaces = placements.iter().filter_map(|(id, own)| Some((name(*id), own.space.clone()?))).collect();
        let replicas = placements.values().map(|own| own.replicas).max().filter(|replicas| *replicas > 0);
        // Where no server has a drain or a copy in flight, the planner has nothing to do, unless it lacks space.
        let is_busy = state
            .stars
            .iter()
            .any(|view| !view.is_settled() || view.members.iter().any(|id| draining_machine(state, *id).is_some()));

        let mut moves = Self::default();
        let mut incoming = BTreeMap::<ServerId, u64>::new();
        let mut waiting = BTreeMap::<(ServerId, Shortage), WaitingMoves>::new();
        for one in forecast(state, replicas, &alive, &planner_input(state, &placements, &alive), &spaces) {
            if let Some(lacks) = one.shortage {
                let group = waiting.entry((one.receiver, lacks)).or_insert_with(|| WaitingMoves {
                    server: name(one.receiver),
                    stars: Vec::new(),
                    bytes: 0,
                    lacks,
                    draining: BTreeSet::new(),
                    log_disk: statuses.get(&one.receiver).copied().and_then(limiting_log_disk),
                    is_repair: false,
                });
                group.stars.push(one.star);
                group.bytes += one.bytes;
                let view = &state.stars[usize::from(one.star.0)];
                group.is_repair |= replicas.is_some_and(|replicas| view.members.len() < replicas);
                group.draining.extend(view.members.iter().filter_map(|id| draining_machine(state, *id)));
            } else if is_busy {
                moves.copies += 1;
                *incoming.entry(one.receiver).or_default() += one.bytes;
            }
        }
        let seconds = |(id, bytes): (&ServerId, &u64)| {
            let rate = placements.get(id)?.space.as_ref()?.bytes_per_second;
            (rate > 0).then(|| bytes.div_ceil(rate))
        };
        let mut times = incoming.iter().filter(|(_, bytes)| **bytes > 0).map(seconds);
        moves.remaining_seconds = times.try_fold(0, |longest, time| Some(time?.max(longest)));
        moves.remaining_bytes = incoming.values().sum();
        moves.waiting = waiting.into_values().collect();
        moves
    }

    /// Returns the problem of stars that lack a replica, because it fits on no server.
    pub(crate) fn missing_replicas(&self) -> Option<Problem> {
        let waiting = self.waiting.iter().find(|waiting| waiting.is_repair)?;
        let cause = format!("some stars have too few replicas, and {} has no space for them", waiting.server);
        Some(Problem::new(ProblemKind::FewReplicas, &[&waiting.server], cause, waiting.advice()))
    }

    /// Returns the sentence on the moves that proceed, if there are any.
    pub fn progress(&self) -> Option<String> {
        let time =
            self.remaining_seconds.map_or_default(|seconds| format!(", about {}", format::uptime(rounded(seconds))));
        let copies = if self.copies == 1 { "1 copy".to_owned() } else { format!("{} copies", self.copies) };
        let bytes = format::bytes(self.remaining_bytes);
        (self.remaining_bytes > 0).then(|| format!("left to move: {bytes} in {copies} of stars{time}"))
    }
}

/// Rounds an estimate up to whole minutes or hours, once it has several of them.
fn rounded(seconds: u64) -> Duration {
    let unit = [3600, 60].into_iter().find(|unit| seconds >= 5 * unit).unwrap_or(1);
    Duration::from_secs(seconds.next_multiple_of(unit))
}

/// Returns the disk of a server's journal and the free bytes of its data disks, if the former is nearly full.
fn limiting_log_disk(own: &ServerStatus) -> Option<(DiskStatus, u64)> {
    let space = own.placement.space.as_ref()?;
    let for_values = active_free_bytes(&own.storage.disks);
    let log = own.storage.disks.iter().find(|disk| disk.state == DiskState::LogOnly)?;
    (log.free_bytes < for_values && space.free.bytes < space.headroom.bytes).then(|| (log.clone(), for_values))
}

fn draining_machine(state: &ClusterState, id: ServerId) -> Option<String> {
    let server = state.server(id).filter(|server| server.standing == Standing::Draining)?;
    Some(server.machine_name().to_owned())
}

/// Returns the sizes and absences by which the servers plan.
fn planner_input(
    state: &ClusterState,
    placements: &BTreeMap<ServerId, &PlacementStatus>,
    alive: &BTreeSet<ServerId>,
) -> Placement {
    let mut input = Placement::default();
    let mut active = alive.iter().filter(|id| state.is_active(**id));
    if active.all(|id| placements.get(id).is_some_and(|own| own.size_bytes > 0)) {
        input.capacities = placements.iter().map(|(id, own)| (*id, own.size_bytes)).collect();
    }
    let waits = || placements.values().flat_map(|own| &own.waits).filter(|wait| !wait.stars.is_empty());
    let awaited = state.servers.iter().filter(|server| waits().any(|wait| wait.server == server.machine_name()));
    input.expected = Some(awaited.map(|server| server.id).collect());
    let forbids_copy = |machine: &str| waits().any(|wait| wait.no_copy && wait.server == machine);
    input.no_copy =
        state.present().filter(|server| forbids_copy(server.machine_name())).map(|server| server.id).collect();
    input
}

impl WaitingMoves {
    /// Returns what the operator can do.
    pub(crate) fn advice(&self) -> String {
        let server = &self.server;
        let remedy = match self.lacks {
            Shortage::Disk => match &self.log_disk {
                Some((DiskStatus { directory, value_bytes: bytes @ 1.., .. }, free_bytes)) => {
                    let first =
                        if *free_bytes < bytes + DRAIN_FREE_BYTES_MIN { "`star disk add` and then " } else { "" };
                    format!("run {first}`star disk drain {directory}` on {server} to free the disk of its journal")
                }
                Some((DiskStatus { directory, .. }, _)) => {
                    format!("free space for the journal {directory} on {server}")
                }
                None => format!("free disk space on {server} or run `star disk add` there"),
            },
            Shortage::Memory => format!("give {server} more memory or a larger [store] capacity_bytes"),
            Shortage::Keys => format!("give {server} a larger store"),
            Shortage::Postponed => format!("give {server} more space and restart it"),
        };
        let undo = self.draining.iter().map(|name| format!("; `star server drain {name} --undo` cancels the drain"));
        format!("{remedy}, add a server, or delete objects{}", undo.collect::<Vec<_>>().concat())
    }
}

impl fmt::Display for WaitingMoves {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let why = match self.lacks {
            Shortage::Disk => "has too little disk space",
            Shortage::Memory => "has too little memory",
            Shortage::Keys => "has too little memory for the keys",
            Shortage::Postponed => "has filled up repeatedly, and tries again later",
        };
        let stars = star_list(&self.stars);
        let bytes = format::bytes(self.bytes);
        write!(f, "the move of {stars} ({bytes}) to {} waits, as that server {why}: {}", self.server, self.advice())
    }
}
