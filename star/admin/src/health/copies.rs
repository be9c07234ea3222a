//! Finds the shards whose writes have too few copies.

use std::collections::BTreeSet;

use star_core::{ServerId, ServerRecord, StarId, View, status::list};

use super::{Problem, ProblemKind, cluster::Cluster, text::stars_are};

/// Returns the problem of served shards that refuse writes.
pub(super) fn below_minimum(cluster: &Cluster<'_>) -> Option<Problem> {
    let state = cluster.state?;
    let is_short = |view: &&View| state.lacks_copies(view) && !cluster.replicas(view).is_empty();
    let views: Vec<&View> = state.stars.iter().filter(is_short).collect();
    let stars: Vec<StarId> = views.iter().map(|view| view.star).collect();
    if stars.is_empty() {
        return None;
    }
    let is_joining = |id: &ServerId| views.iter().any(|view| view.learners.contains(id) || view.joining.contains(id));
    let is_missing =
        |id: &ServerId| views.iter().any(|view| !view.members.iter().any(|it| state.share_machine(*it, *id)));
    let names = |is_meant: &dyn Fn(&ServerId) -> bool| -> BTreeSet<&str> {
        state.data_servers().filter(|server| is_meant(&server.id)).map(ServerRecord::machine_name).collect()
    };
    let step = match (names(&is_joining), names(&is_missing)) {
        (joining, _) if !joining.is_empty() => format!("wait for the copy to {}", list(joining)),
        (_, missing) if missing.is_empty() => "add a server".to_owned(),
        (_, missing) => format!("start or repair {}, or add a server", list(missing)),
    };
    let subject = stars_are(&stars, state.stars.len());
    let cause = format!("{subject} below the minimum of {} copies, so writes fail", state.min_copies);
    let action = format!("{step}. `star server settings --min-copies 1` accepts writes on one disk");
    Some(Problem::new(ProblemKind::BelowMinCopies, &[], cause, action))
}

/// Returns advice if shards acknowledge writes on one disk, because their other members have left.
pub(super) fn one_copy(cluster: &Cluster<'_>) -> Option<Problem> {
    let state = cluster.state.filter(|state| state.min_copies <= 1)?;
    let is_absent = |server: &ServerRecord| !cluster.is_drained(server) && cluster.memberships(server) == 0;
    let is_alone = |view: &&View| state.machines(view.holders()) == 1 && !cluster.replicas(view).is_empty();
    let stars: Vec<StarId> = state.stars.iter().filter(is_alone).map(|view| view.star).collect();
    let is_impaired = |server: &ServerRecord| !cluster.is_alive(server) || !state.is_active(server.id);
    let has_lost_server = state.data_servers().any(|server| is_absent(server) && is_impaired(server));
    (has_lost_server && !stars.is_empty()).then(|| {
        let subject = stars_are(&stars, state.stars.len());
        let cause = format!("{subject} accepting writes with only one copy, which the loss of that disk would lose");
        let action = "bring the other servers back. `star server settings --min-copies 2` refuses such writes";
        Problem::new(ProblemKind::OneCopy, &[], cause, action)
    })
}
