//! The mark of a witness in the cluster document. A witness votes in the control plane, and holds no star.
//!
//! [`ServerRecord`] is released and cannot gain a field, and released servers drop unknown ones. So a witness has two entries in
//! [`ServerRecord::unreachable`]. One is an id that no server has. The other is its own id, which keeps it out of all views.

use super::{ClusterState, ServerRecord};
use crate::ids::ServerId;

/// Registration never assigns this id.
const MARK: ServerId = ServerId(u16::MAX);

impl ServerRecord {
    /// Returns whether this server is a witness: it votes in the control plane, and holds no star.
    pub fn is_witness(&self) -> bool {
        self.unreachable.contains(&MARK)
    }

    /// Marks this server as a witness. Call it again after a change of its id.
    #[doc(hidden)]
    pub fn mark_as_witness(&mut self) {
        self.unreachable.extend([MARK, self.id]);
    }
}

impl ClusterState {
    /// Returns whether the server with this id is a [witness](ServerRecord::is_witness).
    pub fn is_witness(&self, id: ServerId) -> bool {
        self.server(id).is_some_and(ServerRecord::is_witness)
    }

    /// Returns the servers that may have objects: those that are neither removed nor witnesses.
    pub fn data_servers(&self) -> impl Iterator<Item = &ServerRecord> + Clone {
        self.present().filter(|server| !server.is_witness())
    }
}
