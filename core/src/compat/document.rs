//! The encodings in the cluster document. Its types cannot gain a field, and older servers drop unknown ones when they write it.
//!
//! So [`ServerRecord::unreachable`] has more than broken links. A server's own id there keeps it out of all views, and means that its
//! disk is in trouble. A witness has its own id too, and [`WITNESS`]. Ids that no server has encode demotions, and the reports behind them.

use std::collections::BTreeSet;

use crate::{
    ids::{Incarnation, ServerId},
    view::{ClusterState, ServerRecord, View},
};

/// Registration never assigns this id.
const WITNESS: ServerId = ServerId(u16::MAX);
/// The planner keeps this server out of its views, because others report it.
const DEMOTED: ServerId = ServerId(u16::MAX - 1);
/// See [`Impairment::DemotionOff`].
const DEMOTION_OFF: ServerId = ServerId(u16::MAX - 2);
/// The highest bits of an entry say what is reported, and the others about which server. No document can hold that many servers.
const ID_MASK: u16 = 0x3fff;
const SLOW: u16 = 0x4000;
const FLAPPING: u16 = 0x8000;

/// Why a running server delays the writes of others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Symptom {
    /// It often responds far later than the other servers. Its CPU, its disk or its network may be the cause.
    Slow,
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

impl Impairment {
    /// Returns the entry in [`ServerRecord::unreachable`] of the server `reporter`.
    pub fn entry(self, reporter: ServerId) -> ServerId {
        match self {
            Self::Disk => reporter,
            Self::Link(other) => other,
            Self::Peer(other, Symptom::Slow) => ServerId(other.0 | SLOW),
            Self::Peer(other, Symptom::Flapping) => ServerId(other.0 | FLAPPING),
            Self::DemotionOff => DEMOTION_OFF,
        }
    }

    fn of_entry(entry: ServerId, reporter: &ServerRecord) -> Option<Self> {
        let other = ServerId(entry.0 & ID_MASK);
        match entry.0 & !ID_MASK {
            0 if entry == reporter.id => (!reporter.is_witness()).then_some(Self::Disk),
            0 => Some(Self::Link(other)),
            SLOW => Some(Self::Peer(other, Symptom::Slow)),
            FLAPPING => Some(Self::Peer(other, Symptom::Flapping)),
            _ => (entry == DEMOTION_OFF).then_some(Self::DemotionOff),
        }
    }
}

impl ServerRecord {
    /// Returns whether this server is a witness: it votes in the control plane, and holds no star.
    pub fn is_witness(&self) -> bool {
        self.unreachable.contains(&WITNESS)
    }

    /// Marks this server as a witness. Call it again after a change of its id.
    pub fn mark_as_witness(&mut self) {
        self.unreachable.extend([WITNESS, self.id]);
    }

    /// Returns what it reports as broken.
    pub fn impairments(&self) -> impl Iterator<Item = Impairment> {
        self.unreachable.iter().filter_map(|entry| Impairment::of_entry(*entry, self))
    }

    /// Returns whether the planner keeps this server out of its views, because it delays writes.
    pub fn is_demoted(&self) -> bool {
        self.unreachable.contains(&DEMOTED)
    }

    /// Demotes or readmits this server.
    pub fn set_demoted(&mut self, is_demoted: bool) {
        if is_demoted {
            self.unreachable.insert(DEMOTED);
        } else {
            self.unreachable.remove(&DEMOTED);
        }
    }

    /// Returns what it reports about another server. A lost lease is the more specific symptom, and comes first.
    pub fn symptom_of(&self, other: ServerId) -> Option<Symptom> {
        [Symptom::Flapping, Symptom::Slow].into_iter().find(|symptom| self.reports(Impairment::Peer(other, *symptom)))
    }

    /// Returns whether it reports this as broken.
    pub fn reports(&self, impairment: Impairment) -> bool {
        self.impairments().any(|reported| reported == impairment)
    }

    /// Replaces its impairments, given as by [`Impairment::entry`]. A witness remains one, and a demotion stays.
    pub fn set_impairments(&mut self, entries: BTreeSet<ServerId>) {
        let before = std::mem::replace(&mut self.unreachable, entries);
        if before.contains(&WITNESS) {
            self.mark_as_witness();
        }
        self.set_demoted(before.contains(&DEMOTED));
    }
}

impl ClusterState {
    /// Returns whether the server with this id is a [witness](ServerRecord::is_witness).
    pub fn is_witness(&self, id: ServerId) -> bool {
        self.server(id).is_some_and(ServerRecord::is_witness)
    }

    /// Returns whether a server asks to be left out of all views, because its disk is in trouble or it is a witness.
    pub fn is_ailing(&self, id: ServerId) -> bool {
        self.server(id).is_some_and(|server| server.unreachable.contains(&id))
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
        !cannot(one, other) && !cannot(other, one)
    }

    /// Returns the [`Self::cluster`] of a new cluster. It is unique because incarnations are, so two clusters of one name do not mix.
    pub fn new_id(name: &str, founder: Incarnation) -> String {
        format!("{name}-0{:x}", founder.0)
    }

    /// Returns whether release 0.2.0 or later has created the cluster. Only their ids have a leading zero, which older servers keep.
    pub fn has_key_index_by_default(&self) -> bool {
        self.cluster.rsplit_once('-').is_some_and(|(_, number)| number.starts_with('0'))
    }
}

impl View {
    /// Returns the view as an older server may write it again in the same epoch.
    pub(crate) fn without_droppable_fields(&self) -> Self {
        Self { last_holders: Vec::new(), may_lack_writes: false, resumed_order: None, ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impairments_and_witnesses_have_the_entries_that_older_servers_keep() {
        let json = |record: &ServerRecord| serde_json::to_string(&record.unreachable).unwrap();
        let mut record = ServerRecord { id: ServerId(1), ..ServerRecord::default() };
        let all = [Impairment::Link(ServerId(0)), Impairment::Disk];
        record.set_impairments(all.map(|impairment| impairment.entry(record.id)).into());
        assert_eq!(json(&record), "[0,1]");
        assert!(record.impairments().eq(all) && !record.is_witness());
        record.mark_as_witness();
        record.set_impairments([ServerId(2)].into());
        assert_eq!(json(&record), "[1,2,65535]");
        assert!(record.impairments().eq([Impairment::Link(ServerId(2))]) && record.is_witness());
    }

    #[test]
    fn a_demotion_outlasts_the_servers_own_reports() {
        let mut record = ServerRecord { id: ServerId(1), ..ServerRecord::default() };
        let slow = Impairment::Peer(ServerId(0), Symptom::Slow);
        let all = [slow, Impairment::Peer(ServerId(2), Symptom::Flapping), Impairment::DemotionOff];
        record.set_demoted(true);
        record.set_impairments(all.map(|impairment| impairment.entry(record.id)).into());
        assert_eq!(serde_json::to_string(&record.unreachable).unwrap(), "[16384,32770,65533,65534]");
        assert!(record.impairments().eq(all) && record.is_demoted());
        let symptoms = [0, 1, 2].map(|id| record.symptom_of(ServerId(id)));
        assert_eq!(symptoms, [Some(Symptom::Slow), None, Some(Symptom::Flapping)]);
    }
}
