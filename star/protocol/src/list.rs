//! Lists of keys: every star is read at one point that is not before the list was asked for.

use std::collections::BTreeSet;

use star_core::{
    error::ErrorCode,
    ids::StarId,
    message::ResponseBody,
    protocol::Effects,
    replication::lists::{List, ListKind},
    store::{Availability, Store},
};

use super::{
    cold_keys::{IndexBug, fetch_scan, index_damaged_since},
    message::Message,
    node::StarNode,
    replica::{Replica, Waiter},
};

impl Replica {
    /// The last change under way to a key that begins with `prefix`, if there is any; the list waits for it.
    fn last_change_under(&self, prefix: &str) -> Option<star_core::Seq> {
        self.dirty.iter().filter(|(key, _)| key.as_str().starts_with(prefix)).map(|(_, dirty)| dirty.last).max()
    }
}

impl<S: Store> StarNode<S> {
    /// Answers a list once the writes that are under way now are committed.
    pub(crate) fn begin_list(&mut self, list: List) {
        let number = self.shared.lists.next_number();
        let mut waits_for = BTreeSet::new();
        // Else it is refused at once: this server need not know what was written before.
        let serves_all = list.stars.iter().all(|star| self.replicas[usize::from(star.0)].serves(self.config.me));
        for star in list.stars.iter().filter(|_| serves_all) {
            let replica = &mut self.replicas[usize::from(star.0)];
            // An uncommitted write may be the one that removes an expired object.
            let may_wait =
                self.store.catalog(*star).has_deadlines() || replica.promised(&self.config) > replica.order.committed();
            if may_wait && let Some(seq) = replica.last_change_under(&list.prefix) {
                replica.touch(&mut self.shared);
                replica.leader_link.ask_for_commits(self.shared.now);
                replica.wait(seq, Waiter::List(number));
                waits_for.insert(replica.star);
            }
        }
        self.shared.lists.open(number, list, waits_for);
    }

    /// Answers the lists that wait for nothing any more.
    #[inline]
    pub(crate) fn finish_lists<E: Effects<Message>>(&mut self, effects: &mut E) {
        while let Some(list) = self.shared.lists.next_ready() {
            self.answer_list(effects, list);
        }
    }

    #[inline(never)]
    fn answer_list<E: Effects<Message>>(&mut self, effects: &mut E, list: List) {
        let mut refusal = list.stars.iter().find_map(|star| {
            let (replica, cx) = self.parts(star.0.into(), effects);
            replica.refuse_service(&cx)
        });
        if let Some(ResponseBody::Error(failure)) = &mut refusal
            && failure.code == ErrorCode::NotServing
        {
            failure.message.push_str(&self.say_what_can_be_listed(&list));
        }
        if let Some(refusal) = refusal {
            return effects.reply(list.token, &refusal, &[]);
        }
        match fetch_scan(&self.store, || list.scan()) {
            Availability::Ready => {}
            _ if self.config.has_bug(IndexBug::ListWithoutKeys) => {}
            Availability::Pending => return self.shared.lists.wait_for_disk(list),
            Availability::Damaged => {
                let is_damaged = |star: &&StarId| index_damaged_since(&self.store, **star).is_some();
                let star = list.stars.iter().find(is_damaged).map_or(0, |star| usize::from(star.0));
                let (replica, cx) = self.parts(star, effects);
                let error = replica.index_damage_error(&cx);
                return effects.reply(list.token, &error, &[]);
            }
        }
        if matches!(list.kind, ListKind::Delete) {
            return self.delete_listed(effects, &list);
        }
        effects.reply(list.token, &list.page(&self.store), &[]);
    }

    /// For whoever asked for more stars than this server serves.
    fn say_what_can_be_listed(&self, list: &List) -> String {
        let served = list.stars.iter().filter(|star| self.replicas[usize::from(star.0)].serves(self.config.me));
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
}
