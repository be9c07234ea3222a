//! Lists of keys: every star is read at one point that is not before the list was asked for.

use std::collections::BTreeSet;

use star_core::{
    admission::only_plain_objects,
    protocol::Effects,
    replication::lists::{List, ListKind},
    store::Objects,
};

use super::{message::Message, node::CraqNode, read::Waiter};

impl<S: Objects> CraqNode<S> {
    /// Answers a list once the tails have said what is committed, where they must be asked.
    pub(crate) fn begin_list<E: Effects<Message>>(&mut self, effects: &mut E, list: List) {
        if !matches!(list.kind, ListKind::Keys) {
            return effects.reply(list.token, &only_plain_objects(), &[]);
        }
        let number = self.shared.lists.next_number();
        let mut waits_for = BTreeSet::new();
        for star in &list.stars {
            let (replica, cx) = self.parts(star.0.into(), effects);
            if replica.list_must_ask(&cx, &list.prefix) {
                replica.readers.push(Waiter::List(number));
                waits_for.insert(replica.star);
            }
        }
        self.shared.lists.open(number, list, waits_for);
    }

    /// Answers the lists that wait for nothing any more.
    pub(crate) fn finish_lists<E: Effects<Message>>(&mut self, effects: &mut E) {
        while let Some(list) = self.shared.lists.next_ready() {
            let refusal = list.stars.iter().find_map(|star| {
                let (replica, cx) = self.parts(star.0.into(), effects);
                replica.refuse_service(&cx)
            });
            let answer = refusal.unwrap_or_else(|| list.page(&self.store));
            effects.reply(list.token, &answer, &[]);
        }
    }
}
