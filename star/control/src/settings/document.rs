//! The control-plane document with the cluster's settings, and the rules by which they are adopted and changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use star_core::{
    ids::{Epoch, Incarnation},
    storage::SettingsStatus,
};

use super::{ClusterSettings, Setting, Values};
use crate::{
    plane::Revision,
    view::{ClusterState, ServerRecord, Standing},
};

/// The cluster's value of each setting, and the values in the servers' configuration files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingsDocument {
    /// Grows with each write. Unlike a revision, it continues when a server restores a lost document.
    pub(super) generation: u64,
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
