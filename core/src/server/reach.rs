//! Which of the other servers this one can reach, by what its links show. Pure: time is an argument.
//!
//! A server that is slow is reached: its kernel takes connections and acknowledges bytes while its program has no time.
//! So a peer is unreachable only if its link is down, and an attempt to make it again has failed. A network that swallows
//! everything breaks the link first, by the limit on unacknowledged bytes (see [`super::links`]).

use std::{collections::BTreeMap, rc::Rc};

use tokio::sync::Notify;

use crate::{ids::ServerId, time::Time};

/// What the links to all other servers show.
#[derive(Debug, Default)]
pub(super) struct Reach {
    peers: BTreeMap<ServerId, Seen>,
}

#[derive(Debug, Default)]
struct Seen {
    /// When the first attempt began that failed, since the link was last up.
    failing_since: Option<Time>,
    /// Has the link made at once.
    redial: Rc<Notify>,
}

impl Reach {
    /// Looks at exactly these servers from now on.
    pub(super) fn set(&mut self, peers: impl Iterator<Item = ServerId>) {
        let mut before = std::mem::take(&mut self.peers);
        self.peers = peers.map(|id| (id, before.remove(&id).unwrap_or_default())).collect();
    }

    /// The link to a server is made.
    pub(super) fn linked(&mut self, id: ServerId) {
        if let Some(seen) = self.peers.get_mut(&id) {
            seen.failing_since = None;
        }
    }

    /// An attempt to make the link, which began at `began`, has failed.
    pub(super) fn failed(&mut self, id: ServerId, began: Time) {
        if let Some(seen) = self.peers.get_mut(&id) {
            seen.failing_since.get_or_insert(began);
        }
    }

    /// A server has connected to this one, so it can be reached: the link to it is worth an attempt at once.
    pub(super) fn greeted(&self, id: ServerId) {
        if let Some(seen) = self.peers.get(&id) {
            seen.redial.notify_one();
        }
    }

    /// What has the link to a server made at once.
    pub(super) fn redial(&self, id: ServerId) -> Rc<Notify> {
        self.peers.get(&id).map_or_default(|seen| Rc::clone(&seen.redial))
    }

    /// The servers that cannot be reached, and since when.
    pub(super) fn cut(&self) -> BTreeMap<ServerId, Time> {
        self.peers.iter().filter_map(|(id, seen)| Some((*id, seen.failing_since?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const A: ServerId = ServerId(1);
    const B: ServerId = ServerId(2);

    fn at(s: u64) -> Time {
        Time(s * 1_000_000_000)
    }

    fn reach() -> Reach {
        let mut reach = Reach::default();
        reach.set([A, B].into_iter());
        reach
    }

    #[test]
    fn only_an_attempt_that_fails_shows_that_a_server_cannot_be_reached() {
        let mut reach = reach();
        assert!(reach.cut().is_empty(), "whoever was not tried may be reachable");
        reach.failed(A, at(20));
        reach.failed(A, at(21));
        assert_eq!(reach.cut(), BTreeMap::from([(A, at(20))]));
        reach.linked(A);
        assert!(reach.cut().is_empty());
    }

    #[tokio::test]
    async fn a_server_that_greets_is_dialed_at_once() {
        let reach = reach();
        let (redial, other) = (reach.redial(A), reach.redial(B));
        reach.greeted(A);
        let waited = tokio::time::timeout(Duration::from_mins(1), redial.notified()).await;
        assert!(waited.is_ok(), "the wait for the next attempt is over");
        assert!(tokio::time::timeout(Duration::from_millis(20), other.notified()).await.is_err());
    }

    #[test]
    fn what_is_known_stays_known_when_others_come_and_go() {
        let mut reach = reach();
        reach.failed(A, at(20));
        reach.failed(B, at(20));
        reach.set([A, ServerId(3)].into_iter());
        assert_eq!(reach.cut(), BTreeMap::from([(A, at(20))]));
    }
}
