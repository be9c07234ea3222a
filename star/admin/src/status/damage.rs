//! The shards without members, and the damage, repairs and scrub passes of each server's journal (write-ahead log).

use std::time::Duration;

use serde_json::{Value, json};
use star_core::{StarId, store::JournalUsage};

use super::{ClusterStatus, newest};
use crate::format;

const NEVER_SERVED: &str = "no server has been assigned yet. Start the cluster's other servers";
const WAITING: &str = "the servers that last held the data are down or still recovering. Start those that are down";

/// Returns the field `unserved` of `star status --json`: the stars without members, grouped by the reason.
pub fn unserved(cluster: &ClusterStatus) -> Vec<Value> {
    let Some(state) = newest(&cluster.servers) else { return Vec::new() };
    let mut groups = Vec::<(String, bool, Vec<StarId>)>::new();
    for view in state.stars.iter().filter(|view| view.members.is_empty()) {
        let lost = view.is_lost();
        let reason = state.why_blocked(view).unwrap_or_else(|| if lost { WAITING } else { NEVER_SERVED }.into());
        match groups.iter_mut().find(|(known, ..)| *known == reason) {
            Some((.., stars)) => stars.push(view.star),
            None => groups.push((reason, lost, vec![view.star])),
        }
    }
    groups.iter().map(|(reason, lost, stars)| json!({"stars": stars, "lost": lost, "reason": reason})).collect()
}

fn usages(cluster: &ClusterStatus) -> impl Iterator<Item = (&str, JournalUsage)> {
    cluster.statuses().filter_map(|own| Some((own.name.as_str(), own.journal?)))
}

/// Returns the field `journals` of `star status --json`.
pub fn journals(cluster: &ClusterStatus) -> Vec<Value> {
    let entry = |(server, usage): (&str, JournalUsage)| {
        let mut entry = json!(usage);
        entry["server"] = json!(server);
        entry["scrub_age_s"] = json!((usage.scrub_passes > 0).then_some(usage.scrub_age_s));
        entry
    };
    usages(cluster).map(entry).collect()
}

/// Returns the numbers of repairs and of damaged values. A problem says what to do. The scrub passes are details.
pub fn lines(cluster: &ClusterStatus, has_details: bool) -> Vec<String> {
    let (mut passes, mut lines) = (Vec::new(), Vec::new());
    for (server, usage) in usages(cluster) {
        let age = format::uptime(Duration::from_secs(usage.scrub_age_s));
        passes.push(if usage.scrub_passes > 0 { format!("{server} {age} ago") } else { format!("{server} none yet") });
        if usage.repairs > 0 {
            lines.push(format!("{server}: repairs since it started: {}. Check its disk", usage.repairs));
        }
        if usage.damaged_values > 0 || usage.damaged_files > 0 {
            let values = format::counted(usage.damaged_values, "damaged value");
            let files = format::counted(usage.damaged_files, "damaged file");
            let rewrite =
                if usage.damaged_values > 0 { ". Rewrite objects whose reads still fail with DAMAGED" } else { "" };
            lines.push(format!("{server}: its journal has {values} and {files}{rewrite}"));
        }
    }
    if has_details && !passes.is_empty() {
        lines.insert(0, format!("last check of the journal: {}", passes.join(", ")));
    }
    lines
}

#[cfg(test)]
mod tests {
    use star_core::status::ServerStatus;

    use super::*;
    use crate::status::ServerLine;

    #[test]
    fn damage_repairs_and_scrub_passes_are_shown_by_server() {
        let damaged =
            JournalUsage { damaged_values: 2, repairs: 3, scrub_passes: 1, scrub_age_s: 61, ..JournalUsage::default() };
        let line = |name: &str, journal: JournalUsage| ServerLine {
            own: Some(ServerStatus { name: name.to_owned(), journal: Some(journal), ..ServerStatus::default() }),
            ..ServerLine::default()
        };
        let servers = vec![line("a", JournalUsage::default()), line("b", damaged)];
        let cluster = ClusterStatus { servers, ..ClusterStatus::default() };
        let all = lines(&cluster, true);
        assert_eq!(lines(&cluster, false), all[1..]);
        assert_eq!(all.len(), 3, "{all:?}");
        assert_eq!(all[0], "last check of the journal: a none yet, b 1m 1s ago");
        assert!(all[1].starts_with("b: repairs since it started: 3."), "{all:?}");
        assert!(all[2].starts_with("b: its journal has 2 damaged values and 0 damaged files."), "{all:?}");
        let entries = journals(&cluster);
        assert!(entries[0]["scrub_age_s"].is_null());
        assert!(entries[1]["server"] == "b" && entries[1]["repairs"] == 3 && entries[1]["scrub_age_s"] == 61);
    }
}
