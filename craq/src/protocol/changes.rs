//! The keys that the latest committed writes have changed, for a server that catches up.

use std::collections::VecDeque;

use star_core::{ids::Seq, key::Key};

/// The latest changes of one chain, in seq order.
#[derive(Debug, Default)]
pub(crate) struct ChangeLog {
    keys: VecDeque<(Seq, Key)>,
    /// Every change after this seq is in `keys`.
    pub(crate) forgotten: Seq,
}

impl ChangeLog {
    /// Returns a log that lacks the changes up to `forgotten`.
    pub(crate) fn after(forgotten: Seq) -> Self {
        Self { keys: VecDeque::new(), forgotten }
    }

    /// Records a change, and drops the oldest if there are more than `max`.
    pub(crate) fn push(&mut self, seq: Seq, key: Key, max: usize) {
        self.keys.push_back((seq, key));
        if self.keys.len() > max
            && let Some((oldest, _)) = self.keys.pop_front()
        {
            self.forgotten = oldest;
        }
    }

    /// Iterates over the changes after `seq`.
    pub(crate) fn since(&self, seq: Seq) -> impl Iterator<Item = &(Seq, Key)> {
        self.keys.range(self.keys.partition_point(|(changed, _)| *changed <= seq)..)
    }
}
