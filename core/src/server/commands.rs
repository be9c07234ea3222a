//! The command queue: how other threads reach a running server.

use std::{rc::Rc, sync::Arc};

use tokio::sync::mpsc;

use super::{Hello, OffloadedConnection, Peer, Shared, connection, io::Io, links, poller::Signals, turn};
use crate::{
    ids::ServerId,
    protocol::{Input, Protocol},
};

/// What the command queue carries.
pub(super) enum Command<P: Protocol> {
    Join(Hello),
    Input(Input<P::Message, P::Control>),
    Peers(Vec<Peer>),
    FailLink(ServerId, bool),
    TakeBack(Box<OffloadedConnection>),
    Stop,
}

/// The command queue's open end. Any thread may hold one.
pub struct Handle<P: Protocol> {
    pub(super) queue: mpsc::UnboundedSender<Command<P>>,
    pub(super) signals: Arc<Signals>,
}

impl<P: Protocol> Clone for Handle<P> {
    fn clone(&self) -> Self {
        Self { queue: self.queue.clone(), signals: Arc::clone(&self.signals) }
    }
}

impl<P: Protocol> std::fmt::Debug for Handle<P> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Handle").finish_non_exhaustive()
    }
}

impl<P: Protocol> Handle<P> {
    /// Says who the server is, now that it belongs to a cluster: from now on it takes messages of other servers, and may
    /// be told of them. Only the first time counts.
    pub fn join(&self, hello: Hello) {
        self.send(Command::Join(hello));
    }

    /// Hands an input to the protocol.
    pub fn input(&self, input: Input<P::Message, P::Control>) {
        self.send(Command::Input(input));
    }

    /// Has the protocol end a turn: something that it looks at then has changed.
    pub fn end_turn(&self) {
        self.signals.request_turn();
    }

    /// Says which servers there are (this one may be among them); links to others are dropped. Means nothing before
    /// [`Self::join`].
    pub fn set_peers(&self, peers: Vec<Peer>) {
        self.send(Command::Peers(peers));
    }

    /// Breaks the link to a server until [`Self::fix_link`]: nothing is sent to it, and nothing taken from it.
    pub fn fail_link(&self, to: ServerId) {
        self.send(Command::FailLink(to, true));
    }

    /// Mends a link that [`Self::fail_link`] broke.
    pub fn fix_link(&self, to: ServerId) {
        self.send(Command::FailLink(to, false));
    }

    /// Gives a client's connection back, which [`super::Server::hand_reads_to`] had handed on.
    pub fn take_back(&self, connection: OffloadedConnection) {
        self.send(Command::TakeBack(Box::new(connection)));
    }

    /// Ends the server once what waits has been written.
    pub fn stop(&self) {
        self.send(Command::Stop);
    }

    fn send(&self, command: Command<P>) {
        // A server that has ended needs no more commands.
        let _ = self.queue.send(command);
        self.signals.interrupt();
    }
}

/// Processes the command queue in batches until `Stop` arrives.
pub(super) async fn drain_queue<P: Protocol + 'static>(
    shared: &Rc<Shared<P>>,
    mut queue: mpsc::UnboundedReceiver<Command<P>>,
) {
    let mut links = links::Links::default();
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, 256).await > 0 {
        for command in batch.drain(..) {
            match command {
                Command::Join(hello) => {
                    shared.hello.get_or_init(|| hello);
                    shared.has_joined.notify_waiters();
                }
                Command::Input(input) => {
                    shared.step(input);
                    // A new lease ends the wait for it.
                    shared.must_wait_for_lease(shared.clock.now());
                }
                Command::Peers(mut peers) => {
                    let Some(hello) = shared.hello.get() else { continue };
                    peers.retain(|peer| peer.id != hello.server);
                    let mut state = shared.state.borrow_mut();
                    state.faults.learn(peers.iter());
                    state.reach.set(peers.iter().map(|peer| peer.id));
                    drop(state);
                    links.set(shared, peers);
                }
                Command::FailLink(to, failed) => shared.with_io(|io| io.fail_link(to, failed)),
                Command::TakeBack(connection) => connection::came_back(shared, *connection),
                Command::Stop => {
                    links::settle(shared).await;
                    // What was said to the other servers goes out before the links go, also what could have waited.
                    shared.with_io(Io::schedule_deferred);
                    turn::end_turn(shared, shared.clock.now());
                    return links.stop(shared).await;
                }
            }
        }
    }
}
