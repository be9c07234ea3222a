//! The settings that have one value in a cluster, because the planners of all servers read them.
//!
//! [`SettingsDocument`] has the rules, and is pure. [`follow`] and [`update`] keep it in a control plane.
//! `DESIGN/decisions/0057-the-cluster-has-one-value-for-a-planner-setting.md` has the reasons.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use star_core::{
    ids::{Epoch, Incarnation},
    storage::{PlacementStatus, SettingsStatus},
};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::{
    ControlPlane, PlaneError,
    clock::PollTimer,
    plane::{self, Revision},
    view::{ClusterState, ServerRecord, Standing},
};

/// A setting that has one value in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    /// The number of members of each star; 0 for all servers.
    Replicas,
    /// How many milliseconds a member may be absent before it is replaced.
    ReplaceAfter,
    /// How many servers must have a write before it is acknowledged; 0 for automatic.
    MinCopies,
}

impl Setting {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Replicas, Self::ReplaceAfter, Self::MinCopies];

    /// Returns its key in the configuration.
    pub fn key(self) -> &'static str {
        match self {
            Self::Replicas => "cluster.replicas",
            Self::ReplaceAfter => "replication.replace_after_ms",
            Self::MinCopies => "replication.min_copies",
        }
    }

    /// Returns the value that keeps the most copies.
    fn safest(self, values: impl Iterator<Item = u64>) -> Option<u64> {
        match self {
            Self::Replicas => values.max_by_key(|replicas| (*replicas == 0, *replicas)),
            Self::ReplaceAfter => values.min(),
            // Automatic is 1 or 2.
            Self::MinCopies => values.max_by_key(|copies| (*copies >= 2, *copies == 0, *copies)),
        }
    }
}

/// A value for each [`Setting`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Values {
    /// The number of members of each star; `None` for all servers.
    pub replicas: Option<usize>,
    /// How long a member may be absent before it is replaced.
    pub replace_after: Duration,
    /// How many servers must have a write before it is acknowledged; 0 for automatic.
    pub min_copies: usize,
}

impl Values {
    /// Combines the values, with an automatic minimum of copies.
    pub fn new(replicas: Option<usize>, replace_after: Duration) -> Self {
        Self { replicas, replace_after, min_copies: 0 }
    }

    /// Returns a value as the configuration has it.
    pub fn get(&self, setting: Setting) -> u64 {
        match setting {
            Setting::Replicas => self.replicas.unwrap_or(0) as u64,
            Setting::ReplaceAfter => self.replace_after.as_millis() as u64,
            Setting::MinCopies => self.min_copies as u64,
        }
    }
}

/// What an agent plans with.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterSettings {
    /// The cluster's values, or provisional ones while it waits for some servers.
    pub values: Values,
    /// The servers whose configuration the cluster needs before it adopts any values.
    pub awaited: BTreeSet<String>,
    /// The revision of the cluster's state that was known before the settings were read.
    pub read_after: Revision,
}

impl ClusterSettings {
    /// Returns with how many members a star needs no further copy. `None` if that is all servers, or not known yet.
    pub fn sufficient_replicas(&self) -> Option<usize> {
        self.values.replicas.filter(|_| self.awaited.is_empty())
    }
}

// The control-plane document with the cluster's settings, and the rules by which they are adopted and changed.

/// The cluster's value of each setting, and the values in the servers' configuration files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingsDocument {
    /// Grows with each write. Unlike a revision, it continues when a server restores a lost document.
    generation: u64,
    /// The latest incarnation of each server that has reported its file. Only the first write thread of a process reports.
    reporters: BTreeMap<String, Incarnation>,
    /// By the settings' keys.
    settings: BTreeMap<String, Entry>,
}

/// The state of one setting.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Entry {
    /// `None` until the cluster adopts a value.
    value: Option<u64>,
    /// The values that the files had when an operator last set the value. Empty once all files agree with the cluster.
    overruled: BTreeSet<u64>,
    files: BTreeMap<String, FileValue>,
}

/// The value in one server's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FileValue {
    current: u64,
    /// Its value when the cluster's was last set, or when the server joined if that was later.
    baseline: u64,
}

impl Entry {
    fn file_values(&self) -> impl Iterator<Item = u64> {
        self.files.values().map(|file| file.current)
    }

    fn set(&mut self, value: u64, overruled: BTreeSet<u64>) {
        self.value = Some(value);
        self.overruled = overruled;
        self.files.values_mut().for_each(|file| file.baseline = file.current);
    }

