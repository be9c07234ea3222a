//! A learner's waits for its own key index: before it offers its objects, and before it applies a part.

use star_core::{
    collections::Set,
    key::Key,
    replication::catch_up::Since,
    store::{Availability, KeyScan, Store},
};

use super::{Decision, Learner, Reply};
use crate::{
    catch_up::kept,
    cold_keys::{fetch_key, fetch_scan, has_cold_keys, worse},
    context::Facts,
    message::Changes,
};

/// What waits for the disk.
#[derive(Debug)]
pub(super) enum Deferred {
    /// A request of the scan, with its number.
    Request(u64, Since),
    Reply(Box<Reply>),
}

/// Starts to read this server's own keys behind a position of the scan: those that it offers, and that the part may remove.
pub(super) fn fetch_own_keys(facts: &Facts<'_, impl Store>, after: Option<&str>) -> Availability {
    fetch_scan(facts.store, || KeyScan::of_star(facts.star, "", after, 2 * facts.config.part_entries))
}

/// Returns some of the keys that a part of the scan lacks, if they are too many to remove in one step.
fn surplus(facts: &Facts<'_, impl Store>, after: Option<&str>, part: &Changes) -> Option<Vec<Key>> {
    if !has_cold_keys(facts.store, facts.star) {
        return None;
    }
    let end = kept::range_end(part);
    let fetched = 2 * facts.config.part_entries;
    let mut keys = Vec::new();
    facts.store.list(facts.star, "", after, &mut |key| {
        let is_in_range = end.is_none_or(|end| key <= end);
        keys.extend(is_in_range.then(|| Key::new(key)));
        is_in_range && keys.len() < fetched
    });
    let are_many = keys.len() >= fetched;
    let named: Set<&Key> = part.objects.iter().map(|changed| &changed.key).collect();
    keys.retain(|key| !named.contains(key));
    (are_many && !keys.is_empty()).then_some(keys)
}

impl Learner {
    /// Handles an accepted reply to `request` once the keys that it replaces or removes are in memory. Until then it is kept, or requested again.
    pub(crate) fn on_reply(
        &mut self,
        facts: &Facts<'_, impl Store>,
        request: &Since,
        mut reply: Reply,
    ) -> Option<Decision> {
        let Some(index) = facts.store.key_index() else { return self.take(facts, request, reply) };
        let availability = match request {
            // Only flushes of the index free the memory of changed keys.
            _ if index.awaits_checkpoint() => Availability::Pending,
            Since::Objects { after, .. } => fetch_own_keys(facts, after.as_deref()),
            Since::Writes { .. } => {
                let rest = reply.changes.objects[reply.fetched..].iter();
                let all: Vec<Availability> = rest.map(|changed| fetch_key(facts.store, &changed.key, false)).collect();
                reply.fetched += all.iter().take_while(|one| **one == Availability::Ready).count();
                all.into_iter().fold(Availability::Ready, worse)
            }
        };
        match (availability, request) {
            (Availability::Pending, _) => self.transfer.deferred = Some(Deferred::Reply(Box::new(reply))),
            (Availability::Ready, Since::Objects { after, .. })
                if let Some(keys) = surplus(facts, after.as_deref(), &reply.changes) =>
            {
                self.raise_goal(reply.changes.committed);
                self.join.count_part();
                return Some(Decision::RemoveSurplus(keys));
            }
            (Availability::Ready, _) => return self.take(facts, request, reply),
            // The copy starts again at the next tick.
            _ => {}
        }
        None
    }

    /// Continues the request or the reply that waits for the disk.
    pub(crate) fn resume(&mut self, facts: &Facts<'_, impl Store>) -> Option<Decision> {
        match self.transfer.deferred.take()? {
            Deferred::Request(number, since) => {
                self.open_request(facts, number)?;
                self.request(facts, number, since)
            }
            Deferred::Reply(reply) => Some(Decision::Retry(reply)),
        }
    }
}
