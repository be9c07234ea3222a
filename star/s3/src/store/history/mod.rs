//! The versions of a key.
//!
//! A compare-and-set of the key's history record decides a change, and leaves an intent. Whoever finds the intent completes the change, and
//! then removes the intent. So a gateway may stop at any step, and nobody waits for it.

mod change;
pub(super) mod index;
mod publish;
pub(super) mod removals;

use serde::{Deserialize, Serialize};
use star_client::{Condition, Version};
use star_core::planted::is_planted;

pub(super) use self::change::Added;
pub(crate) use self::change::{Change, Versions};
use self::{
    change::Plan,
    index::{Head, index_key, read_alias},
    publish::{check_publishable, store_content},
};
use super::{
    Backoff, Cluster, Entry, FormatTwo, NULL_VERSION, Name, Object, Outcome, Position, Space, decode,
    format::is_numbered,
    migrate,
    versions::{is_published, require_content, unless_marker},
};
use crate::error::{Code, Result, S3Error};

/// A key's state at one moment at which no change was in progress.
///
/// Older versions are read on demand, so they are of that moment only if the history [is current](Self::is_current) afterwards.
#[derive(Debug)]
pub(crate) struct History<'a> {
    cluster: &'a Cluster,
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

/// When a lifecycle scan first saw an unrecorded object above recorded versions.
///
/// Servers do not record the changes of native clients as versions. The object's own time may be that of a file. Recording the object
/// would rewrite it, which ends its lifetime and fails its writer's compare-and-set.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct FirstSeen {
    format: FormatTwo,
    since_ms: u64,
    /// While either is unchanged, no recorded version has been current.
    revision: Version,
    object_version: Version,
}

pub(super) async fn has_revision(cluster: &Cluster, name: &Name, revision: Version) -> Result<bool> {
    Ok(cluster.client.stat(&name.history()).await?.unwrap_or_default().version == revision)
}

impl<'a> History<'a> {
    pub(crate) async fn read(cluster: &'a Cluster, name: &'a Name) -> Result<Self> {
        let key = name.history();
        let mut backoff = Backoff::default();
        loop {
            backoff.wait().await?;
            let (revision, head) = match cluster.client.get(&key).await? {
                Some(found) if is_numbered(&found.value) => (found.version, decode(&key, &found.value)?),
                Some(old) => (old.version, Box::pin(migrate::read_list(cluster, name, old.version, &old.value)).await?),
                None => (Version(0), Head::of_new_key()),
            };
            if head.intent.is_some() && !is_planted("drop-intent") {
                // The entries stay inline if their records do not fit.
                if let Err(error) = Box::pin(head.complete(cluster, name, revision)).await
                    && (!error.is_no_space || has_revision(cluster, name, revision).await?)
                {
                    return Err(error);
                }
                continue;
            }
            let head = Box::new(head);
            let object = cluster.stat(name.as_str()).await?;
            let time = cluster.time().await?;
            let mut history = Self { cluster, name, revision, head, object, unrecorded: None, time };
            history.unrecorded = history.find_unrecorded().await?;
            if history.is_current().await? {
                return Ok(history);
            }
        }
    }

    pub(super) async fn is_current(&self) -> Result<bool> {
        has_revision(self.cluster, self.name, self.revision).await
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
        Ok(self.cluster.client.stat(&self.name.content(id)).await?.is_some())
    }

