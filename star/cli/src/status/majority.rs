//! Detects from the servers' status responses that the embedded control plane has lost its majority.

use std::collections::BTreeSet;

use star_control::Standing;
use star_core::status::PlaneStatus;

use super::{ServerLine, states};

/// Returns the cause and the next step if no server has a lease and too few control-plane servers are reachable.
pub(crate) fn missing_majority(lines: &[ServerLine]) -> Option<String> {
    let has_lease = lines.iter().filter_map(|line| line.own.as_ref()).any(|own| own.lease_ms > 0);
    if has_lease || !lines.iter().filter_map(plane).any(|plane| plane.backend == "embedded") {
        return None;
    }
    let members = members(lines);
    let is_reachable = |name: &str| lines.iter().any(|line| line.name == name && line.own.is_some());
    let down: Vec<&str> = members.iter().copied().filter(|name| !is_reachable(name)).collect();
    let (total, reachable) = (members.len(), members.len() - down.len());
    let needed = (total / 2 + 1).saturating_sub(reachable);
    if needed == 0 || down.is_empty() {
        return None;
    }
    let start = if needed == 1 { down.join(" or ") } else { format!("{needed} of {}", down.join(", ")) };
    let verb = if reachable == 1 { "is" } else { "are" };
    Some(format!(
        "{reachable} of {total} control-plane servers {verb} reachable, and a majority is needed; start {start}"
    ))
}

fn plane(line: &ServerLine) -> Option<&PlaneStatus> {
    line.own.as_ref()?.plane.as_ref()
}

/// Returns the names of the control-plane servers.
///
/// Only the text of `PlaneError::Unreachable` lists them. Without it, every server counts unless it reports that it is only a client.
fn members(lines: &[ServerLine]) -> BTreeSet<&str> {
    let records = || states(lines).flat_map(|cluster| &cluster.servers).filter(|record| record.machine.is_empty());
    let listed = lines.iter().filter_map(plane).find_map(|plane| {
        let (_, rest) = plane.note.as_ref()?.split_once("the control plane at ")?;
        Some(rest.split_once(" is unavailable")?.0)
    });
    if let Some(addrs) = listed {
        let names = addrs.split(", ").map(|addr| records().find(|one| one.addr == addr).map_or(addr, |one| &one.name));
        return names.collect();
    }
    let is_client = |name: &str| {
        lines.iter().any(|line| line.name == name && plane(line).is_some_and(|plane| plane.role == "client"))
    };
    let current = records().filter(|record| record.standing != Standing::Removed);
    current.map(|record| record.name.as_str()).filter(|name| !is_client(name)).collect()
}
