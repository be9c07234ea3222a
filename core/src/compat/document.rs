//! The encodings in the cluster document. Its types cannot gain a field, and older servers drop unknown ones when they write it.
//!
//! So [`ServerRecord::unreachable`] has more than broken links. A server's own id there keeps it out of all views, and means that its
//! disk is in trouble. A witness has its own id too, and [`WITNESS`].

use std::collections::BTreeSet;

use crate::{
    ids::{Incarnation, ServerId},
    view::{ClusterState, ServerRecord, View},
};

/// Registration never assigns this id.
const WITNESS: ServerId = ServerId(u16::MAX);

/// Something that a server reports as broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Impairment {
    /// Its disk is slow or nearly full.
    Disk,
    /// It cannot reach this other server.
    Link(ServerId),
}

impl Impairment {
    /// Returns the entry in [`ServerRecord::unreachable`] of the server `reporter`.
    pub fn entry(self, reporter: ServerId) -> ServerId {
        match self {
            Self::Disk => reporter,
            Self::Link(other) => other,
        }
    }
}

impl ServerRecord {
    /// Returns whether this server is a witness: it votes in the control plane, and holds no star.
    pub fn is_witness(&self) -> bool {
        self.unreachable.contains(&WITNESS)
    }

    /// Marks this server as a witness. Call it again after a change of its id.
    #[doc(hidden)]
    pub fn mark_as_witness(&mut self) {
        self.unreachable.extend([WITNESS, self.id]);
    }

    /// Returns what it reports as broken.
    #[doc(hidden)]
    pub fn impairments(&self) -> impl Iterator<Item = Impairment> {
        let ids = self.unreachable.iter().filter(|id| **id != WITNESS && !(**id == self.id && self.is_witness()));
        ids.map(|id| if *id == self.id { Impairment::Disk } else { Impairment::Link(*id) })
    }

    /// Returns whether it reports this as broken.
    pub(crate) fn reports(&self, impairment: Impairment) -> bool {
        self.impairments().any(|reported| reported == impairment)
    }

    /// Replaces its impairments, given as by [`Impairment::entry`]. A witness remains one.
    #[doc(hidden)]
    pub fn set_impairments(&mut self, entries: BTreeSet<ServerId>) {
        if std::mem::replace(&mut self.unreachable, entries).contains(&WITNESS) {
            self.mark_as_witness();
        }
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
}
