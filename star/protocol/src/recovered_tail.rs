//! Gives new versions to the uncommitted writes of a log from which a star resumes after a disaster.
//!
//! The lost servers may have discarded these writes, and issued their versions for other values. They may also have acknowledged them. No
//! survivor can tell which, so the values stay, and no version from before the disaster matches them.

use std::collections::BTreeMap;

use star_types::{
    ids::{Seq, Version},
    key::Key,
};

use crate::{
    context::{Context, Io},
    journal::ShardJournal,
    membership::Membership,
    message::{Outcome, Stamp},
    order::Order,
    uncommitted_writes::UncommittedWrites,
};

/// A bug that can be planted, to prove that the checks find it. It has an effect only with the cargo feature `planted-bugs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RecoveryBug {
    /// The uncommitted writes keep their versions.
    TailKeepsVersions,
}

/// The new versions of one resumption.
#[derive(Debug, Default)]
pub(crate) struct Renumbering {
    /// All writes since the latest recovery have higher versions. It is 0 in a cluster that was never recovered.
    floor: Version,
    /// The former version of each key that a renumbered write of the log has changed last.
    former: BTreeMap<Key, Version>,
}

impl Renumbering {
    /// Returns the stamp of the uncommitted write at `seq`, with a new version if it is from before the recovery.
    pub(crate) fn stamp(&self, seq: Seq, mut stamp: Stamp) -> Stamp {
        if stamp.effect().is_some_and(|version| version < self.floor) {
            stamp.outcome = Outcome::Written(Version(self.floor.0 + seq.0));
        }
        stamp
    }

    /// Returns the version that a stored object had before the renumbering, which other logs and snapshots still use.
    pub(crate) fn former_version(&self, key: &Key, version: Version) -> Version {
        self.former.get(key).copied().unwrap_or(version)
    }

    /// Renumbers the ready writes after `committed`, and records them again. A crash before that is on disk leads to the same versions.
    pub(crate) fn renumber_tail(
        cx: &mut Context<'_, impl Io>,
        view: &Membership,
        order: &mut Order,
        buffer: &UncommittedWrites,
        journal: &mut ShardJournal,
    ) -> Self {
        let cluster = cx.shared.cluster.as_ref().filter(|_| !cx.config.has_bug(RecoveryBug::TailKeepsVersions));
        let floor = cluster.map_or(Version(0), |cluster| cluster.version_floor_after_loss());
        let mut renumbering = Self { floor, former: BTreeMap::new() };
        let tail = order.stamps_after(order.committed(), order.ready());
        if !tail.iter().filter_map(Stamp::effect).any(|version| version < floor) {
            return renumbering;
        }
        journal.record_cut(cx, order, order.committed());
        for (seq, former) in (order.committed().0 + 1..).map(Seq).zip(tail) {
            if let (Some(version), Some(write)) = (former.effect(), buffer.get(&former.write)) {
                renumbering.former.insert(write.head.key.clone(), version);
            }
            order.replace(seq, renumbering.stamp(seq, former));
        }
        journal.record_ready(cx, view, order, buffer, order.committed(), None);
        renumbering
    }
}
