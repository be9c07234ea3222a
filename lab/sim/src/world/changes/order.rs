//! The committed writes of one shard, as its members have applied them. Readers are judged by it.

use std::collections::BTreeMap;

use star_core::{
    ids::{Epoch, Seq},
    message::ShardPosition,
    object::RunId,
};
use star_protocol::Applied;

#[derive(Default)]
pub(super) struct Order {
    /// The writes that were committed in each history. A history that continues another starts after seq 1.
    histories: BTreeMap<Epoch, BTreeMap<Seq, Applied>>,
    /// Whether a feed within its limits may have a gap, or be lost.
    pub(super) excuses_gaps: bool,
}

pub(super) fn is_chunk_write(write: &Applied) -> bool {
    !write.is_delete && write.effect.as_ref().is_some_and(|(key, _)| RunId::of_chunk(key.as_str()).is_some())
}

impl Order {
    pub(super) fn with_excused_gaps() -> Self {
        Self { excuses_gaps: true, ..Self::default() }
    }

    /// Records a write, and returns whether it is new. If a seq got a second write, a cursor beyond it would skip that one silently.
    pub(super) fn record(&mut self, history: Epoch, write: Applied) -> Result<bool, String> {
        let writes = self.histories.entry(history).or_default();
        match writes.get(&write.seq) {
            None => Ok(writes.insert(write.seq, write).is_none()),
            Some(first) if *first == write => Ok(false),
            Some(first) => Err(format!("a loss begins a new history: history {history} has {first:?}, then {write:?}")),
        }
    }

    /// Returns the seq after which the writes of a history are known, unless it has none.
    pub(super) fn start(&self, history: Epoch) -> Option<Seq> {
        self.histories.get(&history)?.keys().next().map(|first| Seq(first.0 - 1))
    }

    /// Returns the latest history, and the seq of its last write.
    pub(super) fn end(&self) -> Option<(Epoch, Seq)> {
        let (history, writes) = self.histories.last_key_value()?;
        Some((*history, *writes.last_key_value()?.0))
    }

    /// Returns the writes under a prefix after a seq and up to a position.
    pub(super) fn changes<'a>(
        &'a self,
        prefix: &'a str,
        after: Seq,
        last: ShardPosition,
    ) -> impl Iterator<Item = &'a Applied> {
        let writes =
            self.histories.get(&last.history).into_iter().flat_map(move |writes| writes.range(Seq(after.0 + 1)..));
        let writes = writes.map(|(_, write)| write).take_while(move |write| write.seq <= last.seq);
        writes.filter(move |write| write.effect.as_ref().is_some_and(|(key, _)| super::progress::covers(prefix, key)))
    }

    /// Returns whether any history has this write.
    pub(super) fn has(&self, write: &Applied) -> bool {
        self.histories.values().any(|writes| writes.get(&write.seq) == Some(write))
    }
}
