//! The readable part of a damaged snapshot, in the form in which a server keeps it and sends it to others for a merge.

use serde::{Deserialize, Serialize, Serializer};
use star_types::{
    ClusterState, View,
    ids::{Epoch, Seq, StarId, Version},
    key::Key,
    message::{from_postcard, to_postcard},
    note::cluster_mark,
    store::{Modified, Store, StoredEncoding, ValueRef},
    view::LogEnd,
};

use super::{Change, Record, RecoverError, decode_all, salvaged_entries::Collector, snapshot::State};
use crate::repair::LogRepair;

/// An object in a snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub struct SnapshotObject<'a> {
    pub(crate) key: Key,
    pub(crate) version: Version,
    pub(crate) encoding: StoredEncoding,
    #[serde(serialize_with = "serialize_bytes")]
    pub(crate) value: &'a [u8],
    /// Set instead of `value` if that is in the value log of the snapshot's server.
    pub(crate) reference: Option<ValueRef>,
    pub(crate) is_scanned: bool,
    /// The time of a plain value, as [`Modified::bits`].
    modified: u64,
}

impl<'a> SnapshotObject<'a> {
    /// Describes an object whose value is in the snapshot.
    pub fn inline(key: Key, version: Version, encoding: StoredEncoding, value: &'a [u8]) -> Self {
        Self { key, version, encoding, value, reference: None, is_scanned: false, modified: 0 }
    }

    /// Describes an object whose value is in the value log.
    pub fn referenced(key: Key, version: Version, encoding: StoredEncoding, reference: ValueRef) -> Self {
        Self { key, version, encoding, value: &[], reference: Some(reference), is_scanned: false, modified: 0 }
    }

    /// Adds the modification time of a plain value.
    #[must_use]
    pub fn with_time(self, modified: Modified) -> Self {
        Self { modified: modified.bits(), ..self }
    }

    pub(crate) fn modified(&self) -> Modified {
        Modified::from_bits(self.modified)
    }

    /// Marks it as copied by the snapshot's scan, and not early.
    #[must_use]
    pub fn scanned(self) -> Self {
        Self { is_scanned: true, ..self }
    }
}

fn serialize_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// A part of a damaged snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub enum SnapshotPart<'a> {
    /// Any number of objects may be missing here.
    Hole,
    /// An intact object.
    Object(#[serde(borrow)] SnapshotObject<'a>),
    /// What looks like an object right after a hole, but may be the end of another object's value. It proves nothing.
    Unconfirmed(#[serde(borrow)] SnapshotObject<'a>),
}

/// The point in a star's order at which a snapshot was taken.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Base {
    /// An epoch whose history has the snapshot's writes.
    pub(crate) epoch: Epoch,
    /// The snapshot has all writes up to this one. Without its state, it may have later ones too.
    pub(crate) seq: Seq,
}

impl Base {
    /// Returns whether the star's present history begins with the snapshot's writes.
    pub(crate) fn is_prefix_of(self, view: &View) -> bool {
        let is_resumed_from = |log: LogEnd| log.epoch == self.epoch && self.seq <= log.ready;
        self.epoch >= view.history() || view.resumed_log().is_some_and(is_resumed_from)
    }
}

/// The readable part of a damaged snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DamagedSnapshot<'a> {
    /// The mark of its cluster, if its state is readable.
    cluster: Option<u64>,
    /// `None` if that is unknown, or if the snapshot is of an unfinished copy.
    pub(crate) base: Option<Base>,
    pub(crate) state: Option<State>,
    /// In the order of the file.
    #[serde(borrow)]
    pub(crate) parts: Vec<SnapshotPart<'a>>,
    /// Whether the references are to this server's value log.
    #[serde(skip)]
    pub(crate) is_own: bool,
}