    /// Returns the value that all files have, if it is the cluster's or the operator has changed them to it.
    ///
    /// Adding and removing servers changes no file. A value that the command has overruled returns only if every file has changed.
    fn agreed_value(&self) -> Option<u64> {
        let value = self.file_values().next().filter(|first| self.file_values().all(|value| value == *first))?;
        let changed = self.files.values().filter(|file| file.current != file.baseline).count();
        let needed = if self.overruled.contains(&value) { self.files.len() } else { 1 };
        (self.value == Some(value) || changed >= needed).then_some(value)
    }
}

impl SettingsDocument {
    /// Records the file of server `name`, and adopts or changes values if the files call for that. `state` may be out of date, but
    /// has that server's registration.
    pub fn reconcile(&mut self, state: &ClusterState, name: &str, file: &Values) {
        if let Some(me) = state.server_named(name).filter(|me| me.machine.is_empty()) {
            self.report(me, file);
        }
        self.forget_removed(state);
        // Until the first stars exist, further founders may register.
        if !self.unreported(state).is_empty() || state.stars.iter().all(|view| view.founded == Epoch(0)) {
            return;
        }
        for setting in Setting::ALL {
            let Some(entry) = self.settings.get_mut(setting.key()) else { continue };
            let next = if entry.value.is_some() { entry.agreed_value() } else { setting.safest(entry.file_values()) };
            if let Some(value) = next {
                entry.set(value, BTreeSet::new());
            }
        }
    }

    fn report(&mut self, me: &ServerRecord, file: &Values) {
        let latest = self.reporters.entry(me.name.clone()).or_default();
        if *latest > me.incarnation {
            return;
        }
        *latest = me.incarnation;
        for setting in Setting::ALL {
            let current = file.get(setting);
            let files = &mut self.settings.entry(setting.key().to_owned()).or_default().files;
            files.entry(me.name.clone()).or_insert(FileValue { current, baseline: current }).current = current;
        }
    }

    fn forget_removed(&mut self, state: &ClusterState) {
        for server in state.servers.iter().filter(|server| server.standing == Standing::Removed) {
            // A later incarnation has joined again.
            if self.reporters.get(&server.name).is_some_and(|reported| *reported <= server.incarnation) {
                self.reporters.remove(&server.name);
                for entry in self.settings.values_mut() {
                    entry.files.remove(&server.name);
                }
            }
        }
    }

    /// Returns the servers, running or not, whose latest incarnation has not reported its file.
    pub fn unreported(&self, state: &ClusterState) -> BTreeSet<String> {
        let has_reported = |name: &&str| {
            let latest = state.server_named(name).map(|server| server.incarnation);
            self.reporters.get(*name).is_some_and(|reported| Some(*reported) >= latest)
        };
        state.present().map(ServerRecord::machine_name).filter(|name| !has_reported(name)).map(str::to_owned).collect()
    }

    /// Sets a value on the operator's command. Fails with the servers that may plan with their own files instead.
    pub fn set(&mut self, state: &ClusterState, setting: Setting, value: u64) -> Result<(), BTreeSet<String>> {
        let unreported = self.unreported(state);
        if !unreported.is_empty() {
            return Err(unreported);
        }
        let entry = self.settings.entry(setting.key().to_owned()).or_default();
        let overruled = entry.file_values().filter(|file| *file != value).collect();
        entry.set(value, overruled);
        Ok(())
    }

    /// Returns the cluster's value, or until it has adopted one, the reported one with the most copies.
    pub fn value(&self, setting: Setting) -> Option<u64> {
        let entry = self.settings.get(setting.key())?;
        entry.value.or_else(|| setting.safest(entry.file_values()))
    }

    /// Returns the values; `None` if no server has reported its file.
    pub fn values(&self) -> Option<Values> {
        let replicas = self.value(Setting::Replicas)? as usize;
        let replace_after = Duration::from_millis(self.value(Setting::ReplaceAfter)?);
        let min_copies = self.value(Setting::MinCopies).unwrap_or(0) as usize;
        Some(Values { replicas: (replicas > 0).then_some(replicas), replace_after, min_copies })
    }

    fn is_adopted(&self) -> bool {
        Setting::ALL.iter().all(|setting| self.settings.get(setting.key()).is_some_and(|entry| entry.value.is_some()))
    }

    /// Returns an agent's input. The caller has read this document after `state`, which has this revision.
    pub fn for_agent(&self, revision: Revision, state: &ClusterState) -> Option<ClusterSettings> {
        let awaited = if self.is_adopted() { BTreeSet::new() } else { self.unreported(state) };
        Some(ClusterSettings { values: self.values()?, awaited, read_after: revision })
    }

