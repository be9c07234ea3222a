//! The servers' disks, the cluster's usable space, and what waits to be copied or dropped.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::Serialize;
use star_control::{placement::unix_time, settings::Setting};
use star_core::{
    StarId,
    damage::JournalFindings,
    health::{Assessment, Detail, Level, Problem, ProblemKind},
    status::field,
    storage::{DiskState, DiskStatus, KeyIndexStatus, MovedStar, PlacementStatus, SettingsStatus, StorageStatus, Wait},
};

use super::{
    ClusterStatus,
    capacity::{Capacity, Machine},
    full_stores,
    gateways::Gateways,
    moves::Moves,
    newest, overload,
    replicas::Replicas,
};
use crate::format;

/// A longer list of stars is given as a count.
const LISTED_STARS_MAX: usize = 8;

/// The space that the drain of a disk must leave on the other disks.
pub const DRAIN_FREE_BYTES_MIN: u64 = 256 << 20;

/// How to recover without the damaged server.
pub const RESTORE_ADVICE: &str = "`star restore` its journal and then your backup into a new cluster";

/// What the operator accepts with `star server maintenance --no-copy`.
pub const NO_COPY_RISK: &str =
    "a star may have only one copy: if that server fails, the star stops, and if its disk fails, objects are lost";

/// The field `storage` of `star status --json`.
#[derive(Debug, Default, Serialize)]
pub struct Storage {
    /// `None` unless every server that holds a star has reported its disks.
    capacity: Option<Capacity>,
    /// By the names of the servers, with their further write threads.
    pub disks: BTreeMap<String, Vec<DiskStatus>>,
    /// By the names of the write threads. A disk may have failed for only some of them.
    #[serde(skip)]
    pub disks_of_threads: BTreeMap<String, Vec<DiskStatus>>,
    waits: Vec<Wait>,
    /// What is left to move between servers.
    pub moves: Moves,
    /// By the names of the write threads.
    moved: BTreeMap<String, Vec<MovedStar>>,
    /// By the names of the write threads.
    pub key_indexes: BTreeMap<String, KeyIndexStatus>,
    /// By the names of the write threads.
    #[serde(skip)]
    pub(super) findings: BTreeMap<String, JournalFindings>,
    /// The latest settings of the cluster that any server has read.
    #[serde(skip)]
    pub settings: Option<SettingsStatus>,
    /// The S3 gateways, which the same statuses list.
    #[serde(skip)]
    pub gateways: Gateways,
    /// The problems and the advice that need no other cause to be ruled out.
    #[serde(skip)]
    problems: Vec<Problem>,
    /// Most other problems cause this one too, so it is reported only if there is none.
    #[serde(skip)]
    missing_replicas: Option<Problem>,
}

