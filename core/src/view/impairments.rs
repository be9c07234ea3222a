//! What keeps a running server out of views: it is a witness, it is demoted, or it or its peers report something as broken.

use super::{ClusterState, ServerRecord};
use crate::ids::ServerId;

/// Why a running server delays the writes of others. A greater symptom is more specific.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Symptom {
    /// It often responds far later than the other servers. Its CPU, its disk or its network may be the cause.
    Slow,
    /// Its leader has waited for its acks for many seconds, while another follower was on time.
    Overdue,
    /// It keeps losing its lease, while the other servers keep theirs.
    Flapping,
}

/// Something that a server reports as broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Impairment {
    /// Its disk is slow or nearly full.
    Disk,
    /// It cannot reach this other server.
    Link(ServerId),
    /// This other server delays writes.
    Peer(ServerId, Symptom),
    /// It reports a peer, but its configuration forbids demotions.
    DemotionOff,
}

impl ClusterState {
    /// Returns whether the server with this id is a [witness](ServerRecord::is_witness).
    pub fn is_witness(&self, id: ServerId) -> bool {
        self.server(id).is_some_and(ServerRecord::is_witness)
    }

    /// Returns whether a server asks to be left out of all views, because its disk is in trouble or it is a witness.
    pub fn is_ailing(&self, id: ServerId) -> bool {
        self.server(id).is_some_and(|server| server.disk_trouble || server.witness)
    }

    /// Returns whether the server with this id is [demoted](ServerRecord::is_demoted).
    pub fn is_demoted(&self, id: ServerId) -> bool {
        self.server(id).is_some_and(ServerRecord::is_demoted)
    }

    /// Returns the servers that report that this one delays writes. A report counts only while its author holds a lease.
    pub fn reporters_of(&self, id: ServerId) -> impl Iterator<Item = (&ServerRecord, Symptom)> {
        self.present().filter_map(move |reporter| Some((reporter, reporter.symptom_of(id)?)))
    }

    /// Returns whether two live servers reach each other, as both report it. An [ailing](Self::is_ailing) one does not reach itself.
    pub fn reach(&self, one: ServerId, other: ServerId) -> bool {
        let cannot = |from, to| self.server(from).is_some_and(|server| server.unreachable.contains(&to));
        if one == other { !self.is_ailing(one) } else { !cannot(one, other) && !cannot(other, one) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_servers_own_reports_change_neither_its_demotion_nor_that_it_is_a_witness() {
        let mut record = ServerRecord { id: ServerId(1), witness: true, demoted: true, ..ServerRecord::default() };
        let before = record.clone();
        let all = [
            Impairment::Link(ServerId(3)),
            Impairment::Disk,
            Impairment::Peer(ServerId(0), Symptom::Slow),
            Impairment::Peer(ServerId(3), Symptom::Overdue),
            Impairment::Peer(ServerId(2), Symptom::Flapping),
            Impairment::DemotionOff,
        ];
        record.set_impairments(all);
        assert!(record.impairments().eq(all) && record.is_demoted() && record.is_witness());
        let symptoms = [0, 1, 2].map(|id| record.symptom_of(ServerId(id)));
        assert_eq!(symptoms, [Some(Symptom::Slow), None, Some(Symptom::Flapping)]);
        record.set_impairments([]);
        assert_eq!(record, before);
    }
}
