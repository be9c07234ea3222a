//! The one task that serves all established connections.
//!
//! A turn reads each ready socket once, steps the protocol through the frames, lets it end the turn, and writes once to each connection.

use std::{future::poll_fn, rc::Rc, task::Poll, time::Duration};

use tokio::task::yield_now;

use super::{Shared, State, connection, handler, poller::Poller, supervisor::assert_invariants};
use crate::{
    protocol::{Effects, Protocol},
    time::Time,
};

/// After this time, a turn leaves the other ready connections to the next one. Responses, ticks and commands must not wait for thousands.
const TURN_MAX: Duration = Duration::from_millis(5);

/// Runs turns until the task is aborted.
pub(super) async fn run_turns<P: Protocol + 'static>(shared: Rc<Shared<P>>, mut poller: Poller) {
    let mut ended = Time::ZERO;
    loop {
        if !block_for_work(&shared, &mut poller, ended) {
            if has_work(&shared, &mut shared.state.borrow_mut(), &poller) {
                yield_now().await;
            }
            poll_fn(|context| {
                let state = &mut *shared.state.borrow_mut();
                poller.collect(context, &mut state.io);
                if has_work(&shared, state, &poller) {
                    return Poll::Ready(());
                }
                state.turn_waker.clone_from(context.waker());
                Poll::Pending
            })
            .await;
        }
        let began = serve_ready(&shared, &mut shared.state.borrow_mut());
        let now = shared.wait_for_lease().await;
        ended = end_turn(&shared, now);
        let State { load, io, .. } = &mut *shared.state.borrow_mut();
        load.turn_time += ended.since(began.unwrap_or(now));
        poller.record_turn(io, began, ended);
    }
}

/// Waits for work without tokio, as long as the poller allows that. Returns whether there is some.
fn block_for_work<P: Protocol>(shared: &Shared<P>, poller: &mut Poller, mut now: Time) -> bool {
    let state = &mut *shared.state.borrow_mut();
    while poller.block(&mut state.io, now) {
        if has_work(shared, state, poller) {
            return true;
        }
        now = shared.clock.now();
    }
    false
}

fn has_work<P: Protocol>(shared: &Shared<P>, state: &mut State<P>, poller: &Poller) -> bool {
    if poller.take_turn_request() {
        state.ticks.has_background_work = true;
        state.turn_is_due = true;
        shared.resume_ticks(state);
    }
    state.turn_is_due || state.io.has_work()
}

/// Serves the connections that are ready, in the order in which they became so. Returns when the first frames were handled.
fn serve_ready<P: Protocol>(shared: &Shared<P>, state: &mut State<P>) -> Option<Time> {
    let mut began = None;
    for _ in 0..state.io.ready.len() {
        let Some(id) = state.io.ready.pop_front() else { break };
        let Some(now) = handler::serve(shared, state, id) else { continue };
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
    io.recorder.record_turn(ended);
    connection::remove_closed(shared, state);
    state.turn_is_due = false;
    ended
}
