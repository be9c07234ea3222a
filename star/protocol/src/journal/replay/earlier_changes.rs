//! Restores the list of recently changed keys from the log records that a snapshot has made unnecessary.
//!
//! A journal records a commit only with its next batch. So a restarted replica can be slightly behind another one's snapshot, although
//! both have the same writes. Without this list it would have to scan the whole star, which a damaged key index does not allow.

use star_types::ids::Seq;

use crate::{
    changes::{ChangeLog, Retention},
    journal::{Change, stored::StoredWrite},
    message::Stamp,
    replica::Replica,
};

/// The consecutive writes that one incarnation has recorded directly before a snapshot.
#[derive(Debug, Default)]
pub(super) struct EarlierChanges {
    writes: u64,
    /// The writes are numbered from 1, because only the snapshot tells their seqs.
    changes: ChangeLog,
}

impl EarlierChanges {
    /// Takes the star's next record.
    pub(super) fn take_change(&mut self, change: &Change<'_>, retention: Retention) {
        match change {
            Change::Ready(stamp, head) => self.add_write(stamp, head.as_ref(), retention),
            Change::ReadyByReference(stamp, head, _) => self.add_write(stamp, Some(head), retention),
            Change::Epoch { .. }
            | Change::Committed(_)
            | Change::Snapshot(_)
            | Change::Superseded { .. }
            | Change::KeptUpTo(_) => {}
            // The others change objects or seqs without a write.
            _ => *self = Self::default(),
        }
    }

    fn add_write(&mut self, stamp: &Stamp, head: Option<&StoredWrite<'_>>, retention: Retention) {
        self.writes += 1;
        if let Some(head) = head.filter(|_| stamp.effect().is_some()) {
            self.changes.push_keys([(Seq(self.writes), &*head.key)].into_iter(), &retention);
        }
    }

    /// Gives the committed changes to a replica that has the snapshot's state. The last write is the last one that is ready there.
    pub(super) fn restore(self, replica: &mut Replica, retention: Retention) {
        let Some(start) = replica.order.ready().0.checked_sub(self.writes) else { return };
        let forgotten = Seq(start + self.changes.horizon().0);
        let committed = replica.order.committed();
        // An unfinished copy may have objects that are newer than its committed seq. A saved change log is complete.
        if forgotten >= committed || replica.changes.horizon() > committed || !replica.changes.is_empty() {
            return;
        }
        replica.changes.restart(committed, forgotten);
        let changes = self.changes.keys_after(Seq(0)).map(|(number, key)| (Seq(start + number.0), key));
        for (seq, key) in changes.take_while(|(seq, _)| *seq <= committed) {
            replica.changes.push_keys([(seq, &key)].into_iter(), &retention);
        }
    }
}
