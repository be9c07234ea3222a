//! Decides when a server may briefly delay sending new writes (*linger*, like Nagle's algorithm), so that the writes of several clients
//! share one message to each peer.
//!
//! Lingering keeps the turn (one pass of the event loop) open. While earlier writes are in flight, other servers will answer soon, and
//! their answer ends the turn. A lone write never waits.

/// The number of new writes at which a turn stops lingering.
const BATCH: usize = 32;

/// Counts the writes of this server's own clients.
#[derive(Debug, Default)]
pub(crate) struct Linger {
    /// Writes that are neither committed nor dropped.
    pub(crate) unfinished: usize,
    /// Writes that began in this turn.
    new: usize,
    /// Whether this turn had a commit, or an input other than a client's request. Clients or peers wait for the results of those.
    is_urgent: bool,
}

impl Linger {
    pub(crate) fn begin_write(&mut self) {
        self.unfinished += 1;
        self.new += 1;
    }

    pub(crate) fn finish_write(&mut self) {
        self.unfinished -= 1;
    }

    pub(crate) fn has_concurrent_writes(&self) -> bool {
        self.unfinished > 1
    }

    pub(crate) fn record_input(&mut self, is_request: bool) {
        self.is_urgent |= !is_request;
    }

    /// Prevents lingering after a commit: the end of the turn records commits in the store, and their replies must not be sent before that.
    /// A request alone commits something only in a star without other members.
    pub(crate) fn record_commit(&mut self) {
        self.is_urgent = true;
    }

    pub(crate) fn end_turn(&mut self) {
        self.new = 0;
        self.is_urgent = false;
    }

    /// Whether the turn may stay open. That takes at least `in_flight_min` unfinished writes of earlier turns.
    pub(crate) fn is_allowed(&self, in_flight_min: usize) -> bool {
        !self.is_urgent && (1..BATCH).contains(&self.new) && self.unfinished.saturating_sub(self.new) >= in_flight_min
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(in_flight: usize, new: usize) -> Linger {
        let mut linger = Linger::default();
        (0..in_flight).for_each(|_| linger.begin_write());
        linger.record_input(false);
        linger.end_turn();
        (0..new).for_each(|_| linger.begin_write());
        linger
    }

    #[test]
    fn only_few_new_writes_behind_many_in_flight_wait() {
        assert!(with(8, 1).is_allowed(8) && with(8, BATCH - 1).is_allowed(8));
        for (in_flight, new) in [(0, 1), (7, 20), (8, 0), (100, BATCH)] {
            assert!(!with(in_flight, new).is_allowed(8), "{in_flight} in flight, {new} new");
        }
    }

    #[test]
    fn a_commit_ends_the_turn() {
        let mut linger = with(8, 1);
        linger.record_commit();
        assert!(!linger.is_allowed(8));
    }

    #[test]
    fn other_servers_never_wait_for_a_turn_that_lingers() {
        let mut linger = with(8, 1);
        linger.record_input(false);
        linger.record_input(true);
        assert!(!linger.is_allowed(8));
    }
}
