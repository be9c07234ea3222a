//! Compares the versions that a source lists for a key with those in Star.

use super::{Result, Target};
use crate::{
    error::{self, Code, ensure},
    store::{Acl, Bucket, Change, Entry, History, NULL_VERSION, Name, Position, listing::PAGE_ENTRIES},
};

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
pub struct Cursor(Position);

impl Cursor {
    /// Before the newest version.
    pub const START: Self = Self(Position::MAX);
    /// Behind the oldest version.
    pub const END: Self = Self(Position::MIN);
}

/// The result of [`Target::compare`].
#[derive(Debug)]
pub struct Comparison {
    /// One slot for each version.
    pub slots: Vec<Slot>,
    /// The place of the last version, from which the comparison of older ones continues.
    pub next: Cursor,
    /// Whether the key has further versions in Star.
    pub has_others: bool,
}

impl Target {
    /// Compares consecutive versions of a key, the newest first. They all belong behind `cursor`.
    pub async fn compare(&self, key: &str, versions: Vec<Version>, cursor: Cursor) -> Result<Comparison> {
        let name = Name::new(&self.name, key)?;
        let bucket = self.bucket().await?;
        let mut found = Vec::new();
        let count = if bucket.is_versioned() {
            let mut history = self.store.history(&name).await?;
            let has_ids = versions.iter().any(|version| version.id != NULL_VERSION);
            if has_ids && !self.is_dry_run && unrecorded_import(&history).is_some() {
                Box::pin(self.record_import(&bucket, &name)).await?;
                history = self.store.history(&name).await?;
            }
            for version in &versions {
                let entry = history.find(&version.id).await?;
                // The position of an unrecorded entry differs between reads.
                let position =
                    entry.as_ref().filter(|it| history.unrecorded.as_ref() != Some(it)).map(|it| it.position);
                found.push((entry, position));
            }
            history.count()
        } else {
            let entry = self.store.stat(name.as_str()).await?.as_ref().map(Entry::null);
            found.extend(versions.iter().map(|version| (entry.clone().filter(|it| it.id == version.id), None)));
            u64::from(entry.is_some())
        };
        let has_others = count > found.iter().filter(|(entry, _)| entry.is_some()).count() as u64;
        let mut slots = Vec::new();
        let mut fixed = Vec::new();
        let is_alone = versions.len() == 1 && cursor == Cursor::START;
        for (version, (existing, position)) in versions.into_iter().zip(found) {
            // MinIO may give a lone marker a new time in each listing. Moving it up would hide what a client has written since.
            let is_same_marker =
                is_alone && version.is_marker && existing.as_ref().is_some_and(|it| it.content.is_none());
            let state = if is_same_marker { State::Present } else { self.judge(existing.as_ref(), &version) };
            fixed.push(position.filter(|_| state == State::Present));
            slots.push(Slot { version, state, name: name.clone(), position: Position::MIN, existing });
        }
        keep_place_of_null(&mut slots, &mut fixed);
        let next = Cursor(assign_positions(&mut slots, &fixed, cursor.0, self.store.time().await?.now_ms));
        Ok(Comparison { slots, next, has_others })
    }

    /// Records an object that was imported before the bucket had versioning, at its own time. Otherwise it would stay the newest version.
    async fn record_import(&self, bucket: &Bucket, name: &Name) -> Result<()> {
        let record = async |history: &History<'_>| {
            let mut change = Change::default();
            if let Some(entry) = unrecorded_import(history) {
                let added_ms = Version::of(entry).modified_ms;
                change.added.push(Entry { position: Position::imported(added_ms, 1), added_ms, ..entry.clone() });
                change.removed.push(entry.clone());
            }
            Ok((change, ()))
        };
        Ok(self.store.change_versions(bucket, name, record).await?)
    }

    fn judge(&self, existing: Option<&Entry>, version: &Version) -> State {
        let Some(existing) = existing else { return State::Missing };
        if Version::of(existing) == *version {
            return State::Present;
        }
        match self.check_replaceable(existing, version) {
            Err(error) => State::Conflict(error.message),
            Ok(()) if version.is_marker && existing.content.is_some() => State::Deleted,
            Ok(()) => State::Outdated,
        }
    }

    pub(super) fn check_replaceable(&self, existing: &Entry, version: &Version) -> error::Result<()> {
        ensure!(
            version.id == NULL_VERSION || existing.etag().unwrap_or_default() == version.etag,
            OperationAborted,
            "Star has other bytes under this version id. Delete that version to import this one"
        );
        self.check_removable(existing)
    }

    /// Fails unless an entry is from this source, as it was imported, and not locked.
    pub(super) fn check_removable(&self, entry: &Entry) -> error::Result<()> {
        const ADVICE: &str = "It stays. Delete it in Star if the source is right";
        let why = match entry.labels.origin {
            None => "a client has written this object in Star",
            Some(origin) if !origin.source.matches(self.source) => {
                "the object in Star was imported from another source"
            }
            Some(origin) if origin.labels != entry.labels.fingerprint() => {
                "a client has changed the tags, the lock or the ACL in Star"
            }
            Some(_) => {
                let explain = |why: &str| {
                    format!("the source has deleted or replaced it, but in Star {why}. It stays until that lock ends")
                };
                return entry
                    .check_unlocked(false, self.store.clock.reached_ms())
                    .map_err(|error| error.map_message(explain));
            }
        };
        Err(Code::OperationAborted.because(format!("{why}. {ADVICE}")))
    }

    /// Returns a page of the versions from this source that lie behind `after`, down to `until`. With a cursor, more may follow.
    pub async fn imported(&self, key: &str, after: Cursor, until: Cursor) -> Result<(Vec<Version>, Option<Cursor>)> {
        let name = Name::listed(&self.name, key);
        let limit = PAGE_ENTRIES as usize;
        let mut entries = if self.bucket().await?.is_versioned() {
            self.store.history(&name).await?.below(after.0, limit).await?
        } else {
            Vec::from_iter(self.store.stat(name.as_str()).await?.as_ref().map(Entry::null))
        };
        entries.retain(|entry| entry.position >= until.0);
        let next = entries.get(limit - 1).map(|last| Cursor(last.position));
        entries.retain(|entry| entry.labels.origin.is_some_and(|origin| origin.source.matches(self.source)));
        Ok((entries.iter().map(Version::of).collect(), next))
    }
}

fn unrecorded_import<'a>(history: &'a History<'_>) -> Option<&'a Entry> {
    history.unrecorded.as_ref().filter(|entry| entry.id == NULL_VERSION && entry.labels.origin.is_some())
}

/// Leaves the version `null` above the noncurrent ones with the same time, if Star has it there. Some sources list it last in any case.
fn keep_place_of_null(slots: &mut [Slot], fixed: &mut [Option<Position>]) {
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
fn assign_positions(slots: &mut [Slot], fixed: &[Option<Position>], mut ceiling: Position, now_ms: u64) -> Position {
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