impl<'a> DamagedSnapshot<'a> {
    /// Decodes a snapshot, unless it is malformed, or belongs to another cluster or an earlier creation of the star.
    pub(crate) fn decode(bytes: &'a [u8], cluster: Option<u64>, view: &View, stars: u16) -> Option<Self> {
        let mut snapshot: Self = from_postcard(bytes).ok()?;
        let is_of_star = |object: &SnapshotObject<'_>| object.key.star(stars) == view.star;
        snapshot.parts.retain(|part| !matches!(part, SnapshotPart::Unconfirmed(object) if !is_of_star(object)));
        let is_foreign = snapshot.objects().any(|object| !is_of_star(object))
            || snapshot.cluster.zip(cluster).is_some_and(|(own, expected)| own != expected)
            || snapshot.base.is_some_and(|base| base.epoch < view.founded);
        (!is_foreign).then_some(snapshot)
    }

    /// Marks it as this server's snapshot.
    pub(crate) fn into_own(self) -> Self {
        Self { is_own: true, ..self }
    }

    /// Iterates over the confirmed objects.
    pub(crate) fn objects(&self) -> impl Iterator<Item = &SnapshotObject<'a>> {
        self.parts.iter().filter_map(|part| if let SnapshotPart::Object(object) = part { Some(object) } else { None })
    }

    /// Returns the seq of its base, if the star's present history begins with it.
    pub(crate) fn seq_in(&self, view: &View) -> Option<Seq> {
        self.base.filter(|base| base.is_prefix_of(view)).map(|base| base.seq)
    }

    /// Returns whether it may have writes that a copy at this seq lacks.
    pub(crate) fn may_be_after(&self, committed: Seq, view: &View) -> bool {
        committed == Seq(0) || self.seq_in(view).is_none_or(|seq| seq > committed)
    }

    /// Reads the snapshot's state. Its uncommitted writes go to `collector`, because the log may no longer have them.
    fn read_state(&mut self, star: StarId, records: &[u8], collector: &mut Collector) -> Result<(), RecoverError> {
        let mut has_members = false;
        let mut order = Epoch(0);
        for record in decode_all(records) {
            match record? {
                (Record::Cluster(bytes), _) => {
                    let cluster = ClusterState::decode(&bytes).map_err(RecoverError::Damaged)?;
                    has_members = cluster.stars.get(usize::from(star.0)).is_some_and(|view| !view.is_lost());
                    self.cluster = Some(cluster_mark(&cluster.cluster));
                }
                (Record::Star(other, _), _) if other != star => return Err(RecoverError::SnapshotMissing(star)),
                (Record::Star(_, Change::State(state)), _) => self.state = Some(*state),
                (Record::Star(_, change), value) => collector.take_change(change, value),
                (Record::Positions(_, positions), _) => {
                    if let Some(position) = positions.first() {
                        order = position.end.epoch;
                        collector.take_position(position.end);
                    }
                }
                (Record::Run(_), _) => {}
            }
        }
        if let Some(state) = self.state.as_ref().filter(|state| state.is_complete()) {
            // A learner follows no order yet. It has copied the history of its view.
            let epoch = if order == Epoch(0) && has_members { state.history() } else { order };
            self.base = (epoch > Epoch(0) && state.committed > Seq(0)).then_some(Base { epoch, seq: state.committed });
        }
        Ok(())
    }
}

/// Adds what is readable of a star's damaged snapshot to the repair of its log.
pub(crate) fn salvage_snapshot(
    repair: &mut LogRepair,
    store: &impl Store,
    star: StarId,
    state: Option<&[u8]>,
    is_in_log: bool,
    parts: Vec<SnapshotPart<'_>>,
) -> Result<(), RecoverError> {
    let mut snapshot = DamagedSnapshot { cluster: None, base: None, state: None, parts, is_own: true };
    let mut collector = Collector::default();
    if let Some(state) = state {
        if snapshot.read_state(star, state, &mut collector).is_err() {
            return Ok(()); // The file is no snapshot of this star.
        }
        collector.salvaged.load_uncommitted(store)?;
    } else if is_in_log {
        let first = repair.salvaged().first_snapshot.filter(|end| end.epoch > Epoch(0));
        snapshot.base = first.map(|end| Base { epoch: end.epoch, seq: end.committed });
    }
    let mut bytes = Vec::new();
    to_postcard(&snapshot, &mut bytes);
    repair.add_snapshot(bytes.into(), collector.salvaged);
    Ok(())
}
