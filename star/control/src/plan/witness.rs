//! The rules for witnesses, which vote in the control plane and hold no star: when a server may become one, and how plans ignore them.

use std::collections::BTreeSet;

use star_core::ids::{Epoch, Incarnation, ServerId};

use super::named;
use crate::view::{ClusterState, ServerRecord, Standing, View};

/// Why a server cannot become a witness.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CannotBeWitness {
    /// The server of this name may have objects that the cluster needs.
    #[error(
        "server {0} may hold objects, so it cannot become a witness, and its data was kept. Start it without `witness = true`, and run \
         `star server drain {0}` first; if it is lost, run `star server remove {0}`"
    )]
    NotDrained(String),
    /// The server of this name is drained, but the servers that remain have damage.
    #[error(
        "server {0} may have the last intact copy of data that is damaged on the other servers, so it cannot become a witness. Start it \
         without `witness = true`, and wait until `star status` shows no damage"
    )]
    LastCopy(String),
}

/// Checks that the server `name` may register as a witness.
///
/// A server that is one already always may: the cluster may need its vote.
pub fn check_witness(state: &ClusterState, name: &str) -> Result<(), CannotBeWitness> {
    let known = state.present().find(|server| server.name == name);
    if known.is_some_and(ServerRecord::is_witness) {
        return Ok(());
    }
    // A disaster recovery adds a record without an incarnation for a survivor that its document lacks.
    let Some(known) = known.filter(|server| server.incarnation != Incarnation::default()) else { return Ok(()) };
    let threads = state.meant_by(known.id);
    let does_without = |view: &View| {
        let mut involved = named(view).chain(view.last_holders.iter().copied());
        !view.members.is_empty() && !involved.any(|id| threads.contains(&id))
    };
    let is_drained = known.standing == Standing::Draining && state.stars.iter().all(does_without);
    if is_drained && !state.shards_relying_on(known.id, |_| true).is_empty() {
        Err(CannotBeWitness::LastCopy(name.to_owned()))
    } else if is_drained || state.stars.iter().all(|view| view.founded == Epoch(0)) {
        Ok(())
    } else {
        Err(CannotBeWitness::NotDrained(name.to_owned()))
    }
}

/// Completes the registration of witness `id`. If it was an ordinary server `before`, its drain ends, and its further write threads go.
pub(crate) fn register_witness(before: &ClusterState, after: &mut ClusterState, id: ServerId) {
    if !before.is_witness(id) {
        for thread in after.meant_by(id) {
            after.servers[usize::from(thread.0)].standing =
                if thread == id { Standing::Active } else { Standing::Removed };
        }
    }
    let record = &mut after.servers[usize::from(id.0)];
    record.set_impairments([]);
    record.witness = true;
}

/// Returns the servers of `alive` that a plan counts, which are all but the witnesses.
///
/// A witness that is a member all the same counts as alive, so that it is asked to leave.
pub(crate) fn without_witnesses(state: &ClusterState, alive: &BTreeSet<ServerId>) -> BTreeSet<ServerId> {
    let is_member = |id: ServerId| state.stars.iter().any(|view| view.is_member(id));
    alive.iter().copied().filter(|id| !state.is_witness(*id) || is_member(*id)).collect()
}

#[cfg(test)]
mod tests;
