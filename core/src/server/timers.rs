//! The server's periodic tasks: ticks the protocol, samples CPU pressure, reports unreachable peers, and closes stalled connections.

use std::{collections::BTreeMap, rc::Rc, time::Duration};

use tokio::sync::watch;
use tracing::info;

use super::{Io, Shared, State, TickHook, cpu_pressure::SchedTimes};
use crate::{
    ids::ServerId,
    protocol::{Input, Load, Protocol, TICK_MS},
    time::Time,
};

/// Ticks the protocol, samples CPU pressure, and reports to the observer and the agent.
pub(super) async fn tick<P: Protocol + 'static>(
    shared: Rc<Shared<P>>,
    mut observer: Option<TickHook<P>>,
    reporter: Option<watch::Sender<BTreeMap<ServerId, Time>>>,
    recalls_reads: bool,
) {
    let mut timer = tokio::time::interval(Duration::from_millis(TICK_MS));
    timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut generation = shared.security.generation();
    loop {
        let late = timer.tick().await.elapsed();
        if std::mem::replace(&mut generation, shared.security.generation()) != generation {
            shared.with_io(Io::close_refused);
        }
        {
            let State { protocol, io, pressure, .. } = &mut *shared.state.borrow_mut();
            pressure.reads += io.offloaded.take_reads();
            pressure.late += late;
            if pressure.tick(shared.clock.now(), SchedTimes::of_this_thread) {
                let round_trips = if pressure.is_busy { io.round_trips() } else { Vec::new() };
                protocol.observe_load(&Load { is_busy: pressure.is_busy, round_trips });
            }
            if protocol.uses_ring() {
                io.record_ring_time(Duration::from_millis(TICK_MS) + late);
            }
            io.batches_responses = pressure.is_starved;
            io.offloaded.recall(recalls_reads && pressure.is_starved);
        }
        shared.step(Input::Tick);
        if let Some(observe) = &mut observer {
            observe(&mut shared.state.borrow_mut().protocol);
        }
        if let Some(reporter) = &reporter {
            let cut = shared.state.borrow().reach.cut(shared.clock.now());
            reporter.send_if_modified(|known| std::mem::replace(known, cut) != *known);
        }
    }
}

/// Closes connections with a stalled frame, unread responses or no key, and samples the metrics. Runs once a second.
pub(super) async fn expire_connections<P: Protocol + 'static>(shared: Rc<Shared<P>>) {
    let mut timer = tokio::time::interval(Duration::from_secs(1));
    loop {
        timer.tick().await;
        let age_max_s = shared.limits.partial_age_max.as_secs() as u32;
        shared.with_io(|io| {
            io.sample_metrics();
            io.look_after_unread();
            io.close_unauthenticated();
            for id in io.ids() {
                let Some(connection) = io.get(id).filter(|connection| connection.partial_bytes > 0) else { continue };
                connection.partial_age_s += 1;
                if connection.partial_age_s > age_max_s {
                    info!(
                        "closing a connection: a frame stayed incomplete for {age_max_s} s ([limits] \
                         partial_age_ms_max)"
                    );
                    io.close(id);
                }
            }
        });
    }
}
