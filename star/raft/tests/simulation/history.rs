//! The clients of a simulation, and the checks of what they see.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use star_control::{Acquired, CasOutcome, ControlPlane, EmbeddedClient, Renewed, Revision};
use star_core::{Incarnation, Time};
use tokio::time::sleep;

const PAUSE: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct Events {
    /// The true time, which no member knows.
    pub(crate) now: Time,
    /// The revisions of all writes that have succeeded.
    pub(crate) writes: BTreeSet<Revision>,
    /// The latest revision that any client has written or read.
    latest: Revision,
    holders: u64,
    /// The last holder of the lease that all clients want, and until when it relies on that.
    lock: (u64, Time),
    pub(crate) violations: Vec<String>,
}

#[derive(Clone, Default)]
pub(crate) struct History(Arc<Mutex<Events>>);

impl History {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Events> {
        self.0.lock().expect("a lock")
    }

    /// Increments a document for ever. No read may be older than a finished operation, and no two writes may get one revision.
    pub(crate) async fn write(self, plane: EmbeddedClient) {
        loop {
            sleep(PAUSE).await;
            let latest = self.lock().latest;
            let Ok(found) = plane.get("counter").await else { continue };
            let read = found.map_or(Revision::ABSENT, |found| found.revision);
            {
                let mut events = self.lock();
                events.latest = events.latest.max(read);
                if read < latest {
                    events.violations.push(format!("a stale read: {read} after {latest}"));
                }
            }
            if let Ok(CasOutcome::Done(written)) = plane.compare_and_set("counter", read, Bytes::new(), &[]).await {
                let mut events = self.lock();
                events.latest = events.latest.max(written);
                if !events.writes.insert(written) {
                    events.violations.push(format!("two writes have revision {written}"));
                }
            }
        }
    }

    /// Competes for one lease, renews it for a while, and lets it expire. It may never have two holders.
    pub(crate) async fn compete(self, plane: EmbeddedClient, ttl: Duration) {
        loop {
            sleep(PAUSE).await;
            self.lock().holders += 1;
            let holder = self.lock().holders;
            for renewals in 0..4 {
                let sent = self.lock().now;
                let is_held = if renewals == 0 {
                    plane.acquire("lock", Incarnation(holder), ttl).await == Ok(Acquired::Held)
                } else {
                    plane.renew("lock", Incarnation(holder), ttl).await == Ok(Renewed::Held)
                };
                if !is_held {
                    break;
                }
                // The holder's margin.
                self.on_lease(holder, sent + ttl * 9 / 10);
                sleep(ttl / 3).await;
            }
        }
    }

    fn on_lease(&self, holder: u64, until: Time) {
        let mut events = self.lock();
        let (other, other_until) = events.lock;
        if until <= events.now {
            return;
        }
        if other != holder && other_until > events.now {
            events.violations.push(format!("{holder} got the lease of {other}, which lasts until {other_until}"));
        }
        events.lock = (holder, until);
    }
}
