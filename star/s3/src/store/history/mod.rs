//! Reads the versions of a key, in either format.
//!
//! A compare-and-set of the key's history record decides a change, and leaves an intent. Whoever finds the intent completes the change, and
//! then removes the intent. So a gateway may stop at any step, and nobody waits for it.

mod alias;
mod change;
pub(super) mod index;
pub(super) mod list;
mod native;
mod publish;
pub(super) mod removals;

use star_client::Version;

pub(crate) use self::change::Change;
use self::{index::Head, list::List};
use super::{
    Backoff, Entry, NULL_VERSION, Name, Object, Position, Store, decode,
    versions::{is_published, require_content},
};
use crate::error::Result;

/// The value of a key's history record.
#[derive(Clone, Debug)]
pub(super) enum Record {
    /// Format 1. A missing record counts as an empty list.
    List(List),
    /// Format 2.
    Head(Box<Head>),
}

impl Record {
    pub(super) fn decode(key: &str, bytes: &[u8]) -> Result<Self> {
        if bytes.starts_with(br#"{"format":"#) {
            decode(key, bytes).map(Self::Head)
        } else {
            decode(key, bytes).map(List::with_positions).map(Self::List)
        }
    }

    pub(super) fn has_intent(&self) -> bool {
        match self {
            Self::List(list) => list.intent.is_some(),
            Self::Head(head) => head.intent.is_some(),
        }
    }

    fn newest(&self) -> Option<&Entry> {
        match self {
            Self::List(list) => list.versions.last(),
            Self::Head(head) => head.newest.as_ref(),
        }
    }

    fn count(&self) -> u64 {
        match self {
            Self::List(list) => list.versions.len() as u64,
            Self::Head(head) => head.count,
        }
    }
}

/// A key's state at one moment at which no change was in progress.
///
/// Older versions are read on demand, so they are of that moment only if the history [is current](Self::is_current) afterwards.
#[derive(Debug)]
pub(crate) struct History<'a> {
    store: &'a Store,
    pub(super) name: &'a Name,
    /// The version of the record; 0 if there is none.
    revision: Version,
    record: Record,
    pub(super) object: Option<Object>,
    /// A write or delete that the record does not know: one of a native client, or from before versioning. It is the newest entry.
    pub(super) unrecorded: Option<Entry>,
}

impl Store {
    pub(crate) async fn history<'a>(&'a self, name: &'a Name) -> Result<History<'a>> {
        let key = name.history();
        let mut backoff = Backoff::default();
        loop {
            backoff.wait().await?;
            let (revision, record) = match self.client.get(&key).await? {
                Some(found) => (found.version, Record::decode(&key, &found.value)?),
                None => (Version(0), Record::List(List::default())),
            };
            if record.has_intent() && !star_core::planted::is_planted("drop-intent") {
                Box::pin(self.complete_change(name, revision, record)).await?;
                continue;
            }
            let object = self.stat(name.as_str()).await?;
            let mut history = History { store: self, name, revision, record, object, unrecorded: None };
            history.unrecorded = history.find_unrecorded().await?;
            if history.is_current().await? {
                return Ok(history);
            }
        }
    }

    async fn has_revision(&self, name: &Name, revision: Version) -> Result<bool> {
        Ok(self.client.stat(&name.history()).await?.unwrap_or_default().version == revision)
    }

    /// Carries out a record's intent. Returns whether it is known to be complete.
    pub(super) async fn complete_change(&self, name: &Name, revision: Version, record: Record) -> Result<bool> {
        match record {
            Record::List(list) => list.complete(self, name, revision).await,
            Record::Head(head) => head.complete(self, name, revision).await,
        }
    }
}

impl History<'_> {
    pub(super) async fn is_current(&self) -> Result<bool> {
        self.store.has_revision(self.name, self.revision).await
    }

    pub(crate) fn newest(&self) -> Option<&Entry> {
        self.unrecorded.as_ref().or(self.record.newest())
    }

    pub(super) fn newest_recorded(&self) -> Option<&Entry> {
        self.record.newest()
    }

    pub(crate) fn count(&self) -> u64 {
        self.record.count() + u64::from(self.unrecorded.is_some())
    }

    /// Returns whether no version has been recorded.
    pub(super) fn is_new(&self) -> bool {
        matches!(&self.record, Record::List(list) if list.versions.is_empty())
    }

    /// Returns whether it is in format 1, which released gateways may share.
    pub(super) fn is_list(&self) -> bool {
        matches!(&self.record, Record::List(list) if !list.versions.is_empty())
    }

    /// Returns whether the content with this id is stored.
    pub(super) async fn has_content(&self, id: &str) -> Result<bool> {
        Ok(self.store.client.stat(&self.name.content(id)).await?.is_some())
    }

    /// Returns a marker above all entries. Without an `id`, it gets one that names its position.
    pub(super) fn next_entry(&self, id: Option<&str>) -> Entry {
        let newest = self.newest().map_or(Position::MIN, |entry| entry.position);
        let position = id.and_then(Position::of_id).filter(|own| *own > newest).unwrap_or_else(|| newest.next());
        Entry::marker(id.map_or_else(|| position.id(), str::to_owned), position)
    }

    pub(crate) async fn find(&self, id: &str) -> Result<Option<Entry>> {
        match &self.unrecorded {
            Some(entry) if entry.id == id => Ok(Some(entry.clone())),
            _ => self.find_recorded(id).await,
        }
    }

    pub(super) async fn find_recorded(&self, id: &str) -> Result<Option<Entry>> {
        match &self.record {
            Record::List(list) => Ok(list.versions.iter().rfind(|entry| entry.id == id).cloned()),
            Record::Head(head) => head.find(self, id).await,
        }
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
        match &self.record {
            Record::List(list) => entries.extend(list.versions.iter().rev().filter(is_below).take(limit).cloned()),
            Record::Head(head) => entries.extend(head.below(self, position, limit).await?),
        }
        Ok(entries)
    }

    /// Returns the highest position up to `wanted` that no entry has.
    pub(super) async fn free_position(&self, mut wanted: Position) -> Result<Position> {
        loop {
            let is_taken = match &self.record {
                Record::List(list) => list.versions.binary_search_by_key(&wanted, |entry| entry.position).is_ok(),
                Record::Head(_) => self.store.client.stat(&self.store.index_key(self.name, wanted)?).await?.is_some(),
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
        replaced.iter().try_for_each(|old| old.check_unlocked(false))?;
        Ok(Change { added: vec![entry], removed: Vec::from_iter(replaced), ..Change::default() })
    }

    /// The ids are those that earlier releases give, because their gateways may serve the same key.
    async fn find_unrecorded(&self) -> Result<Option<Entry>> {
        if is_published(self.record.newest(), self.object.as_ref()) {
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
