//! Passes the readable parts of a journal's damaged snapshots to the protocol, which merges them with those of other servers.

use star_core::store::{Modified, Store};
use star_journal::{Body, Entry, Journal, SnapshotItem};

use crate::protocol::{RecoverError, SnapshotObject, SnapshotPart, StarNode};

/// Adds the damaged snapshots of a journal to the node that was recovered from it.
#[doc(hidden)]
pub fn add_damaged_snapshots(node: &mut StarNode<impl Store>, journal: &Journal) -> Result<(), RecoverError> {
    journal.damaged_snapshots().try_for_each(|snapshot| {
        let parts = snapshot.items.into_iter().map(|item| match item {
            SnapshotItem::Object(entry) => SnapshotPart::Object(object_of(entry)),
            SnapshotItem::Scanned(entry) => SnapshotPart::Object(object_of(entry).scanned()),
            SnapshotItem::Unconfirmed(entry) => SnapshotPart::Unconfirmed(object_of(entry)),
            SnapshotItem::Hole => SnapshotPart::Hole,
        });
        node.add_damaged_snapshot(snapshot.star, snapshot.state, snapshot.is_in_log, parts.collect())
    })
}

fn object_of(entry: Entry<'_>) -> SnapshotObject<'_> {
    let Entry { key, encoding, version, body, trailer } = entry;
    let (modified, trailer) = Modified::split_trailer(encoding, trailer);
    let object = match body {
        Body::Here(value) => SnapshotObject::inline(key, version, encoding, value),
        Body::Stored(stored) => SnapshotObject::referenced(key, version, encoding, stored.to_reference(trailer)),
    };
    object.with_time(modified)
}