impl Storage {
    /// Combines the statuses, which are the result of [`super::status_texts`].
    pub fn of(cluster: &ClusterStatus, texts: &BTreeMap<String, String>) -> Self {
        let mut storage = Self { problems: full_stores::find(cluster, texts), ..Self::default() };
        let mut machines = BTreeMap::<&str, Machine>::new();
        let mut waits = BTreeMap::<String, Wait>::new();
        let mut replicas = 0;
        let all: Vec<StorageStatus> =
            texts.values().map(|text| field(text, StorageStatus::FIELD).unwrap_or_default()).collect();
        for ((name, text), mut own) in texts.iter().zip(all.iter().cloned()) {
            own.journals = sharing_journals(&own, &all);
            let placement: PlacementStatus = field(text, PlacementStatus::FIELD).unwrap_or_default();
            replicas = replicas.max(placement.replicas);
            add_space(machines.entry(split_name(name).0).or_default(), &own, &placement);
            storage.disks_of_threads.insert(name.clone(), own.disks.clone());
            storage.add_disks(split_name(name).0, own.disks);
            storage.key_indexes.insert(name.clone(), own.key_index);
            storage.findings.insert(name.clone(), own.findings);
            if !own.moved.is_empty() {
                storage.moved.insert(name.clone(), own.moved);
            }
            let known = storage.settings.take().into_iter().chain(placement.settings);
            storage.settings = known.max_by_key(|settings| settings.generation);
            // The server whose time ends first starts the copy.
            for wait in placement.waits {
                if waits.get(&wait.server).is_none_or(|known| rank(known) > rank(&wait)) {
                    waits.insert(wait.server.clone(), wait);
                }
            }
        }
        storage.gateways = Gateways::of(cluster, texts);
        storage.waits = waits.into_values().collect();
        storage.moves = newest(&cluster.servers).map_or_default(|state| Moves::of(state, cluster, texts));
        storage.problems.extend(overload::find(texts));
        storage.problems.extend(missing_reports(cluster, texts));
        storage.problems.extend(storage.moves.missing_replicas());
        storage.problems.extend(storage.waits.iter().filter_map(maintenance_advice));
        let wanted = newest(&cluster.servers).zip(storage.settings.as_ref());
        if let Some(wanted) = wanted.and_then(|(state, settings)| Replicas::of(state, settings)) {
            storage.problems.extend(wanted.few_servers());
            storage.missing_replicas = wanted.missing();
        }
        for star in &cluster.stars {
            let staying = star.members.iter().filter(|name| !star.leaving.contains(name));
            for machine in staying.map(|name| split_name(name).0).collect::<BTreeSet<_>>() {
                machines.entry(machine).or_default().stars += 1;
            }
        }
        let is_active = |name: &str| {
            newest(&cluster.servers)
                .and_then(|state| state.server_named(name))
                .is_some_and(|one| one.standing.is_active() && !one.is_witness())
        };
        machines.retain(|name, machine| machine.stars > 0 || is_active(name));
        let machines: Vec<Machine> = machines.into_values().collect();
        if machines.iter().all(|machine| machine.capacity_bytes > 0)
            && storage.waits.iter().all(|wait| wait.stars.is_empty())
        {
            let of_cluster =
                storage.settings.as_ref().and_then(|settings| settings.values.get(Setting::Replicas.key()));
            let replicas = of_cluster.map_or(replicas, |replicas| *replicas as usize);
            storage.capacity = Capacity::of(&machines, cluster.stars.len() as u64, replicas);
        }
        storage
    }

    /// Adds the disks of a write thread. The threads of a server have the same data disks, and journals beside each other.
    fn add_disks(&mut self, server: &str, disks: Vec<DiskStatus>) {
        for disk in disks {
            let known = self.disks.entry(server.to_owned()).or_default();
            match known.iter_mut().find(|known| known.directory == disk.directory || (known.has_log && disk.has_log)) {
                Some(known)
                    if matches!(disk.state, DiskState::Failed | DiskState::Draining)
                        && known.state != DiskState::Failed =>
                {
                    known.value_bytes += disk.value_bytes;
                    known.state = disk.state;
                    known.cause = disk.cause;
                }
                Some(known) => known.value_bytes += disk.value_bytes,
                None => known.push(disk),
            }
        }
    }

    /// Returns whether an operator has announced maintenance of this server, and it has not ended.
    fn is_in_maintenance(&self, server: &str) -> bool {
        self.waits.iter().any(|wait| wait.server == server && maintenance_left(wait).is_some())
    }

    /// Returns whether a problem is only the absence of servers in maintenance.
    pub(crate) fn is_planned(&self, problem: &Problem) -> bool {
        problem.kind == ProblemKind::Down && problem.servers.iter().all(|name| self.is_in_maintenance(name))
    }

    /// Adds full stores, missing replicas and announced maintenance. Replaces the advice for problems whose cause is a data disk, or
    /// that maintenance.
    pub fn improve_advice(&self, health: &mut Assessment) {
        for problem in &self.problems {
            health.add(problem.clone());
        }
        if let Some(problem) = self.missing_replicas.as_ref().filter(|_| health.level == Level::Ok) {
            health.add(problem.clone());
        }
        let is_degraded = health.level == Level::Degraded;
        health.replace_advice(|problem| match problem.kind {
            ProblemKind::Down if is_degraded && self.is_planned(problem) => {
                Some("that is planned maintenance".to_owned())
            }
            ProblemKind::Disk => {
                let name = problem.servers.first()?;
                let lacks_space = matches!(problem.detail, Some(Detail::LowDiskSpace | Detail::FullMember));
                let action = disk_advice(self.disks.get(split_name(name).0)?, lacks_space);
                let archives = self.archive_advice(name).filter(|_| lacks_space);
                archives
                    .map(|first| format!("{first}. Then: {}", action.as_ref().unwrap_or(&problem.action)))
                    .or(action)
            }
            ProblemKind::Joining if self.moves.copies == 0 => {
                let waiting = self.moves.waiting.iter().find(|waiting| problem.servers.contains(&waiting.server));
                waiting.map(|waiting| format!("they do not fit: {}", waiting.advice()))
            }
            _ => None,
        });
    }

