//! A learner's waits for its own key index: before it offers its objects, and before it applies a part.

use bytes::Bytes;
use star_core::{
    collections::Set,
    key::Key,
    protocol::Effects,
    replication::catch_up::Since,
    store::{Availability, KeyScan, Store},
};

use crate::{
    cold_keys::{fetch_key, fetch_scan, has_cold_keys, worse},
    context::Context,
    message::{Changes, Message},
    replica::Replica,
};

/// What waits for the disk.
#[derive(Debug)]
pub(super) enum Deferred {
    /// A request of the scan, with its number.
    Request(u64, Since),
    Part(Box<DeferredPart>),
}

#[derive(Debug)]
pub(super) struct DeferredPart {
    pub(super) ask: u64,
    pub(super) changes: Changes,
    pub(super) values: Bytes,
    /// The number of its keys that have been in memory.
    pub(super) fetched: usize,
}

impl Replica {
    /// Starts to read this server's own keys behind a position of the scan: those that it offers, and that the part may remove.
    pub(super) fn fetch_own_keys<S: Store, E: Effects<Message>>(
        &self,
        cx: &Context<'_, S, E>,
        after: Option<&str>,
    ) -> Availability {
        fetch_scan(cx.store, || KeyScan::of_star(self.star, "", after, 2 * cx.config.part_entries))
    }

    /// Returns a part once the keys that it replaces or removes are in memory. Until then it is kept, or requested again.
    pub(super) fn with_own_keys<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        request: &Since,
        mut part: DeferredPart,
    ) -> Option<DeferredPart> {
        let Some(index) = cx.store.key_index() else { return Some(part) };
        let availability = match request {
            // Only flushes of the index free the memory of changed keys.
            _ if index.awaits_checkpoint() => Availability::Pending,
            Since::Objects { after, .. } => self.fetch_own_keys(cx, after.as_deref()),
            Since::Writes { .. } => {
                let rest = part.changes.objects[part.fetched..].iter();
                let all: Vec<Availability> = rest.map(|changed| fetch_key(cx.store, &changed.key, false)).collect();
                part.fetched += all.iter().take_while(|one| **one == Availability::Ready).count();
                all.into_iter().fold(Availability::Ready, worse)
            }
        };
        match (availability, request) {
            (Availability::Pending, _) => self.copy.transfer.deferred = Some(Deferred::Part(Box::new(part))),
            (Availability::Ready, Since::Objects { after, .. })
                if self.remove_surplus(cx, after.as_deref(), &part.changes) =>
            {
                self.copy.join.count_part();
                self.ask_for_changes(cx);
            }
            (Availability::Ready, _) => return Some(part),
            // The copy starts again at the next tick.
            _ => {}
        }
        None
    }

    /// Removes some of the keys that a part of the scan lacks, if they are too many for one step. Returns whether they are.
    fn remove_surplus<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        after: Option<&str>,
        part: &Changes,
    ) -> bool {
        if !has_cold_keys(cx.store, self.star) {
            return false;
        }
        let end = if let Since::Objects { after: end, .. } = &part.next { end.as_deref() } else { None };
        let fetched = 2 * cx.config.part_entries;
        let mut keys = Vec::new();
        cx.store.list(self.star, "", after, &mut |key| {
            let is_in_range = end.is_none_or(|end| key <= end);
            keys.extend(is_in_range.then(|| Key::new(key)));
            is_in_range && keys.len() < fetched
        });
        let named: Set<&Key> = part.objects.iter().map(|changed| &changed.key).collect();
        if keys.len() < fetched || keys.iter().all(|key| named.contains(key)) {
            return false;
        }
        self.record_copy_start(cx);
        self.copy.catch_up.goal = self.copy.catch_up.goal.max(part.committed);
        keys.iter().filter(|key| !named.contains(key)).for_each(|key| cx.store.remove(key, false));
        true
    }

    /// Continues the request or the part that waits for the disk.
    pub(crate) fn continue_catch_up<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        match self.copy.transfer.deferred.take() {
            Some(Deferred::Request(ask, since)) if self.open_request(cx.me(), ask).is_some() => {
                self.send_request(cx, ask, since);
            }
            Some(Deferred::Part(part)) => self.on_part(cx, *part),
            _ => {}
        }
    }
}
