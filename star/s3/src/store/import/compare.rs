//! The versions that a source lists for a key, with their states and places in Star.
//!
//! An import recognizes its own versions by a mark, their *origin*.

use serde::{Deserialize, Serialize};

use crate::store::{Acl, Entry, Labels, NULL_VERSION, Name, Position, encode, position::hash};

/// A version or a delete marker, as a listing describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Version {
    /// Its id, which is `null` without versioning.
    pub id: String,
    /// Its time, in milliseconds since 1970.
    pub modified_ms: u64,
    /// Whether it is a delete marker.
    pub is_marker: bool,
    /// Its entity tag, without quotes. A marker's is empty.
    pub etag: String,
    /// Its bytes. A marker has none.
    pub size: u64,
}

impl Version {
    pub(super) fn of(entry: &Entry) -> Self {
        let content = entry.content.as_ref();
        Self {
            id: entry.id.clone(),
            modified_ms: content.map_or(entry.added_ms, |content| content.modified_ms.unwrap_or(0)),
            is_marker: content.is_none(),
            etag: entry.etag().unwrap_or_default().to_owned(),
            size: content.map_or(0, |content| content.size),
        }
    }
}

/// What Star has under a version's id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// Nothing.
    Missing,
    /// This version. Its tags or lock may differ.
    Present,
    /// An imported version that the source has overwritten.
    Outdated,
    /// An imported object that the source has replaced by a delete marker. Adding the marker removes the object.
    Deleted,
    /// Something that must stay, with the reason.
    Conflict(String),
}

/// A version of the source, with its place in Star.
#[derive(Clone, Debug)]
pub struct Slot {
    /// The version.
    pub version: Version,
    /// What Star has under its id.
    pub state: State,
    pub(super) name: Name,
    pub(super) position: Position,
    pub(super) existing: Option<Entry>,
}

impl Slot {
    /// Returns the canned ACL of the version in Star, if an import has set it and it is not private.
    pub fn imported_public_acl(&self) -> Option<&'static str> {
        let labels = &self.existing.as_ref()?.labels;
        let name = match labels.acl {
            Acl::Private => return None,
            Acl::AuthenticatedRead => "authenticated-read",
            Acl::PublicRead => "public-read",
            Acl::PublicReadWrite => "public-read-write",
        };
        labels.origin.filter(|origin| origin.labels == labels.fingerprint()).map(|_| name)
    }
}

/// A place in the order of a key's versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cursor(pub(super) Position);

impl Cursor {
    /// Before the newest version.
    pub const START: Self = Self(Position::MAX);
    /// Behind the oldest version.
    pub const END: Self = Self(Position::MIN);
}

/// The result of [`Target::compare`](super::Target::compare).
#[derive(Debug)]
pub struct Comparison {
    /// One slot for each version.
    pub slots: Vec<Slot>,
    /// The place of the last version, from which the comparison of older ones continues.
    pub next: Cursor,
    /// Whether the key has further versions in Star.
    pub has_others: bool,
}

/// Leaves the version `null` above the noncurrent ones with the same time, if Star has it there. Some sources list it last in any case.
pub(super) fn keep_place_of_null(slots: &mut [Slot], fixed: &mut [Option<Position>]) {
    let Some(null) = slots.iter().position(|slot| slot.version.id == NULL_VERSION) else { return };
    let is_below = |index: &usize| {
        slots[*index].version.modified_ms == slots[null].version.modified_ms
            && fixed[*index].is_some()
            && fixed[*index] < fixed[null]
    };
    if let Some(first) = (1..null).find(is_below) {
        slots[first..=null].rotate_right(1);
        fixed[first..=null].rotate_right(1);
    }
}

/// Gives each slot a position near its time, in the source's order. `fixed` has those of existing entries. Returns the lowest.
pub(super) fn assign_positions(
    slots: &mut [Slot],
    fixed: &[Option<Position>],
    mut ceiling: Position,
    now_ms: u64,
) -> Position {
    for (index, slot) in slots.iter_mut().enumerate() {
        slot.position = match fixed[index] {
            Some(position) if position < ceiling => position,
            Some(_) => {
                let why =
                    "Star has this version at another place in the key's order. Delete it there, and import again";
                slot.state = State::Conflict(why.to_owned());
                continue;
            }
            None => {
                let older = &fixed[index + 1..];
                let count = older.iter().take_while(|position| position.is_none()).count();
                let floor = older.get(count).copied().flatten().unwrap_or(Position::MIN);
                Position::imported(slot.version.modified_ms, now_ms).fit_between(floor, ceiling, count)
            }
        };
        ceiling = slot.position;
    }
    ceiling
}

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
