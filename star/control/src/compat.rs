//! Compatibility with older servers, which drop the fields that they do not know when they write the cluster document.

use crate::{
    plan::chronicled,
    view::{ClusterState, ServerRecord, Standing},
};

/// Restores the fields of a server's record that a server of an older release has dropped.
pub fn restore_dropped_fields(state: &ClusterState, me: &ServerRecord) -> Option<ClusterState> {
    let is_dropped = |record: &ServerRecord| {
        (&record.machine, &record.zone, record.level, record.durable) != (&me.machine, &me.zone, me.level, me.durable)
            // Another process was started under this name, and did not register.
            || record.returning.is_some()
    };
    if state.server(me.id).is_some_and(is_dropped) {
        let mut next = state.clone();
        let record = &mut next.servers[usize::from(me.id.0)];
        record.machine.clone_from(&me.machine);
        record.level = me.level;
        record.durable = me.durable;
        record.zone.clone_from(&me.zone);
        record.returning = None;
        return Some(next);
    }
    restore_journal_flag(state, me)
}

/// Restores the dropped `journals` flag of server `me`, once another server has that flag set.
///
/// A new epoch begins in each star that `me` leads: in the previous epoch, other members may have counted its stamps as acks.
fn restore_journal_flag(state: &ClusterState, me: &ServerRecord) -> Option<ClusterState> {
    let is_dropped = state.server(me.id).is_some_and(|record| !record.journals && record.standing == Standing::Active);
    if !me.journals || !is_dropped || !state.servers.iter().any(|other| other.journals) {
        return None;
    }
    let mut next = state.clone();
    next.servers[usize::from(me.id.0)].journals = true;
    next.stars.iter_mut().filter(|view| view.leader == me.id && view.is_member(me.id)).for_each(|view| {
        view.epoch = view.epoch.next();
    });
    Some(chronicled(state, next))
}
