//! Closes connections that have lost their right to be open.

use super::{ConnectionId, Io, JSON_REQUEST};
use crate::{message::ResponseBody, server::connection::AUTHENTICATE_WITHIN};

impl Io {
    /// After a change of keys, certificates or mode: closes the links and the waiting clients that are refused now. Other clients get
    /// the reason with their next request.
    pub(in crate::server) fn close_refused(&mut self) {
        self.ids().into_iter().for_each(|id| self.close_if_refused(id));
    }

    pub(in crate::server) fn close_if_refused(&mut self, id: ConnectionId) {
        let Some(connection) = self.get(id).filter(|connection| !connection.is_closing) else { return };
        let Some(refusal) = connection.access.refusal() else { return };
        if connection.is_between_servers() || connection.greets {
            self.close(id);
        } else if connection.under_way > 0 {
            let body = ResponseBody::Error(connection.access.deny(refusal).failure);
            if connection.speaks_json {
                let request = connection.ordered.next_id().unwrap_or(JSON_REQUEST);
                self.respond(id.token(request), &body, &[]);
            }
            self.close(id);
        }
    }

    /// Once a second: closes the connections that have been refused for too long.
    pub(in crate::server) fn close_unauthenticated(&mut self) {
        for id in self.ids() {
            let Some(connection) = self.get(id) else { continue };
            connection.refused_s = if connection.access.refusal().is_some() { connection.refused_s + 1 } else { 0 };
            if u64::from(connection.refused_s) > AUTHENTICATE_WITHIN.as_secs() {
                self.close(id);
            }
        }
    }
}
