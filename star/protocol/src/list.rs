//! Lists of keys: every star is read at one point that is not before the list was asked for.

use std::collections::BTreeSet;

use star_types::{error::ErrorCode, ids::ServerId, message::ResponseBody, replication::lists::List, store::Store};

use crate::{
    config::NodeConfig,
    context::{Context, Io, Shared},
    read::Waiter,
    replica::Replica,
};

/// Answers a list once the writes that are under way now are committed.
pub(crate) fn begin_list(
    list: List,
    replicas: &mut [Replica],
    config: &NodeConfig,
    store: &impl Store,
    shared: &mut Shared,
) {
    let number = shared.lists.next_number();
    let mut waits_for = BTreeSet::new();
    // Else it is refused at once: this server need not know what was written before.
    let serves_all = list.stars.iter().all(|star| replicas[usize::from(star.0)].serves(config.me));
    for star in list.stars.iter().filter(|_| serves_all) {
        let replica = &mut replicas[usize::from(star.0)];
        // An uncommitted write may be the one that removes an expired object.
        let may_wait = store.catalog(*star).has_deadlines() || replica.promised(config) > replica.order.committed();
        if may_wait && let Some(seq) = replica.last_change_under(&list.prefix) {
            replica.touch(shared);
            replica.leader_link.ask_for_commits(shared.now);
            replica.reads.wait(seq, Waiter::List(number));
            waits_for.insert(replica.star);
        }
    }
    shared.lists.open(number, list, waits_for);
}

/// Refuses a list if this server may not answer reads of one of its stars.
pub(crate) fn refuse_list(
    list: &List,
    replicas: &mut [Replica],
    cx: &mut Context<'_, impl Io>,
) -> Option<ResponseBody> {
    let mut refusal =
        list.stars.iter().find_map(|star| cx.touch(&mut replicas[usize::from(star.0)]).view.refuse_service(cx))?;
    if let ResponseBody::Error(failure) = &mut refusal
        && failure.code == ErrorCode::NotServing
    {
        failure.message.push_str(&say_what_can_be_listed(list, replicas, cx.me()));
    }
    Some(refusal)
}

/// For whoever asked for more stars than this server serves.
fn say_what_can_be_listed(list: &List, replicas: &[Replica], me: ServerId) -> String {
    let served = list.stars.iter().filter(|star| replicas[usize::from(star.0)].serves(me));
    let served: Vec<String> = served.map(ToString::to_string).collect();
    if served.is_empty() {
        return String::new();
    }
    format!(
        ". This server can list stars {}: name them in `stars`, list the rest on the servers that STATUS shows \
             for them, and merge the results in key order",
        served.join(", ")
    )
}
