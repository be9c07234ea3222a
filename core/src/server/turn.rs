//! The one task that serves all established connections.
//!
//! A turn reads each ready socket once, steps the protocol through the frames, lets it end the turn, and writes once to each connection.

use std::{
    future::poll_fn,
    io,
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    io::{Interest, unix::AsyncFd},
    task::yield_now,
};

use super::{Io, Shared, State, connection, supervisor::assert_invariants};
use crate::{
    alarm::Alarm,
    protocol::{Effects, Protocol},
    time::Time,
};

/// The delay of [`Effects::broadcast_later`], if nothing else takes the same link.
const SENT_LATER_AFTER: Duration = Duration::from_millis(1);

/// After this time, a turn leaves the other ready connections to the next one. Responses, ticks and commands must not wait for thousands.
const TURN_MAX: Duration = Duration::from_millis(5);

const EVENTS_AT_A_TIME: usize = 256;

/// The edge-triggered epoll set of the established connections. Tokio watches only the set itself.
pub(super) struct Poller {
    set: AsyncFd<mio::Poll>,
    events: mio::Events,
}

impl Poller {
    #[allow(deprecated, reason = "its successor is unsafe, and this one is sound for a file that it owns")]
    pub(super) fn new() -> io::Result<Self> {
        let set = AsyncFd::with_interest(mio::Poll::new()?, Interest::READABLE)?;
        Ok(Self { set, events: mio::Events::with_capacity(EVENTS_AT_A_TIME) })
    }

    /// Returns a handle that adds and removes sockets.
    pub(super) fn registry(&self) -> io::Result<mio::Registry> {
        self.set.get_ref().registry().try_clone()
    }

    /// Passes all new events to `io`. Later ones wake the task.
    fn collect(&mut self, context: &mut Context<'_>, io: &mut Io) {
        while let Poll::Ready(ready) = self.set.poll_read_ready_mut(context) {
            let mut ready = ready.expect("the runtime outlives its tasks");
            match ready.get_inner_mut().poll(&mut self.events, Some(Duration::ZERO)) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                result => result.expect("a valid epoll set can be polled"),
            }
            self.events.iter().for_each(|event| io.on_event(event));
            if self.events.iter().count() < EVENTS_AT_A_TIME {
                ready.clear_ready();
            }
        }
    }

    /// Returns `Ready` once a turn has work.
    fn poll_work<P: Protocol>(&mut self, context: &mut Context<'_>, state: &mut State<P>) -> Poll<()> {
        self.collect(context, &mut state.io);
        if state.turn_is_due || state.io.has_work() {
            return Poll::Ready(());
        }
        state.turn_waker.clone_from(context.waker());
        Poll::Pending
    }
}

/// Runs turns until the task is aborted.
pub(super) async fn run_turns<P: Protocol + 'static>(shared: Rc<Shared<P>>, mut poller: Poller) {
    loop {
        poll_fn(|context| poller.poll_work(context, &mut shared.state.borrow_mut())).await;
        let began = serve_ready(&shared, &mut shared.state.borrow_mut());
        let now = shared.wait_for_lease().await;
        let ended = end_turn(&shared, now);
        let has_work = {
            let mut state = shared.state.borrow_mut();
            state.load.turn_time += ended.since(began.unwrap_or(now));
            state.io.has_work()
        };
        if has_work {
            yield_now().await;
        }
    }
}

/// Serves the connections that are ready, in the order in which they became so. Returns when the first frames were handled.
fn serve_ready<P: Protocol>(shared: &Shared<P>, state: &mut State<P>) -> Option<Time> {
    let mut began = None;
    for _ in 0..state.io.ready.len() {
        let Some(id) = state.io.ready.pop_front() else { break };
        let Some(now) = connection::serve(shared, state, id) else { continue };
        if now.since(*began.get_or_insert(now)) >= TURN_MAX || state.lease_wait.is_waiting {
            break;
        }
    }
    if began.is_some() {
        shared.resume_ticks(state);
    }
    began
}

/// Lets the protocol end the turn, writes to the sockets, and removes the closed connections. Returns the time after that.
pub(super) fn end_turn<P: Protocol + 'static>(shared: &Rc<Shared<P>>, now: Time) -> Time {
    let state = &mut *shared.state.borrow_mut();
    let State { protocol, local, io, .. } = state;
    protocol.end_turn(now, io);
    assert_invariants(protocol);
    if let Some(local) = local {
        local.end_turn(now, protocol, &mut |token, body| Effects::<P::Message>::reply(io, token, body, &[]));
    }
    io.flush();
    let ended = shared.clock.now();
    io.record_turn(ended);
    if io.has_deferred() && !std::mem::replace(&mut state.later_is_due, true) {
        shared.has_deferred.notify_one();
    }
    connection::remove_closed(shared, state);
    state.turn_is_due = false;
    ended
}

/// Sends the messages of [`Effects::broadcast_later`] that nothing else has taken along.
pub(super) async fn send_deferred<P: Protocol>(shared: Rc<Shared<P>>) {
    let mut alarm = Alarm::of_kernel();
    loop {
        shared.has_deferred.notified().await;
        let now = shared.clock.now();
        alarm.wait(now, now + SENT_LATER_AFTER).await;
        let state = &mut *shared.state.borrow_mut();
        state.later_is_due = false;
        state.io.schedule_deferred();
        if state.io.has_work() {
            shared.turn_due(state);
        }
    }
}
