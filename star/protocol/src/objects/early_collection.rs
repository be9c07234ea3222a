//! Without journals, collects the chunks of a replaced object at once if no reader can need them. With journals, the store evicts them.
//!
//! A stream takes its hold only after 2 s. Until then the leader knows of it because a member has served the object's runs, and has told
//! the leader. That message precedes the member's ack of any later write. If it is lost, the stream fails with `REPLACED`.

use std::{collections::BTreeMap, time::Duration};

use star_core::{
    ids::Epoch,
    key::Key,
    object::{RunId, Trailer},
    store::{Availability, prelude::*},
    time::Time,
};

use super::ObjectBug;
use crate::{
    cold_keys::fetch_key,
    context::{Context, Io},
    message::Body,
    replica::Replica,
};

/// A member repeats a report after this fraction of the delay of the garbage collection.
const REPORTS_PER_DELAY: u32 = 10;

#[derive(Debug, Default)]
pub(crate) struct RecentReaders {
    /// When a reader of each run was last recorded.
    runs: BTreeMap<RunId, Time>,
    /// The same for readers of unknown runs.
    unknown: Option<Time>,
    epoch: Epoch,
    /// The number of the catalog's released runs that were considered.
    seen_releases: u64,
}

impl RecentReaders {
    pub(super) fn expire(&mut self, now: Time, delay: Duration) {
        self.runs.retain(|_, at| now.since(*at) < delay);
        self.unknown.take_if(|at| now.since(*at) >= delay);
    }

    fn may_read(&self, run: RunId) -> bool {
        self.unknown.is_some() || self.runs.contains_key(&run)
    }
}

/// Whether members report their readers.
fn is_enabled(cx: &Context<'_, impl Io>) -> bool {
    cx.shared.cluster.as_ref().is_some_and(|cluster| !cluster.relies_on_journals())
}

impl Replica {
    /// Records that a client has got the runs of a key's object, here or at a member that has reported it. `None` stands for any object.
    pub(crate) fn record_reader(&mut self, cx: &mut Context<'_, impl Io>, key: Option<&Key>) {
        if !is_enabled(cx) || cx.config.has_bug(ObjectBug::ReadersNotRecorded) {
            return;
        }
        let leads = self.view.is_leader();
        let interval = cx.config.garbage_delay / REPORTS_PER_DELAY;
        let is_due = |at: Option<Time>| leads || at.is_none_or(|at| cx.now.since(at) >= interval);
        let readers = &mut self.collector.readers;
        let header = key.and_then(|key| cx.store.header_of(key));
        let runs = header.and_then(|header| header.trailer.map(Trailer::runs)).unwrap_or_default();
        if key.is_none() && is_due(readers.unknown) {
            readers.unknown = Some(cx.now);
        } else if runs.iter().any(|run| is_due(readers.runs.get(&run.id).copied())) {
            readers.runs.extend(runs.iter().map(|run| (run.id, cx.now)));
        } else {
            return;
        }
        if !leads {
            self.send(cx, self.view.leader, Body::Reader { key: key.cloned() });
        }
    }

    /// Handles a member's report of a reader.
    pub(crate) fn on_reader(&mut self, cx: &mut Context<'_, impl Io>, key: Option<&Key>) {
        if self.installed && self.view.is_leader() {
            let known = key.filter(|key| fetch_key(cx.store, key, false) == Availability::Ready);
            self.record_reader(cx, known);
        }
    }

    /// Records the readers of an earlier view, which no member reports.
    pub(super) fn check_unknown_readers(&mut self, cx: &mut Context<'_, impl Io>) {
        let is_new_view = std::mem::replace(&mut self.collector.readers.epoch, self.view.epoch) != self.view.epoch;
        if is_new_view && cx.store.catalog(self.star).internal_keys() > 0 && self.serves(cx.me()) {
            self.record_reader(cx, None);
        }
    }

    /// At the end of a turn: starts to delete the runs that have lost their last reference in it.
    #[inline]
    pub(crate) fn collect_released(&mut self, cx: &mut Context<'_, impl Io>) {
        if cx.store.catalog(self.star).release_count() != self.collector.readers.seen_releases {
            self.collect_unread(cx);
        }
    }

    #[cold]
    fn collect_unread(&mut self, cx: &mut Context<'_, impl Io>) {
        let seen =
            std::mem::replace(&mut self.collector.readers.seen_releases, cx.store.catalog(self.star).release_count());
        if !is_enabled(cx) || !self.can_delete(cx) {
            return;
        }

        self.check_unknown_readers(cx);
        let collector = &mut self.collector;
        collector
            .unread
            .extend(cx.store.catalog(self.star).released_after(seen).filter(|run| !collector.readers.may_read(*run)));
        let last = self.order.last();
        if !self.collector.unread.is_empty() && last.0 - self.order.committed().0 < super::UNCOMMITTED_MAX {
            self.collect_chunks(cx, false);
        }
        if self.order.last() > last {
            self.advance(cx);
        }
    }
}