    /// Returns the document as the status shows it.
    pub fn status(&self, state: &ClusterState) -> SettingsStatus {
        let unreported = self.unreported(state);
        let mut status =
            SettingsStatus { generation: self.generation, is_adopted: self.is_adopted(), ..SettingsStatus::default() };
        for setting in Setting::ALL {
            let Some((entry, value)) = self.settings.get(setting.key()).zip(self.value(setting)) else { continue };
            status.values.insert(setting.key().to_owned(), value);
            for (name, file) in &entry.files {
                if file.current != value && !unreported.contains(name) {
                    status.differing.entry(setting.key().to_owned()).or_default().insert(name.clone(), file.current);
                }
            }
        }
        status.unreported = unreported.into_iter().collect();
        status
    }
}

// Reads and writes the settings document in a control plane, and keeps a server's copy of it current.

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The latest state of the cluster that an agent has seen, with its revision. `None` until its server is registered.
pub type KnownState = Option<(Revision, Arc<ClusterState>)>;

/// Returns the document's key. A new cluster does not inherit the settings of an earlier one in the same Redis.
fn key(state: &ClusterState) -> String {
    format!("settings-{}", state.cluster)
}

/// Reads the settings of a cluster.
pub async fn read(plane: &impl ControlPlane, state: &ClusterState) -> Result<SettingsDocument, PlaneError> {
    Ok(plane::read_json(plane, &key(state)).await?.1)
}

/// Applies `change` by compare-and-set, and returns the document with the result of `change`.
///
/// `known` is the latest document that the caller has seen. It replaces an older one, which a control plane has after a loss of data.
pub async fn update<T>(
    plane: &impl ControlPlane,
    state: &ClusterState,
    known: &SettingsDocument,
    change: impl Fn(&mut SettingsDocument) -> T,
) -> Result<(SettingsDocument, T), PlaneError> {
    loop {
        let (revision, stored) = plane::read_json::<SettingsDocument>(plane, &key(state)).await?;
        let is_stored_current = stored.generation >= known.generation;
        let before = if is_stored_current { &stored } else { known };
        let mut after = before.clone();
        let result = change(&mut after);
        if after != *before {
            after.generation += 1;
        } else if is_stored_current {
            return Ok((after, result));
        }
        if plane::write_json(plane, &key(state), revision, &after).await? {
            return Ok((after, result));
        }
    }
}

/// Reports the `file` of server `name`, and keeps `settings` and `status` current, until the agent that sends `cluster` ends.
pub async fn follow(
    plane: impl ControlPlane,
    name: String,
    file: Values,
    mut cluster: watch::Receiver<KnownState>,
    settings: watch::Sender<Option<ClusterSettings>>,
    status: watch::Sender<PlacementStatus>,
) {
    let mut known = SettingsDocument::default();
    let mut timer = PollTimer::new(POLL_INTERVAL);
    loop {
        let latest = cluster.borrow_and_update().clone();
        if let Some((revision, state)) = latest {
            match update(&plane, &state, &known, |document| document.reconcile(&state, &name, &file)).await {
                Ok((document, ())) => {
                    log_changes(&known, &document, &file);
                    known = document;
                    let next = known.for_agent(revision, &state);
                    settings.send_if_modified(|last| std::mem::replace(last, next) != *last);
                    status.send_modify(|status| {
                        status.replicas = known.values().unwrap_or(file).replicas.unwrap_or(0);
                        status.settings = Some(known.status(&state));
                    });
                }
                // The agent reports a control plane that is unavailable.
                Err(error) if error.retry() => {}
                Err(error) => warn!(%error, "cannot update the cluster's settings in the control plane"),
            }
        }
        tokio::select! {
            biased;
            changed = cluster.changed() => if changed.is_err() { return },
            () = timer.wait() => {}
        }
    }
}

fn log_changes(before: &SettingsDocument, after: &SettingsDocument, file: &Values) {
    for setting in Setting::ALL.into_iter().filter(|setting| before.value(*setting) != after.value(*setting)) {
        let Some(cluster) = after.value(setting) else { continue };
        let configured = file.get(setting);
        if cluster != configured {
            warn!(
                setting = setting.key(),
                cluster,
                configured,
                "this server uses the cluster's value, and not the configured one; see `star server settings`"
            );
        } else if before.value(setting).is_some() {
            info!(setting = setting.key(), cluster, "a setting of the cluster has changed");
        }
    }
}
