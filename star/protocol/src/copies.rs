//! Describes a server's copies of stars (shards) to its host, which measures their sizes for the planner.

use star_core::{
    ServerId,
    space::{Copies, CopyRole},
    store::Store,
};

use crate::{node::StarNode, replica::Replica};

impl Replica {
    fn copy_role(&self, me: ServerId) -> CopyRole {
        if self.view.holders().any(|id| id == me) {
            CopyRole::Complete
        } else if !self.moved.is_partial {
            CopyRole::Outdated
        } else if self.view.learners.contains(&me) {
            CopyRole::Arriving
        } else {
            CopyRole::Abandoned
        }
    }
}

impl<S: Store> StarNode<S> {
    pub(crate) fn describe_copies(&mut self) -> Copies<'_, S> {
        Copies {
            store: &self.store,
            roles: self.replicas.iter().map(|replica| replica.copy_role(self.config.me)).collect(),
            bytes_per_second: self.config.copy_bytes_per_second,
            is_paused: &mut self.shared.copy_pace.is_paused,
        }
    }
}
