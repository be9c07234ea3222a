//! Gives new versions to the uncommitted writes of a stale log, from which a star resumes after a disaster.
//!
//! The lost servers may have discarded these writes, and issued their versions for other values. They may also have acknowledged them. So
//! the values stay, and no version from before the disaster matches them.

use star_core::ids::{Seq, Version};

use super::{
    context::{Context, Io},
    message::Outcome,
    replica::Replica,
};

impl Replica {
    /// Renumbers the ready writes after `committed`, and records them again. A crash before that is on disk leads to the same versions.
    pub(crate) fn renumber_stale_tail(&mut self, cx: &mut Context<'_, impl Io>) {
        // The repair of a damaged log compares versions.
        let Some(cluster) = cx.shared.cluster.as_ref().filter(|_| self.disk.log_repair.is_none()) else { return };
        let is_stale = cluster.recovery.as_ref().is_some_and(|recovery| recovery.stale.contains(&self.star));
        let floor = cluster.version_floor_after_loss();
        // All writes since the recovery are above the floor.
        let is_old = |version: Version| version < floor;
        let tail = self.stamps_after(self.committed, self.ready);
        if !is_stale || !tail.iter().any(|stamp| stamp.effect().is_some_and(is_old)) {
            return;
        }
        self.journal_cut(cx, self.committed);
        for (seq, mut stamp) in (self.committed.0 + 1..).map(Seq).zip(tail) {
            if stamp.effect().is_some_and(is_old) {
                stamp.outcome = Outcome::Written(Version(floor.0 + seq.0));
            }
            if let Some(logged) = self.log.get_mut(seq) {
                *logged = stamp;
            }
            self.ready = seq;
            self.journal_ready(cx, &stamp);
        }
    }
}