    /// Names the copies from before a repair that take space on a nearly full disk.
    fn archive_advice(&self, name: &str) -> Option<String> {
        let archives = self.findings.get(name)?.archives.iter();
        let archives: Vec<String> =
            archives.map(|(path, bytes)| format!("{path} (up to {})", format::bytes(*bytes))).collect();
        (!archives.is_empty()).then(|| {
            format!(
                "first move {} to another disk, because such a copy from before a repair also holds the space of deleted objects",
                archives.join(" and ")
            )
        })
    }

    /// Returns the sentences for `star status` and the console.
    pub fn lines(&self) -> Vec<String> {
        let mut lines: Vec<String> = self.capacity.iter().map(Capacity::sentence).collect();
        lines.extend(self.capacity.iter().filter_map(Capacity::few_stars_sentence));
        lines.extend(self.settings.iter().flat_map(super::settings::lines));
        lines.extend(self.waits.iter().filter(|wait| !wait.stars.is_empty()).map(wait_line));
        lines.extend(self.moves.progress().into_iter().chain(self.moves.waiting.iter().map(ToString::to_string)));
        for (name, disks) in &self.disks {
            lines.extend(self.archive_advice(name).map(|advice| format!("{name}: to free space, {advice}")));
            lines.extend(space_line(name, disks));
            let draining = disks.iter().filter(|disk| disk.state == DiskState::Draining);
            lines.extend(draining.map(|disk| {
                format!(
                    "{name}: the disk {} is draining, with {} left",
                    disk.directory,
                    format::bytes(disk.value_bytes)
                )
            }));
        }
        for (name, index) in self.key_indexes.iter().filter(|(_, index)| !index.stars.is_empty()) {
            lines.extend(super::key_index::lines(name, index));
            if !index.damaged_stars.is_empty() {
                lines.push(format!("{name}: the key index of {} is damaged", star_list(&index.damaged_stars)));
            }
        }
        for (name, moved) in &self.moved {
            let mut by_reason = BTreeMap::<&str, Vec<StarId>>::new();
            moved.iter().for_each(|one| by_reason.entry(&one.reason).or_default().push(one.star));
            lines.extend(by_reason.iter().map(|(reason, stars)| {
                format!("{name} still has objects of {} that it has left: {reason}", star_list(stars))
            }));
        }
        lines
    }
}

/// Returns what to do about a problem of a server's disks, if its data disks are the cause.
fn disk_advice(disks: &[DiskStatus], lacks_space: bool) -> Option<String> {
    if let Some(DiskStatus { directory, .. }) = disks.iter().find(|disk| disk.state == DiskState::Failed) {
        return Some(format!(
            "its disk {directory} has failed: if that is intact, mount it and restart the server. If it has a new path, first run \
             `star disk move {directory} NEW`"
        ));
    }
    let log = disks.iter().find(|disk| disk.state == DiskState::LogOnly)?;
    let free_bytes = active_free_bytes(disks);
    (lacks_space && free_bytes < log.free_bytes).then(|| full_data_disks_advice(free_bytes))
}

/// Returns the free space of the disks that take new values.
pub(super) fn active_free_bytes(disks: &[DiskStatus]) -> u64 {
    disks.iter().filter(|disk| disk.state == DiskState::Active).map(|disk| disk.free_bytes).sum()
}

fn full_data_disks_advice(free_bytes: u64) -> String {
    format!("its data disks have only {} free: delete objects, or run `star disk add` there", format::bytes(free_bytes))
}

/// Returns among how many journals a write thread's space is divided. Servers on one machine may have data disks of their own.
fn sharing_journals(own: &StorageStatus, all: &[StorageStatus]) -> u64 {
    let data_disk = own.disks.iter().find(|disk| !disk.has_log && disk.state == DiskState::Active);
    let users = data_disk
        .map(|disk| all.iter().filter(|other| other.disks.iter().any(|one| one.directory == disk.directory)).count());
    own.journals.min(users.map_or(u64::MAX, |count| count as u64)).max(1)
}

