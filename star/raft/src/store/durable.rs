//! How far the log is on disk, for those whose word must not go out before that.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::sync::watch;

use crate::types::{LogId, StoreId, Vote};

/// What a store holds on disk: whoever opens it again must find at least this.
#[derive(Clone, Copy, Debug)]
pub struct Held {
    /// The store's id.
    pub store: StoreId,
    /// The latest vote.
    pub vote: Option<Vote>,
    /// The last entry of the log, or of the snapshot.
    pub last: Option<LogId>,
}

/// What the thread that writes has done.
#[derive(Clone, Debug, Default)]
pub struct Written {
    /// How many appends are on disk, in the order in which they were handed to it.
    pub appends: u64,
    /// The last vote on disk.
    pub vote: Option<Vote>,
    /// Why nothing is written any more.
    pub failed: Option<Arc<str>>,
}

/// Which entries of the log are on disk. Clones share it.
#[derive(Clone, Debug)]
pub struct Durable {
    store: StoreId,
    tail: Arc<Mutex<Tail>>,
    written: watch::Receiver<Written>,
}

#[derive(Debug, Default)]
struct Tail {
    /// Everything up to this entry is on disk.
    durable: Option<LogId>,
    /// How many appends were handed on.
    handed_on: u64,
    /// The appends that are not known to be on disk: their numbers, and the last entry of each that is in the log still.
    waiting: VecDeque<(u64, Option<LogId>)>,
}

impl Durable {
    /// Of a store that was just read.
    pub fn new(held: Held, written: watch::Receiver<Written>) -> Self {
        let tail = Tail { durable: held.last, ..Tail::default() };
        Self { store: held.store, tail: Arc::new(Mutex::new(tail)), written }
    }

    /// What is on disk.
    pub fn held(&self) -> Held {
        // This borrow must end before that in `upto`. A writer that waits between the two would deadlock both threads.
        let vote = self.written.borrow().vote;
        Held { store: self.store, vote, last: self.upto() }
    }

    /// Waits until nothing is written any more, and says why.
    pub async fn failure(&mut self) -> Arc<str> {
        loop {
            if let Some(why) = self.failed() {
                return why;
            }
            self.changed().await;
        }
    }

    /// An append that ends with this entry is handed to the thread that writes. Called in that order.
    pub fn handed_on(&self, last: LogId) {
        let mut tail = self.tail();
        tail.handed_on += 1;
        let number = tail.handed_on;
        tail.waiting.push_back((number, Some(last)));
    }

    /// The log ends with `last` now; what is appended after it is other entries under the same indexes.
    pub fn truncated(&self, last: Option<LogId>) {
        let mut tail = self.tail();
        tail.settle(&self.written.borrow());
        tail.durable = tail.durable.min(last);
        tail.waiting.iter_mut().for_each(|(_, end)| *end = (*end).min(last));
    }

    /// A snapshot that is on disk holds everything up to this entry.
    pub fn has(&self, upto: Option<LogId>) {
        let mut tail = self.tail();
        tail.durable = tail.durable.max(upto);
    }

    /// The last entry up to which the log is on disk.
    pub fn upto(&self) -> Option<LogId> {
        let mut tail = self.tail();
        tail.settle(&self.written.borrow());
        tail.durable
    }

    /// Why nothing is written any more.
    pub fn failed(&self) -> Option<Arc<str>> {
        self.written.borrow().failed.clone()
    }

    /// Waits until more is on disk, or it is clear that nothing will be.
    pub async fn changed(&mut self) {
        if self.written.changed().await.is_err() {
            // The thread has ended, and with it the member.
            std::future::pending::<()>().await;
        }
    }

    fn tail(&self) -> MutexGuard<'_, Tail> {
        self.tail.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Tail {
    fn settle(&mut self, written: &Written) {
        while let Some((number, last)) = self.waiting.front().copied()
            && number <= written.appends
        {
            self.durable = self.durable.max(last);
            self.waiting.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Reign;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(Reign { term, node_id: 7 }, index)
    }

    fn held(last: Option<LogId>) -> Held {
        Held { store: 7, vote: None, last }
    }

    fn wrote(written: &watch::Sender<Written>, appends: u64) {
        written.send_modify(|written| written.appends = appends);
    }

    #[test]
    fn a_reader_and_the_disk_thread_do_not_deadlock() {
        const APPENDS: u64 = 200_000;
        let written = watch::Sender::new(Written::default());
        let durable = Durable::new(held(None), written.subscribe());
        (1..=APPENDS).for_each(|index| durable.handed_on(id(1, index)));
        let writer = std::thread::spawn(move || (1..=APPENDS).for_each(|appends| wrote(&written, appends)));
        while !writer.is_finished() {
            assert!(durable.held().last <= Some(id(1, APPENDS)));
        }
        assert_eq!(durable.held().last, Some(id(1, APPENDS)));
    }

    #[test]
    fn an_entry_counts_when_its_append_is_on_disk() {
        let (written, is_written) = watch::channel(Written::default());
        let durable = Durable::new(held(Some(id(1, 3))), is_written);
        durable.handed_on(id(1, 5));
        durable.handed_on(id(1, 6));
        assert_eq!(durable.upto(), Some(id(1, 3)));
        wrote(&written, 1);
        assert_eq!(durable.upto(), Some(id(1, 5)));
        wrote(&written, 2);
        assert_eq!(durable.upto(), Some(id(1, 6)));
    }

    #[test]
    fn what_was_cut_off_does_not_stand_for_what_took_its_place() {
        let (written, is_written) = watch::channel(Written::default());
        let durable = Durable::new(held(None), is_written);
        durable.handed_on(id(1, 5));
        durable.handed_on(id(1, 9));
        // Entries 4 to 9 go, and another leader's come.
        durable.truncated(Some(id(1, 3)));
        durable.handed_on(id(2, 4));
        wrote(&written, 2);
        assert_eq!(durable.upto(), Some(id(1, 3)));
        wrote(&written, 3);
        assert_eq!(durable.upto(), Some(id(2, 4)));
        durable.truncated(Some(id(1, 2)));
        assert_eq!(durable.upto(), Some(id(1, 2)), "also what was on disk already");
        durable.has(Some(id(3, 40)));
        assert_eq!(durable.upto(), Some(id(3, 40)));
    }
}