    /// Returns when a restore wrote the content of a version, or 0.
    pub(crate) async fn restored_ms(&self, entry: &Entry) -> Result<u64> {
        let Some(id) = entry.content_id() else { return Ok(0) };
        Ok(self.cluster.stat(&self.name.content(id)).await?.map_or(0, |content| content.meta.restored_ms))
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
                [] => self.cluster.client.stat(&index_key(self.cluster, self.name, wanted)?).await?.is_some(),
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

    /// Returns the `version-id-marker` by which a listing continues below an entry.
    pub(super) fn marker_for(&self, entry: &Entry) -> String {
        // A write moves the id `null` to the top, and a native write leaves nothing of an unrecorded id.
        let is_unstable = entry.id == NULL_VERSION || self.unrecorded.as_ref() == Some(entry);
        if !is_unstable || self.count() == 1 {
            return entry.id.clone();
        }
        // The position of an unrecorded entry differs between reads.
        self.newest_recorded().map_or(Position::MIN, |newest| newest.position.just_above()).min(entry.position).id()
    }

    /// Returns the position below which a listing continues. The marker's version may be deleted.
    pub(super) async fn position_of_marker(&self, id: &str) -> Result<Position> {
        if let Some(entry) = self.find(id).await? {
            return Ok(entry.position);
        }
        if is_planted("restart-listing") {
            return Ok(Position::MAX);
        }
        if let Some((_, position)) = self.head.inline.retired().iter().find(|(retired, _)| retired == id) {
            return Ok(*position);
        }
        if let Some(position) = read_alias(self.cluster, self.name, id).await? {
            return Ok(Box::pin(migrate::position_of_deleted(self, self.cluster, id)).await?.unwrap_or(position));
        }
        // Without an alias, `null` was the key's only version.
        let is_last = id == NULL_VERSION && self.head.inline.is_empty() || self.head.count == 0;
        Position::of_id(id).or(is_last.then_some(Position::MIN)).ok_or_else(|| {
            Code::InvalidArgument
                .because("the version in version-id-marker is unknown. List the key again from its start")
        })
    }

    /// Returns the version of the unrecorded object, if it makes recorded versions noncurrent.
    fn replacing_object(&self) -> Option<Version> {
        let replaces = self.unrecorded.is_some() && self.head.count > 0;
        self.object.as_ref().filter(|_| replaces).map(|object| object.info.version)
    }

    fn still_holds(&self, seen: &FirstSeen) -> bool {
        seen.revision == self.revision || self.replacing_object() == Some(seen.object_version)
    }

    /// Dates an unrecorded object by the first call that has seen it, or one of its unrecorded predecessors.
    pub(crate) async fn date_native_write(&mut self) -> Result<()> {
        let Some(object_version) = self.replacing_object() else { return Ok(()) };
        let key = self.name.first_seen();
        let stored = self.cluster.read_record::<FirstSeen>(&key).await?;
        let expected = stored.as_ref().map_or(Version(0), |(version, _)| *version);
        let earlier = stored.map(|(_, seen)| seen).filter(|seen| self.still_holds(seen));
        let since_ms = earlier.as_ref().map_or(self.time.now_ms, |seen| seen.since_ms);
        let seen = FirstSeen { format: FormatTwo, since_ms, revision: self.revision, object_version };
        if earlier.as_ref() != Some(&seen) && !is_planted("native-change-stays-young") {
            self.cluster.write_record(&key, &seen, expected, Space::Reserve).await?;
        }
        self.unrecorded.iter_mut().for_each(|entry| entry.added_ms = since_ms);
        Ok(())
    }

    /// Returns when a scan first saw the unrecorded object.
    pub(super) async fn first_seen_ms(&self) -> Result<Option<u64>> {
        if self.replacing_object().is_none() {
            return Ok(None);
        }
        let stored = self.cluster.read_record::<FirstSeen>(&self.name.first_seen()).await?;
        Ok(stored.filter(|(_, seen)| self.still_holds(seen)).map(|(_, seen)| seen.since_ms))
    }

    async fn forget_first_seen(&self) -> Result<()> {
        let key = self.name.first_seen();
        if self.cluster.client.stat(&key).await?.is_some() {
            self.cluster.client.delete(&key, Condition::Always).await?;
        }
        Ok(())
    }

    /// Returns whether a native client has deleted the object since the last change.
    fn has_native_delete(&self) -> bool {
        self.object.is_none() && (self.unrecorded.is_some() || self.count() == 0 && !self.is_new())
    }

    /// Writes the history record with an intent. Returns `None` if the history is outdated.
    pub(super) async fn commit(&self, change: Change) -> Result<Option<(Version, Box<Head>)>> {
        let Self { cluster, name, revision, .. } = *self;
        let space = change.space;
        if revision == Version(0) && self.object.is_some() {
            // "Still absent" would not show that the object was recorded and deleted meanwhile.
            return cluster.write_record(&name.history(), &Head::of_new_key(), revision, space).await.map(|_| None);
        }
        let mut plan = self.plan(change).await?;
        if let Some(stored) = unless_marker(plan.newest.as_ref()).filter(|newest| !plan.added.contains(newest))
            && plan.expected.is_some()
            && let Err(error) = check_publishable(cluster, name, stored).await
        {
            return if self.is_current().await? { Err(error) } else { Ok(None) };
        }
        let mut copy = None;
        let mut contents = plan.added.iter_mut().filter_map(|entry| entry.content.as_mut());
        if let Some((content, object)) = contents.find(|content| content.id.is_none()).zip(self.object.clone()) {
            object.check_size()?;
            let Some(staged) = cluster.stage_copy(name, name.as_str(), &object).await? else { return Ok(None) };
            content.id = Some(store_content(cluster, name, &staged, object, space).await?);
            copy.clone_from(&content.id);
            if let Some(newest) = plan.newest.as_mut().and_then(|newest| newest.content.as_mut()) {
                newest.id = newest.id.take().or(copy.clone());
            }
        }
        let written = self.write_intent(&plan, space).await;
        let is_unapplied = written.as_ref().map_or_else(S3Error::is_refusal, Option::is_none);
        if let Some(id) = copy.filter(|_| is_unapplied) {
            cluster.client.delete_many(&[name.content(&id)]).await?;
        }
        written
    }

    async fn write_intent(&self, plan: &Plan, space: Space) -> Result<Option<(Version, Box<Head>)>> {
        let Self { cluster, name, revision, .. } = *self;
        if self.unrecorded.is_some() && (plan.expected.is_some() || plan.newest.is_none() || self.object.is_none()) {
            self.forget_first_seen().await?;
        }
        let head = Box::new(Head::after(self, plan).await?);
        Ok(head.write(cluster, name, revision, space, &[]).await?.map(|revision| (revision, head)))
    }

    async fn plan(&self, change: Change) -> Result<Plan> {
        let Change { added, updated, removed, records_unrecorded, mut keeps_object, cause, .. } = change;
        // An entry without stored content only records the key's object, whose write had its event.
        let is_new = |entry: &&Entry| entry.content.is_none() || entry.content_id().is_some();
        let highest = added.iter().filter(is_new).max_by_key(|entry| entry.position).cloned();
        let mut plan = Plan { added, updated, removed, ..Plan::default() };
        if let Some(unrecorded) = &self.unrecorded {
            let take = |entries: &mut Vec<Entry>| {
                entries
                    .iter()
                    .position(|entry| entry.position == unrecorded.position)
                    .map(|index| entries.remove(index))
            };
            plan.discarded = take(&mut plan.removed);
            let relabeled = take(&mut plan.updated);
            let is_replaced = plan.added.iter().any(|entry| entry.position > unrecorded.position);
            // A marker's id depends on the revision.
            let is_marker = unrecorded.content.is_none();
            let must_record = records_unrecorded || relabeled.is_some() || is_replaced || is_marker;
            if plan.discarded.is_none() && must_record {
                let mut entry = relabeled.unwrap_or_else(|| unrecorded.clone());
                entry.added_ms = self.first_seen_ms().await?.unwrap_or(entry.added_ms);
                plan.added.push(entry);
            } else if plan.discarded.is_none() {
                keeps_object = true;
            }
        }
        let surviving = self.newest_except(&plan.removed).await?;
        // Of equal positions, the last counts.
        plan.newest = surviving.iter().chain(&plan.updated).chain(&plan.added).max_by_key(|it| it.position).cloned();
        let is_stored = unless_marker(plan.newest.as_ref()).is_none_or(|newest| newest.content_id().is_some());
        let is_unchanged = is_stored && is_published(plan.newest.as_ref(), self.object.as_ref());
        if !keeps_object && !is_unchanged {
            plan.expected = Some(self.object.as_ref().map_or(Version(0), |object| object.info.version));
        }
        // A restore discards an object that is only a copy of a version.
        let is_copy = self.object.as_ref().is_some_and(|object| object.meta.content_id.is_some());
        let is_discarded_copy = |entry: &Entry| is_copy && self.unrecorded.as_ref() == Some(entry);
        plan.outcomes = plan.deleted().filter(|entry| !is_discarded_copy(entry)).map(Outcome::removed).collect();
        // Of the versions that a restore or an import adds, only the one that becomes current has an event.
        let current = highest.filter(|entry| plan.newest.as_ref() == Some(entry));
        plan.outcomes.extend(current.map(|entry| Outcome::added(&entry, cause)));
        Ok(plan)
    }

    /// Returns the newest recorded entry that is not among `removed`.
    async fn newest_except(&self, removed: &[Entry]) -> Result<Option<Entry>> {
        let stays = |entry: &Entry| removed.iter().all(|gone| gone.position != entry.position);
        let Some(newest) = self.newest_recorded() else { return Ok(None) };
        if stays(newest) {
            return Ok(Some(newest.clone()));
        }
        Ok(self.below(newest.position, removed.len()).await?.into_iter().find(stays))
    }

    /// Returns the key's object if it has this receipt, with the version id that its write has returned.
    pub(super) fn find_attempt(&self, receipt: &str) -> Option<Object> {
        let mut object = self.object.as_ref().filter(|object| object.has_receipt(receipt))?.clone();
        object.meta.version_id = Some(self.newest()?.id.clone()).filter(|id| id != NULL_VERSION);
        Some(object)
    }
}
