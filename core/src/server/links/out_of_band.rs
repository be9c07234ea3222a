//! A link's second connection, for small messages that must not wait behind large ones. It is dialed when the first of them is sent.

use std::{cell::Cell, convert::Infallible, rc::Rc};

use tokio::sync::Notify;
use tracing::debug;

use super::{BACKOFF_MAX, Link, dial_peer};
use crate::{
    ids::ServerId,
    message::frame::FrameKind,
    protocol::Protocol,
    security::{Credentials, Purpose},
    server::{ConnectionId, Io, Shared, connection},
};

/// The id of a hello on such a connection. The receiver's link must not move there.
pub(in crate::server) const OUT_OF_BAND_TICKET: u64 = u64::MAX;

/// The out-of-band connection of one link.
#[derive(Debug, Default)]
pub(in crate::server) struct OutOfBand {
    connection: Cell<Option<ConnectionId>>,
    is_wanted: Notify,
}

impl OutOfBand {
    pub(in crate::server) fn close(&self, io: &mut Io) {
        if let Some(id) = self.connection.take() {
            io.close(id);
        }
    }

    fn open_connection(&self, io: &mut Io) -> Option<ConnectionId> {
        self.connection.get().filter(|id| io.get(*id).is_some_and(|connection| !connection.is_closing))
    }

    /// Returns the connection for an out-of-band message. That is the link's `main` one, until the second one is open.
    pub(in crate::server) fn connection_or(&self, main: ConnectionId, io: &mut Io) -> ConnectionId {
        self.open_connection(io).unwrap_or_else(|| {
            self.is_wanted.notify_one();
            main
        })
    }
}

/// Dials the connection whenever a message has found none.
pub(super) async fn dial_on_demand<P: Protocol + 'static>(
    shared: &Rc<Shared<P>>,
    link: &Link,
    addr: &str,
    hello: &[u8],
) -> Infallible {
    let credentials = Credentials::server(&shared.security).with_purpose(Purpose::Peer);
    loop {
        link.out_of_band.is_wanted.notified().await;
        if shared.with_io(|io| link.out_of_band.open_connection(io)).is_some() {
            continue;
        }
        match dial_peer(addr, &credentials).await {
            Ok(stream) => {
                let id = connection::dialed(shared, stream);
                link.out_of_band.connection.set(Some(id));
                shared.with_io(|io| {
                    // Otherwise it would count as a silent client's.
                    if let Some(connection) = io.get(id) {
                        connection.peer = Some(link.to);
                    }
                    io.close_if_refused(id);
                    io.send_frame(id, FrameKind::Hello, OUT_OF_BAND_TICKET, hello);
                });
            }
            Err(error) => debug!(server = %link.to, addr, %error, "cannot open a second connection to a peer"),
        }
        tokio::time::sleep(BACKOFF_MAX).await;
    }
}
