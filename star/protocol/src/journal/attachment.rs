//! Suspends write-ahead logging for a star (shard) whose log is damaged, and resumes it with a new snapshot.
//!
//! In between the star is *detached*: its state no longer follows from the journal's records. The journal gets no record of it and keeps
//! all its files, which may hold the last copy of some writes. The server acknowledges nothing of the star. Once the star is repaired, or
//! other servers hold it, a new snapshot *attaches* it again.

use star_core::{store::prelude::*, view::ServerRecord};

use super::{Change, position::Position};
use crate::{
    context::{Context, Io},
    replica::Replica,
};

/// Whether a restart would find a star as it is in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Attachment {
    /// It would.
    #[default]
    Attached,
    /// It would not. The position is where the star's records end, if that is known.
    Detached(Option<Position>),
    /// The store was asked for a snapshot.
    Requested(Option<Position>),
    /// The snapshot is being written, and the journal gets records again.
    Snapshotting,
    /// The log was found to lack committed writes while the server ran. The server must restart.
    Failed,
}

impl Attachment {
    /// Whether the journal gets the star's records.
    pub(crate) fn is_writing(self) -> bool {
        matches!(self, Self::Attached | Self::Snapshotting)
    }

    /// Whether the star has changed in a way that is not on disk yet.
    pub(crate) fn awaits_snapshot(self) -> bool {
        matches!(self, Self::Requested(_) | Self::Snapshotting)
    }

    /// Returns where the records end, if the star is detached and that is known.
    pub(super) fn frozen(self) -> Option<Position> {
        match self {
            Self::Detached(position) | Self::Requested(position) => position,
            Self::Attached | Self::Snapshotting | Self::Failed => None,
        }
    }
}

impl Replica {
    /// Stops writing records, before the star is changed in a way that no record describes.
    pub(crate) fn detach(&mut self, cx: &mut Context<'_, impl Io>) {
        self.disk.attachment = Attachment::Detached(self.position());
        cx.store.suspend_snapshots(self.star);
    }

    /// Asks for the snapshot that attaches a detached star again.
    pub(crate) fn request_attachment(&mut self, cx: &mut Context<'_, impl Io>) {
        if let Attachment::Detached(position) = self.disk.attachment {
            self.disk.attachment = Attachment::Requested(position);
            cx.store.request_snapshot(self.star);
        }
    }

    /// Takes the next step towards attachment, if one is due.
    pub(crate) fn update_attachment(&mut self, cx: &mut Context<'_, impl Io>) {
        match self.disk.attachment {
            Attachment::Detached(_) if self.may_replace_files(cx) => self.request_attachment(cx),
            Attachment::Snapshotting if cx.store.has_requested_snapshot(self.star) => {
                self.disk.attachment = Attachment::Attached;
            }
            _ => {}
        }
        if self.disk.attachment == Attachment::Attached && self.disk.log_repair.is_some() && self.is_served() {
            self.disk.log_repair = None;
        }
    }

    fn is_served(&self) -> bool {
        !self.view.members.is_empty() && self.view.last_holders.is_empty()
    }

    /// Whether the damaged files can hold nothing that is needed: this server has the complete star, or running servers have.
    fn may_replace_files(&self, cx: &Context<'_, impl Io>) -> bool {
        let me = cx.me();
        if self.view.learners.contains(&me) {
            return self.copy.learner.is_exact();
        }
        // The agent withdraws the claim once it has seen a holder run.
        let is_withdrawn = |record: &ServerRecord| record.doubtful.iter().all(|claim| claim.star != self.star);
        let record = cx.shared.cluster.as_ref().and_then(|cluster| cluster.server(me));
        self.view.is_member(me) || (self.is_served() && record.is_some_and(is_withdrawn))
    }

    /// Prepares the star for a snapshot. Returns false if it must not have one.
    pub(super) fn attach_for_snapshot(&mut self, cx: &mut Context<'_, impl Io>) -> bool {
        if let Attachment::Requested(frozen) = self.disk.attachment {
            self.disk.attachment = Attachment::Snapshotting;
            self.disk.tally.records = self.disk.tally.records.max(frozen.map_or(0, |frozen| frozen.records));
            self.mark_discontinuity();
            // Two incarnations may continue from the same prefix. Their counts must differ, or a replay could mix their records.
            self.disk.tally.records += (cx.config.incarnation.0 % (1 << 16)) << 20;
            self.disk.journaled.committed = self.order.committed();
            // Without this snapshot, a replay must not apply what follows to what came before.
            self.write(cx, Change::Detached, &[]);
        }
        self.disk.attachment.is_writing()
    }

    /// Stops serving the star, because another server has committed a write that this holder lacks: its journal was truncated. The next
    /// start finds the star damaged.
    pub(crate) fn fail_as_behind(&mut self, cx: &mut Context<'_, impl Io>) {
        self.leave(cx);
        self.write(cx, Change::Detached, &[]);
        self.disk.attachment = Attachment::Failed;
        cx.store.suspend_snapshots(self.star);
        cx.store.set_serving(self.star, false);
        self.view.forget_members();
        self.installed = false;
        self.recount_promised(cx);
    }
}