/// Says if a server's data disks are nearly full, or if values are left beside its log.
fn space_line(name: &str, disks: &[DiskStatus]) -> Option<String> {
    let data_disks = || disks.iter().filter(|disk| !disk.has_log && disk.state == DiskState::Active);
    let free_bytes: u64 = data_disks().map(|disk| disk.free_bytes).sum();
    if free_bytes < data_disks().map(|disk| disk.size_bytes).sum::<u64>() / 10 {
        return Some(format!("{name}: {}", full_data_disks_advice(free_bytes)));
    }
    let log = disks.iter().find(|disk| disk.state == DiskState::LogOnly && disk.value_bytes > 0)?;
    let bytes = format::bytes(log.value_bytes);
    Some(format!("{name}: {bytes} of values lie beside the log; `star disk drain {}` moves them", log.directory))
}

/// Splits the name of a write thread into its server and its number: `a` and `1` for `a.1`.
pub(crate) fn split_name(name: &str) -> (&str, &str) {
    name.split_once('.').unwrap_or((name, "0"))
}

/// Prefers the report of a server that has noticed the absence.
fn rank(wait: &Wait) -> (bool, u64) {
    (wait.stars.is_empty(), wait.remaining_ms)
}

/// Adds a write thread's share of its disks.
fn add_space(machine: &mut Machine, own: &StorageStatus, placement: &PlacementStatus) {
    let [capacity_bytes, free_bytes] = [own.capacity_bytes, own.free_bytes].map(|bytes| bytes / own.journals);
    if placement.configured_bytes == 0 {
        machine.capacity_bytes += capacity_bytes;
        machine.free_bytes += free_bytes;
    } else {
        let value_bytes = own.disks.iter().map(|disk| disk.value_bytes).sum();
        machine.capacity_bytes += placement.configured_bytes;
        machine.free_bytes += free_bytes.min(placement.configured_bytes.saturating_sub(value_bytes));
    }
}

/// Returns a time that is `remaining` from now, such as `2030-01-02T03:04:05Z (in 9m 30s)`.
pub fn deadline(remaining: Duration) -> String {
    let end = humantime::format_rfc3339_seconds(std::time::UNIX_EPOCH + unix_time() + remaining);
    format!("{end} (in {})", format::uptime(remaining))
}

/// Returns what is left of a server's announced maintenance.
fn maintenance_left(wait: &Wait) -> Option<Duration> {
    let of_older_release = if wait.is_maintenance { wait.remaining_ms } else { 0 };
    [wait.maintenance_ms, of_older_release].into_iter().find(|left_ms| *left_ms > 0).map(Duration::from_millis)
}

fn maintenance_advice(wait: &Wait) -> Option<Problem> {
    let server = &wait.server;
    let cause = format!("{server} is in maintenance until {}", deadline(maintenance_left(wait)?));
    let action = format!("`star server maintenance {server} --end` ends it{}", no_copy_risk(wait.no_copy));
    Some(Problem::new(ProblemKind::Maintenance, &[server], cause, action))
}

fn no_copy_risk(no_copy: bool) -> String {
    if no_copy { format!(". With --no-copy, {NO_COPY_RISK}") } else { String::new() }
}

fn wait_line(Wait { server, stars, remaining_ms, is_maintenance, no_copy, .. }: &Wait) -> String {
    let until = deadline(Duration::from_millis(*remaining_ms));
    let risk = no_copy_risk(*no_copy);
    let state = if *is_maintenance { "in maintenance" } else { "absent" };
    format!(
        "{server} is {state}: copying {} to other servers waits until {until}. `star server drain {server}` starts it now{risk}",
        star_list(stars)
    )
}

pub(super) fn star_list(stars: &[StarId]) -> String {
    match stars {
        [star] => format!("star {star}"),
        _ if stars.len() > LISTED_STARS_MAX => format!("{} stars", stars.len()),
        _ => format!("stars {}", stars.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")),
    }
}

/// Returns a problem for each server that has answered only the first request. Without its report, a fault may go unnoticed.
fn missing_reports(cluster: &ClusterStatus, texts: &BTreeMap<String, String>) -> Vec<Problem> {
    let lines = cluster.servers.iter().filter(|line| line.version.is_some() && !texts.contains_key(&line.name));
    lines
        .map(|line| {
            let name = line.name.as_str();
            let cause = format!("{name} did not answer the request for its store, disks and gateways");
            Problem::new(ProblemKind::Silent, &[name], cause, "check its load, and the network from here to it")
        })
        .collect()
}
