//! The mark by which an import recognizes its own versions.

use serde::{Deserialize, Serialize};

use crate::store::{Labels, encode, position::hash};

/// Returns a short hash that is never 0. Stored records depend on it.
pub fn fingerprint(text: &str) -> u32 {
    (hash(text) as u32).max(1)
}

/// The identity of a source's bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceId {
    address: u32,
    /// 0 if it is unknown.
    created: u32,
}

impl SourceId {
    /// Identifies a bucket by its server's address, and by its creation date if that is known.
    pub fn new(address: &str, created: Option<&str>) -> Self {
        Self { address: fingerprint(address), created: created.map_or(0, fingerprint) }
    }

    pub(super) fn to_record(self) -> [u32; 2] {
        [self.address, self.created]
    }

    /// Either suffices: a server can have several addresses, and Amazon changes the date with some settings.
    pub(super) fn matches(self, other: Self) -> bool {
        self.address == other.address || self.created != 0 && self.created == other.created
    }
}

/// Where a version came from, and fingerprints of what was imported. It is stored as an array.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "[u32; 4]", into = "[u32; 4]")]
pub(crate) struct Origin {
    pub(super) source: SourceId,
    /// Of the content type, the metadata and the headers.
    pub(super) description: u32,
    /// Of the tags, the lock and the ACL. If the stored ones differ from it, a client has changed them.
    pub(super) labels: u32,
}

impl From<[u32; 4]> for Origin {
    fn from([address, created, description, labels]: [u32; 4]) -> Self {
        Self { source: SourceId { address, created }, description, labels }
    }
}

impl From<Origin> for [u32; 4] {
    fn from(Origin { source, description, labels }: Origin) -> Self {
        [source.address, source.created, description, labels]
    }
}

impl Labels {
    pub(super) fn fingerprint(&self) -> u32 {
        fingerprint(&encode(&Self { origin: None, ..self.clone() }))
    }

    /// Marks the labels as imported.
    pub(super) fn imported_from(self, source: SourceId, description: u32) -> Self {
        Self { origin: Some(Origin { source, description, labels: self.fingerprint() }), ..self }
    }
}
