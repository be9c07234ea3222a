//! How a server that lacks objects of a star asks others for them: one part after another.

use std::time::Duration;

use bytes::Bytes;
use compact_str::CompactString;
use serde::{Deserialize, Serialize};

use crate::{
    ids::{Seq, ServerId, Version},
    key::Key,
    repair::patience,
    store::{Encoding, Store},
    time::Time,
};

/// How far a server that catches up has come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Since {
    /// It has the keys up to `after`, as they were at `begun` or later; `None`: it has nothing.
    Objects {
        /// What the first sender had applied when it began.
        begun: Option<Seq>,
        /// The last key that it has.
        after: Option<CompactString>,
    },
    /// It has every key as it was at `after`, or newer. Of writes up to `objects_after` it lacks only the requests.
    Writes {
        /// The last write that it knows of.
        after: Seq,
        /// The objects of later writes are wanted, too.
        objects_after: Seq,
    },
}

/// Stores an object as it is at another server. Its bytes come next in `values`. False if there is no room for it.
pub fn take_object(
    store: &mut impl Store,
    key: &Key,
    (version, encoding): (Version, Encoding),
    value_bytes: u32,
    values: &mut Bytes,
) -> bool {
    let value_bytes = value_bytes as usize;
    if value_bytes > values.len() {
        return false; // Not what a server of ours sends.
    }
    let value = values.split_to(value_bytes);
    let Ok(place) = store.place(key, encoding, value_bytes) else { return false };
    store.fill(place, 0, &value);
    store.publish(key, place, version, false);
    true
}

/// The questions of a server that catches up with a star, and what came of them.
#[derive(Debug, Default)]
pub struct CatchUp {
    /// What the server has; `None` before the first question.
    pub since: Option<Since>,
    /// The newest seq of which something may be applied here: only there or beyond can the server be exact.
    pub goal: Seq,
    /// A joining member lacks committed writes, so the others wait for its catching up.
    pub is_behind: bool,
    /// The number of the latest question.
    ask: u64,
    /// What the latest question was about, and how often it was repeated.
    asked_since: Option<Since>,
    repeats: u32,
    /// When it was last asked, as long as its answer is missing.
    asked_at: Option<Time>,
    /// The server holds the star as it was at its `committed`.
    is_exact: bool,
}

impl CatchUp {
    /// A new view: the server takes no answers to questions of the one before. `serves`: it serves the star, so from now on
    /// what it has follows from the order.
    pub fn restart(&mut self, serves: bool) {
        let (since, goal) = if serves { (None, Seq::default()) } else { (self.since.take(), self.goal) };
        let repeats = if serves { 0 } else { self.repeats };
        *self = Self { since, goal, repeats, ask: self.ask, ..Self::default() };
    }

    /// Whether the server holds the star as it was at its `committed`.
    pub fn is_exact(&self) -> bool {
        self.is_exact
    }

    /// Whether it is time to ask: no question is open, or its answer is late.
    pub fn is_due(&self, now: Time, repair_after: Duration) -> bool {
        self.asked_at.is_none_or(|at| now.since(at) >= patience(repair_after, self.repeats, 0))
    }

    /// The next question, with its number. `committed` is what the server has applied. A repeated question keeps its number, so
    /// that a slow answer still counts.
    pub fn question(&mut self, now: Time, committed: Seq) -> (u64, Since) {
        let since = self.since.get_or_insert(if committed == Seq(0) {
            Since::Objects { begun: None, after: None }
        } else {
            Since::Writes { after: committed, objects_after: committed }
        });
        if self.asked_since.as_ref() == Some(since) {
            self.repeats += 1;
        } else {
            self.asked_since = Some(since.clone());
            self.ask += 1;
            self.repeats = 0;
        }
        self.asked_at = Some(now);
        (self.ask, since.clone())
    }

    /// Whether this answers the latest question.
    pub fn is_latest(&self, ask: u64) -> bool {
        self.ask == ask
    }

    /// Whom of several to ask: each in its turn, in case one does not answer.
    pub fn choose(&self, me: ServerId, others: &[ServerId]) -> Option<ServerId> {
        let turn = usize::from(me.0) + self.ask as usize / 8 + self.repeats as usize / 2;
        others.get(turn % others.len().max(1)).copied()
    }

    /// Whether the server has everything once it has `next`, of a sender that has applied `committed`.
    pub fn is_whole(&self, next: &Since, committed: Seq) -> bool {
        match next {
            // What the sender has applied is all that a joining member needs: whatever it has of later writes, from members
            // that knew more to be committed, is in the order and comes once more.
            Since::Writes { after, .. } if self.is_behind => *after >= committed,
            Since::Writes { after, .. } => *after == committed && *after >= self.goal,
            Since::Objects { .. } => false,
        }
    }

    /// The server has `next` now, and not everything. Returns whether that is more than before.
    pub fn go_on(&mut self, next: Since) -> bool {
        let moved = self.since.as_ref() != Some(&next);
        self.since = Some(next);
        self.asked_at = None;
        moved
    }

    /// The server holds the star as it was at `seq`. Returns whether others wait for that.
    pub fn arrive(&mut self, seq: Seq) -> bool {
        self.since = Some(Since::Writes { after: seq, objects_after: seq });
        self.asked_at = None;
        self.is_exact = true;
        std::mem::take(&mut self.is_behind)
    }

    /// The server has started again with what it had, and asks nobody yet.
    #[must_use]
    pub fn after_restart(&self) -> Self {
        Self { goal: self.goal, ..Self::default() }
    }

    /// The server begins with nothing.
    pub fn forget(&mut self) {
        self.since = None;
        self.goal = Seq(0);
        self.is_exact = false;
    }
}
