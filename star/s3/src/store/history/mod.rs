//! Reads the versions of a key.
//!
//! A compare-and-set of the key's history record decides a change, and leaves an intent. Whoever finds the intent completes the change, and
//! then removes the intent. So a gateway may stop at any step, and nobody waits for it.

mod alias;
mod change;
pub(super) mod index;
pub(super) mod inline;
mod native;
mod publish;
pub(super) mod removals;

use star_client::Version;

pub(crate) use self::change::Change;
use self::index::Head;
use super::{
    Backoff, Entry, NULL_VERSION, Name, Object, Position, Store, decode,
    format::is_numbered,
    migrate,
    versions::{is_published, require_content},
};
use crate::error::Result;

/// A key's state at one moment at which no change was in progress.
///
/// Older versions are read on demand, so they are of that moment only if the history [is current](Self::is_current) afterwards.
#[derive(Debug)]
pub(crate) struct History<'a> {
    store: &'a Store,
    pub(super) name: &'a Name,
    /// The version of the record; 0 if there is none.
    revision: Version,
    head: Box<Head>,
    pub(super) object: Option<Object>,
    /// A write or delete that the record does not know: one of a native client, or from before versioning. It is the newest entry.
    pub(super) unrecorded: Option<Entry>,
    /// The time of that moment.
    pub(super) time: star_core::time::ClusterTime,
}

impl Store {
    pub(crate) async fn history<'a>(&'a self, name: &'a Name) -> Result<History<'a>> {
        let key = name.history();
        let mut backoff = Backoff::default();
        loop {
            backoff.wait().await?;
            let (revision, head) = match self.client.get(&key).await? {
                Some(found) if is_numbered(&found.value) => (found.version, decode(&key, &found.value)?),
                Some(old) => (old.version, Box::pin(migrate::read_list(self, name, old.version, &old.value)).await?),
                None => (Version(0), Head::of_new_key()),
            };
            if head.intent.is_some() && !star_core::planted::is_planted("drop-intent") {
                // The entries stay inline if their records do not fit.
                if let Err(error) = Box::pin(head.complete(self, name, revision)).await
                    && (!error.is_no_space || self.has_revision(name, revision).await?)
                {
                    return Err(error);
                }
                continue;
            }
            let head = Box::new(head);
            let object = self.stat(name.as_str()).await?;
            let time = self.time().await?;
            let mut history = History { store: self, name, revision, head, object, unrecorded: None, time };
            history.unrecorded = history.find_unrecorded().await?;
            if history.is_current().await? {
                return Ok(history);
            }
        }
    }

    pub(super) async fn has_revision(&self, name: &Name, revision: Version) -> Result<bool> {
        Ok(self.client.stat(&name.history()).await?.unwrap_or_default().version == revision)
    }
}

impl History<'_> {
    pub(super) async fn is_current(&self) -> Result<bool> {
        self.store.has_revision(self.name, self.revision).await
    }

    pub(crate) fn newest(&self) -> Option<&Entry> {
        self.unrecorded.as_ref().or(self.newest_recorded())
    }

    pub(super) fn newest_recorded(&self) -> Option<&Entry> {
        self.head.newest.as_ref()
    }

    pub(crate) fn count(&self) -> u64 {
        self.head.count + u64::from(self.unrecorded.is_some())
    }

    /// Returns whether no version has been recorded.
    pub(super) fn is_new(&self) -> bool {
        self.head.is_new
    }

    /// Returns whether the content with this id is stored.
    pub(super) async fn has_content(&self, id: &str) -> Result<bool> {
        Ok(self.store.client.stat(&self.name.content(id)).await?.is_some())
    }

    /// Returns a marker above all entries. Without an `id`, it gets one that names its position.
    pub(super) fn next_entry(&self, id: Option<&str>) -> Entry {
        let newest = self.newest().map_or(Position::MIN, |entry| entry.position);
        let now_ms = self.time.now_ms;
        let position = id.and_then(Position::of_id).filter(|own| *own > newest).unwrap_or_else(|| newest.next(now_ms));
        Entry::marker(id.map_or_else(|| position.id(), str::to_owned), position, now_ms)
    }

    pub(crate) async fn find(&self, id: &str) -> Result<Option<Entry>> {
        match &self.unrecorded {
            Some(entry) if entry.id == id => Ok(Some(entry.clone())),
            _ => self.find_recorded(id).await,
        }
    }

    pub(super) async fn find_recorded(&self, id: &str) -> Result<Option<Entry>> {
        self.head.find(self, id).await
    }

    /// Returns the version with this id, or the current one. Fails unless it has content.
    pub(super) async fn select(&self, id: Option<&str>) -> Result<Entry> {
        let found = match id {
            Some(id) => self.find(id).await?,
            None => self.newest().cloned(),
        };
        require_content(found, id)
    }

    /// Returns up to `limit` entries below a position, the newest first.
    pub(crate) async fn below(&self, position: Position, limit: usize) -> Result<Vec<Entry>> {
        let is_below = |entry: &&Entry| entry.position < position;
        let mut entries: Vec<_> = self.unrecorded.iter().filter(is_below).take(limit).cloned().collect();
        let limit = limit - entries.len();
        entries.extend(self.head.below(self, position, limit).await?);
        Ok(entries)
    }

    /// Returns the highest position up to `wanted` that no entry has.
    pub(super) async fn free_position(&self, mut wanted: Position) -> Result<Position> {
        loop {
            let is_taken = match self.head.inline.entries() {
                [] => self.store.client.stat(&self.store.index_key(self.name, wanted)?).await?.is_some(),
                inline => inline.binary_search_by_key(&wanted, |entry| entry.position).is_ok(),
            };
            if !is_taken {
                return Ok(wanted);
            }
            wanted = wanted.just_below();
        }
    }

    /// Returns the change that adds the newest entry. A null version replaces the previous one.
    pub(super) async fn push(&self, entry: Entry) -> Result<Change> {
        let replaced = if entry.id == NULL_VERSION { self.find(NULL_VERSION).await? } else { None };
        replaced.iter().try_for_each(|old| old.check_unlocked(false, self.time.reached_ms))?;
        Ok(Change { added: vec![entry], removed: Vec::from_iter(replaced), ..Change::default() })
    }

    /// The id derives from what is stored, so that every gateway gives the same one.
    async fn find_unrecorded(&self) -> Result<Option<Entry>> {
        if is_published(self.newest_recorded(), self.object.as_ref()) {
            return Ok(None);
        }
        let Some(object) = &self.object else {
            return Ok(Some(self.next_entry(Some(&format!("d{:031x}", self.revision.0)))));
        };
        let id = match &object.meta.version_id {
            Some(own) if self.find_recorded(own).await?.is_none() => own.clone(),
            None if self.is_new() => NULL_VERSION.to_owned(),
            _ => object.unrecorded_id(),
        };
        Ok(Some(self.next_entry(Some(&id)).with_content(None, object)))
    }
}
