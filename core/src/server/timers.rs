//! What a server does at regular times.

use std::{collections::BTreeMap, rc::Rc, time::Duration};

use tokio::sync::watch;
use tracing::info;

use super::{Observer, Shared, State, pressure::Times};
use crate::{
    ids::ServerId,
    protocol::{Input, Protocol, TICK_MS},
    time::Time,
};

pub(super) async fn tick<P: Protocol + 'static>(
    shared: Rc<Shared<P>>,
    mut observer: Option<Observer<P>>,
    reporter: Option<watch::Sender<BTreeMap<ServerId, Time>>>,
    recalls_reads: bool,
) {
    let mut timer = tokio::time::interval(Duration::from_millis(TICK_MS));
    timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        timer.tick().await;
        shared.step(Input::Tick);
        {
            let State { io, pressure, .. } = &mut *shared.state.borrow_mut();
            pressure.reads += io.away.take_reads();
            pressure.tick(shared.clock.now(), Times::of_this_thread);
            io.gathers_answers = pressure.is_crowded;
            io.away.recall(recalls_reads && pressure.is_crowded);
        }
        if let Some(observe) = &mut observer {
            observe(&shared.state.borrow().protocol);
        }
        if let Some(reporter) = &reporter {
            let cut = shared.state.borrow().reach.cut(shared.clock.now());
            reporter.send_if_modified(|known| std::mem::replace(known, cut) != *known);
        }
    }
}

/// Once a second: closes connections whose frame does not become whole.
pub(super) async fn look_after_connections<P: Protocol + 'static>(shared: Rc<Shared<P>>) {
    let mut timer = tokio::time::interval(Duration::from_secs(1));
    loop {
        timer.tick().await;
        let age_max_s = shared.limits.partial_age_max.as_secs() as u32;
        shared.with_io(|io| {
            io.look_after_unread();
            for id in io.ids() {
                let Some(connection) = io.get(id).filter(|connection| connection.partial_bytes > 0) else { continue };
                connection.partial_age_s += 1;
                if connection.partial_age_s > age_max_s {
                    info!("closing a connection that began a frame and did not end it within {age_max_s} s");
                    io.close(id);
                }
            }
        });
    }
}
