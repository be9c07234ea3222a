//! The shards that are not served, and the damage, repairs and scrub passes of each server's journal (write-ahead log).

use std::{fmt, time::Duration};

use serde::Serialize;
use star_core::store::JournalUsage;

use super::{ClusterStatus, newest};
use crate::format;

const NEVER_SERVED: &str = "no server has been assigned yet. Start the cluster's other servers";
const WAITING: &str = "the servers that last held the data are down or still recovering. Start those that are down";

/// The fields that `star status --json` has beside those of [`ClusterStatus`].
#[derive(Debug, Serialize)]
pub struct Damage {
    unserved: Vec<Unserved>,
    journals: Vec<JournalHealth>,
}

/// Stars that have no members for the same reason.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Unserved {
    stars: Vec<u16>,
    /// Whether they once had members.
    lost: bool,
    reason: String,
}

/// The damage and the repairs in one server's journal.
#[derive(Debug, Serialize)]
struct JournalHealth {
    server: String,
    damaged_values: u64,
    damaged_files: u64,
    repairs: u64,
    scrub_passes: u64,
    /// `None` before the first pass has ended.
    scrub_age_s: Option<u64>,
}

impl Damage {
    /// Collects it from the servers' statuses.
    pub fn of(cluster: &ClusterStatus) -> Self {
        let mut unserved = Vec::<Unserved>::new();
        let views =
            newest(&cluster.servers).into_iter().flat_map(|state| state.stars.iter().map(move |view| (state, view)));
        for (state, view) in views.filter(|(_, view)| view.members.is_empty()) {
            let lost = view.is_lost();
            let reason = state.why_blocked(view).unwrap_or_else(|| if lost { WAITING } else { NEVER_SERVED }.into());
            match unserved.iter_mut().find(|group| group.reason == reason) {
                Some(group) => group.stars.push(view.star.0),
                None => unserved.push(Unserved { stars: vec![view.star.0], lost, reason }),
            }
        }
        let journals = cluster.servers.iter();
        let journals = journals.filter_map(|line| Some(JournalHealth::new(&line.name, line.own.as_ref()?.journal?)));
        Self { unserved, journals: journals.collect() }
    }

    /// Returns whether a star that once had members has none.
    pub fn has_lost_star(&self) -> bool {
        self.unserved.iter().any(|group| group.lost)
    }

    /// Returns the text form, with the most urgent lines last. The scrub passes are details.
    pub fn lines(&self, has_details: bool) -> Vec<String> {
        let mut lines = Vec::new();
        if has_details && !self.journals.is_empty() {
            let passes: Vec<String> = self.journals.iter().map(JournalHealth::last_scrub).collect();
            lines.push(format!("last check of the journal: {}", passes.join(", ")));
        }
        for JournalHealth { server, damaged_values, damaged_files, repairs, .. } in &self.journals {
            if *repairs > 0 {
                lines.push(format!("{server}: repairs since it started: {repairs}. Check its disk"));
            }
            if damaged_values + damaged_files > 0 {
                let values = format::counted(*damaged_values, "damaged value");
                let found = format!("{values} and {}", format::counted(*damaged_files, "damaged file"));
                let repair =
                    if self.journals.len() > 1 { ". Keep all servers running, so that it can repair them" } else { "" };
                let rewrite =
                    if *damaged_values > 0 { ". Rewrite objects whose reads still fail with DAMAGED" } else { "" };
                lines.push(format!("{server}: its journal has {found}{repair}{rewrite}"));
            }
        }
        lines.extend(self.unserved.iter().map(ToString::to_string));
        lines
    }
}

impl JournalHealth {
    fn new(server: &str, usage: JournalUsage) -> Self {
        let JournalUsage { damaged_values, damaged_files, repairs, scrub_passes, scrub_age_s, .. } = usage;
        let scrub_age_s = (scrub_passes > 0).then_some(scrub_age_s);
        Self { server: server.to_owned(), damaged_values, damaged_files, repairs, scrub_passes, scrub_age_s }
    }

    fn last_scrub(&self) -> String {
        match self.scrub_age_s {
            Some(age) => format!("{} {} ago", self.server, format::uptime(Duration::from_secs(age))),
            None => format!("{} none yet", self.server),
        }
    }
}

impl fmt::Display for Unserved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stars: Vec<String> = self.stars.iter().map(u16::to_string).collect();
        let (noun, verb) = if stars.len() == 1 { ("star", "is") } else { ("stars", "are") };
        write!(f, "{noun} {} {verb} not served: {}", stars.join(" "), self.reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_repairs_and_scrub_passes_are_shown_by_server() {
        let damaged =
            JournalUsage { damaged_values: 2, repairs: 3, scrub_passes: 1, scrub_age_s: 61, ..JournalUsage::default() };
        let journals = vec![JournalHealth::new("a", JournalUsage::default()), JournalHealth::new("b", damaged)];
        let damage = Damage { unserved: Vec::new(), journals };
        let lines = damage.lines(true);
        assert_eq!(damage.lines(false), lines[1..]);
        assert_eq!(lines.len(), 3, "{lines:?}");
        assert_eq!(lines[0], "last check of the journal: a none yet, b 1m 1s ago");
        assert!(lines[1].starts_with("b: repairs since it started: 3."), "{lines:?}");
        assert!(lines[2].starts_with("b: its journal has 2 damaged values and 0 damaged files."), "{lines:?}");
    }
}
