//! The connections beyond `connections_max`. Such a *visitor* may ask for the status, or prove that it is a server.
//!
//! Visitors have slots of their own, so they take none from clients or servers.

use super::{Connection, ConnectionId, Io};
use crate::{
    error::{ErrorCode, Failure},
    security::Denial,
};

/// The most visitors at a time. A further one replaces another, so that a crowd of clients does not keep the status out.
const VISITORS_MAX: usize = 16;

/// A visitor is closed this many full seconds after its arrival, or after its last refused request.
const VISIT_SECONDS: u32 = 4;

/// What is known of a visitor.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::server) struct Visitor {
    age_s: u32,
    wants_slot: bool,
    /// Whether it has begun the handshake of a server.
    pub(in crate::server) may_be_server: bool,
}

impl Io {
    /// Makes a new connection a visitor.
    pub(in crate::server) fn add_visitor(&mut self, id: ConnectionId) {
        let visitors = self.connections.iter().flatten().filter(|one| one.visitor.is_some() && !one.is_closing);
        // A client goes before a server, and one that has had a response before one that waits. Then the oldest goes.
        let order = |one: &&Connection| {
            let is_client = one.visitor.is_some_and(|visitor| !visitor.may_be_server);
            (is_client, one.frames > 0, self.opened.wrapping_sub(one.id.number))
        };
        let is_full = visitors.clone().count() >= VISITORS_MAX;
        if let Some(replaced) = visitors.max_by_key(order).map(|one| one.id).filter(|_| is_full) {
            self.close(replaced);
        }
        if let Some(connection) = self.get(id) {
            connection.visitor = Some(Visitor::default());
        }
    }

    /// Fails if the connection is a visitor. It stays open, because a client cannot know the outcome of a write that a close cuts off.
    pub(in crate::server) fn refuse_visitor(&mut self, id: ConnectionId) -> Result<(), Denial> {
        let Some(visitor) = self.get(id).and_then(|connection| connection.visitor.as_mut()) else { return Ok(()) };
        (visitor.age_s, visitor.wants_slot) = (0, true);
        let text = format!(
            "all {} connections of this server are in use ([limits] connections_max). Close unused ones, or raise the limit",
            self.limits.connections_max
        );
        Err(Denial { failure: Failure::new(ErrorCode::Overloaded, text), ends_connection: false })
    }

    /// Once a second: gives free slots to the visitors that were refused, and closes those whose time is over.
    pub(in crate::server) fn review_visitors(&mut self) {
        for id in self.ids() {
            let Some(visitor) = self.get(id).and_then(|connection| connection.visitor.as_mut()) else { continue };
            visitor.age_s += 1;
            let Visitor { age_s, wants_slot, .. } = *visitor;
            if age_s > VISIT_SECONDS {
                self.close(id);
            } else if wants_slot
                && self.free_slot()
                && let Some(connection) = self.get(id)
            {
                connection.visitor = None;
            }
        }
    }

    /// Returns whether a slot is free. As for a new connection, a silent one gives way.
    fn free_slot(&mut self) -> bool {
        if let Some(silent) = self.longest_silent().filter(|_| self.staying() >= self.limits.connections_max) {
            self.close(silent);
        }
        self.staying() < self.limits.connections_max
    }
}
