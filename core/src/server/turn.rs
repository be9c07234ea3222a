//! The end of a turn: the protocol says its last, and one batch goes out on each connection.

use std::{rc::Rc, time::Duration};

use super::{Shared, State, supervisor::assert_invariants, yield_budget::YieldBudget};
use crate::{
    protocol::{Effects, Protocol},
    time::Time,
};

/// So long waits what may wait (see [`Effects::broadcast_later`]), if nothing else goes the same way: long beside what an
/// operation takes, so that a server is woken once for many, and short beside what people notice.
const SENT_LATER_AFTER: Duration = Duration::from_millis(1);

/// Ends each turn: once all tasks that were ready have run, the protocol says its last, and all is written.
pub(super) async fn end_turns<P: Protocol + 'static>(shared: Rc<Shared<P>>) {
    let mut yield_budget = YieldBudget::default();
    loop {
        shared.turn.notified().await;
        let now = shared.wait_for_lease().await;
        let state = shared.state.borrow();
        let uses_ring = state.protocol.uses_ring();
        let lingers = (state.pressure.is_busy || uses_ring) && !state.turn_must_end && state.protocol.may_linger();
        drop(state);
        if lingers {
            // On a ring the next batch ends the turn. A timer would put one more batch on the ring.
            flush(&shared, !uses_ring);
        } else {
            end_turn_at(&shared, now);
        }
        if should_yield(&shared.state.borrow()) {
            yield_budget.try_yield(shared.clock.now(), || {
                std::thread::yield_now();
                shared.clock.now()
            });
        }
    }
}

/// A yield makes batches larger, which it cannot do for a lone request.
fn should_yield<P>(state: &State<P>) -> bool {
    state.pressure.is_starved && state.io.under_way > 1
}

pub(super) fn end_turn<P: Protocol + 'static>(shared: &Rc<Shared<P>>) {
    end_turn_at(shared, shared.clock.now());
}

pub(super) fn end_turn_at<P: Protocol + 'static>(shared: &Rc<Shared<P>>, now: Time) {
    let mut state = shared.state.borrow_mut();
    let State { protocol, local, io, turn_must_end, .. } = &mut *state;
    *turn_must_end = false;
    protocol.end_turn(now, io);
    assert_invariants(protocol);
    if let Some(local) = local {
        local.end_turn(now, protocol, &mut |token, body| Effects::<P::Message>::reply(io, token, body, &[]));
    }
    drop(state);
    flush(shared, false);
}

/// Sends the messages that have waited, and ends the turn unless it waits for a ring's next batch.
fn on_timer<P: Protocol>(shared: &Shared<P>) {
    let mut state = shared.state.borrow_mut();
    state.later_is_due = false;
    state.io.schedule_deferred();
    state.turn_must_end |= !state.protocol.uses_ring();
    shared.wake_turn(&mut state);
}

/// Writes to the sockets, and sets the timer if it `needs_timer` or if messages wait for it.
fn flush<P: Protocol + 'static>(shared: &Rc<Shared<P>>, needs_timer: bool) {
    let mut state = shared.state.borrow_mut();
    let State { io, turn_is_due, later_is_due, .. } = &mut *state;
    *turn_is_due = false;
    if (needs_timer || io.has_deferred()) && !std::mem::replace(later_is_due, true) {
        let server = Rc::downgrade(shared);
        shared.supervisor.spawn(async move {
            tokio::time::sleep(SENT_LATER_AFTER).await;
            if let Some(shared) = server.upgrade() {
                on_timer(&shared);
            }
        });
    }
    for (id, stream) in io.flush() {
        // A client that reads nothing may keep this waiting for good: it must not keep the server.
        let server = Rc::downgrade(shared);
        shared.supervisor.spawn(async move {
            // If the socket is broken the next write says so.
            let _ = stream.writable().await;
            drop(stream);
            if let Some(shared) = server.upgrade() {
                shared.with_io(|io| io.unblock(id));
            }
        });
    }
}
