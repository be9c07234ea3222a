//! Lease renewals that only the Raft leader records, in memory, so that an idle cluster writes nothing to disk.
//!
//! Two rules keep a renewed lease from ending early. The leader logs its renewals before any entry that advances the log time. A new
//! leader's first timestamp extends every lease by its duration, because the old leader may have renewed it.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};
use star_control::{Acquired, Lease, Machine, Renewed, machine::Answer};
use star_core::{Incarnation, Time};

use crate::types::Reign;

/// What all members replicate about renewals.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Durations {
    /// The leader that has last extended all leases.
    reign: Option<Reign>,
    /// The longest duration that the holder of each lease has requested through the log.
    longest: BTreeMap<String, (Incarnation, Duration)>,
    /// The leases that a new leader has extended, and that the log shows no renewal of since, each with its end before that.
    inherited: BTreeMap<String, Time>,
}

/// The ends of the leases that this leader has renewed, where they are later than in the state machine.
#[derive(Clone, Debug, Default)]
pub(super) struct Unlogged(BTreeMap<String, (Incarnation, Time)>);

impl Durations {
    /// Whether the state machine accounts for the renewals of all leaders before this one.
    pub(super) fn is_current(&self, reign: Reign) -> bool {
        self.reign == Some(reign)
    }

    /// Restarts all leases, for the first timestamp of a leader. That may also shorten one: if the old leader's last entry logged its
    /// renewals, those are ahead of the log time by as long as the plane was idle.
    pub(super) fn begin_reign(&mut self, reign: Reign, now: Time, machine: &mut Machine) {
        self.reign = Some(reign);
        for (name, (holder, ttl)) in &self.longest {
            let end = machine.lease_end(name, *holder).unwrap_or(now).min(now + *ttl);
            self.inherited.entry(name.clone()).or_insert(end);
            machine.set_lease_end(name, *holder, now + *ttl);
        }
    }

    /// Records the result of an entry. `request` is its lease, holder and duration, if it acquires or renews one.
    pub(super) fn on_applied(
        &mut self,
        request: Option<(String, Incarnation, Duration)>,
        answer: &Answer,
        machine: &Machine,
    ) {
        self.longest.retain(|name, (holder, _)| machine.lease_end(name, *holder).is_some());
        self.inherited.retain(|name, _| self.longest.contains_key(name));
        if let (Some((name, holder, ttl)), Answer::Acquired(Acquired::Held) | Answer::Renewed(Renewed::Held)) =
            (request, answer)
        {
            self.inherited.remove(&name);
            let (_, longest) = self.longest.entry(name).or_insert((holder, ttl));
            *longest = ttl.max(*longest);
        }
    }

    /// Records that the log now has renewals of these leases.
    pub(super) fn on_renewals_logged(&mut self, leases: &[(String, Incarnation, Time)]) {
        self.inherited.retain(|name, _| leases.iter().all(|(renewed, ..)| renewed != name));
    }

    /// Hides a new leader's extension in a list of leases. Agents take a lease that grows as proof that its holder is running.
    pub(super) fn hide_extensions(&self, leases: &mut [Lease], now: Time, unlogged: &Unlogged) {
        for lease in leases.iter_mut().filter(|lease| !unlogged.0.contains_key(&lease.name)) {
            if let Some(end) = self.inherited.get(&lease.name) {
                lease.remaining = end.since(now).max(Duration::from_nanos(1));
            }
        }
    }

    /// Whether a later leader's extension would cover this renewal.
    pub(super) fn covers(&self, name: &str, ttl: Duration) -> bool {
        !ttl.is_zero() && self.longest.get(name).is_some_and(|(_, longest)| ttl <= *longest)
    }
}

impl Unlogged {
    /// Returns when the holder's lease ends, if it has one.
    pub(super) fn lease_end(&self, name: &str, holder: Incarnation, machine: &Machine) -> Option<Time> {
        let logged = machine.lease_end(name, holder)?;
        Some(self.0.get(name).map_or(logged, |(_, until)| logged.max(*until)))
    }

    /// Renews a lease that is held at `now`. Returns whether it is.
    pub(super) fn renew(
        &mut self,
        name: &str,
        holder: Incarnation,
        now: Time,
        ttl: Duration,
        machine: &Machine,
    ) -> bool {
        let Some(end) = self.lease_end(name, holder, machine).filter(|end| *end > now) else { return false };
        self.0.insert(name.to_owned(), (holder, end.max(now + ttl)));
        true
    }

    pub(super) fn list(&self) -> Vec<(String, Incarnation, Time)> {
        self.0.iter().map(|(name, (holder, until))| (name.clone(), *holder, *until)).collect()
    }

    /// Drops the renewals that are logged, and those of leases that have ended.
    pub(super) fn prune(&mut self, machine: &Machine) {
        self.0.retain(|name, (holder, until)| machine.lease_end(name, *holder).is_some_and(|logged| logged < *until));
    }
}

#[cfg(test)]
mod tests;
