//! What a server's agent asks of its node, and reports to the control plane.

use std::sync::Arc;

use star_core::{
    ClusterState,
    damage::CopyReport,
    ids::{Epoch, Incarnation, ServerId, StarId},
    protocol::{Hosted, StalledJoin},
    store::Store,
    time::Time,
    view::{Offer, Symptom},
};

use super::{
    catch_up::is_retry_due,
    cold_keys::index_damaged_since,
    node::{Control, StarNode},
    replica::Replica,
};

impl<S: Store + 'static> Hosted for StarNode<S> {
    type Store = S;

    fn joined(id: ServerId, incarnation: Incarnation) -> Control {
        Control::Joined { id, incarnation }
    }

    fn cluster(state: Arc<ClusterState>) -> Control {
        Control::Cluster(state)
    }

    fn lease(until: Time) -> Control {
        Control::Lease { until }
    }

    fn may_advance(&self) -> Vec<(StarId, Epoch)> {
        self.may_advance()
    }

    fn settled(&self) -> Vec<(StarId, Epoch)> {
        self.settled()
    }

    fn offers(&self) -> Option<Vec<Offer>> {
        Some(self.offers())
    }

    fn slow_links(&self) -> Vec<ServerId> {
        self.slow_links()
    }

    fn slow_peers(&self) -> Vec<(ServerId, Symptom)> {
        self.slow_peers()
    }

    fn disk_trouble(&self) -> Option<Time> {
        let is_member = || self.replicas.iter().any(|replica| replica.view.is_member(self.config.me));
        let retries = |since: Time| !self.store.has_disk_room() && !is_member() && is_retry_due(since, self.shared.now);
        // A member without memory for a stamped write blocks its star as a full disk does, and leaves in the same way.
        let stalled = || self.replicas.iter().filter_map(|replica| replica.stalled_since(self.shared.now)).min();
        self.store.disk_trouble().filter(|since| !retries(*since)).or_else(stalled)
    }

    fn copy_report(&self) -> CopyReport {
        let is_damaged =
            |replica: &&Replica| replica.scrub.is_outvoted || index_damaged_since(&self.store, replica.star).is_some();
        let memberships =
            self.replicas.iter().filter(is_damaged).filter(|replica| replica.view.is_member(self.config.me));
        let journal = self.store.journal_usage();
        CopyReport {
            damaged_copies: memberships.map(|replica| (replica.star, replica.view.epoch)).collect(),
            differing: self.replicas.iter().filter(|it| it.scrub.has_differences()).map(|it| it.star).collect(),
            has_damage: journal.is_some_and(|journal| journal.damaged_values + journal.damaged_files > 0),
            log_ends: journal.iter().flat_map(|_| &self.replicas).map(Replica::log_end).collect(),
        }
    }

    fn disk_capacity_bytes(&self) -> u64 {
        // A server whose disks have all failed is the smallest. 0 would mean that it has no size.
        self.store.storage().map_or(0, |storage| storage.capacity_bytes.max(storage.warnings().count() as u64))
    }

    fn copies(&mut self) -> Option<star_core::space::Copies<'_, S>> {
        Some(self.describe_copies())
    }

    fn stalled_joins(&self) -> Vec<StalledJoin> {
        self.timed_stalled_joins().into_iter().map(|(join, _)| join).collect()
    }

    fn failure(&self) -> Option<String> {
        self.failure()
    }

    fn set_replicas(&mut self, replicas: Option<usize>) {
        if let Some(policy) = &mut self.config.drop_policy {
            policy.replicas = replicas;
        }
    }

    fn into_store(self) -> S {
        self.into_store()
    }
}
