//! Changes a key's versions and its object together.

use star_client::Version;

use super::{History, index::Head, publish::crash_point, removals::Pending};
use crate::{
    error::{Result, S3Error},
    store::{
        Backoff, Bucket, Changes, Entry, Name, Space, Store, Usage,
        import::copied,
        versions::{is_published, unless_marker},
    },
};

/// What a request wants to change. Updated and removed entries come from the same [`History`].
#[derive(Debug, Default)]
pub(crate) struct Change {
    pub(in crate::store) added: Vec<Entry>,
    /// Entries with new labels.
    pub(in crate::store) updated: Vec<Entry>,
    pub(crate) removed: Vec<Entry>,
    /// Whether to record the unrecorded entry, although no other change needs that.
    pub(in crate::store) records_unrecorded: bool,
    /// Whether the key's object stays as it is, whatever the newest entry says.
    pub(in crate::store) keeps_object: bool,
    /// Whether it takes back a write into a deleted bucket, which must leave no record.
    pub(in crate::store) is_undo: bool,
    pub(in crate::store) space: Space,
}

impl Change {
    /// Returns an empty change that a full cluster accepts.
    pub(crate) fn freeing_space() -> Self {
        Self { space: Space::Reserve, ..Self::default() }
    }

    fn is_empty(&self) -> bool {
        self.added.is_empty() && self.updated.is_empty() && self.removed.is_empty() && !self.records_unrecorded
    }
}

/// A change in terms of the recorded entries.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) added: Vec<Entry>,
    pub(super) updated: Vec<Entry>,
    pub(super) removed: Vec<Entry>,
    /// The unrecorded entry, if the change removes it.
    discarded: Option<Entry>,
    /// The newest recorded entry afterwards.
    pub(super) newest: Option<Entry>,
    /// The version of the key's object, or 0, if the change must replace it.
    pub(super) expected: Option<Version>,
    /// Whether the inline entries get records of their own.
    pub(super) moves_inline: bool,
}

impl Plan {
    pub(super) fn creates_object(&self) -> bool {
        self.expected == Some(Version(0))
    }

    /// Returns the entries whose ids no longer exist afterwards.
    pub(super) fn deleted(&self) -> impl Iterator<Item = &Entry> {
        self.removed.iter().chain(&self.discarded).filter(|old| self.added.iter().all(|new| new.id != old.id))
    }
}

impl Store {
    /// Applies the change that `decide` returns atomically, and returns its second result. It may run several times.
    ///
    /// After an error that [is a refusal](S3Error::is_refusal), nothing has changed.
    pub(crate) async fn change_versions<T>(
        &self,
        bucket: &Bucket,
        name: &Name,
        decide: impl AsyncFn(&History<'_>) -> Result<(Change, T)>,
    ) -> Result<T> {
        let mut backoff = Backoff::default();
        let mut recorded = Pending::default();
        loop {
            backoff.wait().await?;
            let before = self.history(name).await?;
            let (change, result) = match decide(&before).await {
                Ok((change, result)) if !change.is_empty() => (change, result),
                unchanged if before.is_current().await? => return unchanged.map(|(_, result)| result),
                _ => continue,
            };
            let changes =
                Changes { added: Usage::of_entries(&change.added), removed: Usage::of_entries(&change.removed) };
            // The move needs space, so a change that only frees space does not try it.
            let grows = !change.added.is_empty() || change.space == Space::Ordinary;
            let moves_inline = grows && !before.head.inline.is_empty();
            let pending = before.pending_removals(&change);
            if !pending.is_covered_by(&recorded) {
                Box::pin(self.record_removals(name, &pending)).await?;
                recorded = pending;
            }
            for entry in &change.removed {
                Box::pin(copied::record_entry(&self.client, name, entry)).await?;
            }
            if let Some((revision, head)) = Box::pin(before.commit(change)).await? {
                let finished = self.finish(name, revision, head).await;
                self.count(bucket, changes).await;
                finished?;
                if moves_inline && let Err(error) = Box::pin(self.move_inline(name)).await {
                    tracing::debug!(key = name.as_str(), %error, "the versions stay in the key's head");
                }
                return Ok(result);
            }
        }
    }

    /// Gives a key's inline entries records of their own, unless another change comes first. No version changes.
    async fn move_inline(&self, name: &Name) -> Result<()> {
        let before = self.history(name).await?;
        if before.head.inline.is_empty() {
            return Ok(());
        }
        let head = Head::after(&before, &Plan { moves_inline: true, ..before.plan(Change::default()).await? }).await?;
        match self.write_record(&name.history(), &head, before.revision, Space::Ordinary).await {
            Ok(Some(revision)) => head.complete(self, name, revision).await.map(drop),
            unwritten => {
                // On a full cluster, the fence takes a part of the reserve.
                if let Some(intent) = &head.intent {
                    intent.end_fence(self, name).await?;
                }
                unwritten.map(drop)
            }
        }
    }

    async fn finish(&self, name: &Name, revision: Version, head: Box<Head>) -> Result<()> {
        crash_point("decided");
        let complete = async {
            if !head.complete(self, name, revision).await? {
                self.history(name).await?;
            }
            Ok(())
        };
        Box::pin(complete).await.map_err(S3Error::into_server_error)
    }
}

impl History<'_> {
    /// Writes the history record with an intent. Returns `None` if the history is outdated.
    pub(in crate::store) async fn commit(&self, change: Change) -> Result<Option<(Version, Box<Head>)>> {
        let Self { store, name, revision, .. } = *self;
        let space = change.space;
        if revision == Version(0) && self.object.is_some() {
            // "Still absent" would not show that the object was recorded and deleted meanwhile.
            return store.write_record(&name.history(), &Head::of_new_key(), revision, space).await.map(|_| None);
        }
        let mut plan = self.plan(change).await?;
        if let Some(stored) = unless_marker(plan.newest.as_ref()).filter(|newest| !plan.added.contains(newest))
            && plan.expected.is_some()
            && let Err(error) = store.check_publishable(name, stored).await
        {
            return if self.is_current().await? { Err(error) } else { Ok(None) };
        }
        let mut copy = None;
        let mut contents = plan.added.iter_mut().filter_map(|entry| entry.content.as_mut());
        if let Some((content, object)) = contents.find(|content| content.id.is_none()).zip(self.object.clone()) {
            object.check_size()?;
            let Some(staged) = store.stage_copy(name, name.as_str(), &object).await? else { return Ok(None) };
            content.id = Some(store.store_content(name, &staged, object, space).await?);
            copy.clone_from(&content.id);
            if let Some(newest) = plan.newest.as_mut().and_then(|newest| newest.content.as_mut()) {
                newest.id = newest.id.take().or(copy.clone());
            }
        }
        let written = self.write_intent(&plan, space).await;
        let is_unapplied = written.as_ref().map_or_else(S3Error::is_refusal, Option::is_none);
        if let Some(id) = copy.filter(|_| is_unapplied) {
            store.client.delete_many(&[name.content(&id)]).await?;
        }
        written
    }

    async fn write_intent(&self, plan: &Plan, space: Space) -> Result<Option<(Version, Box<Head>)>> {
        let Self { store, name, revision, .. } = *self;
        if self.unrecorded.is_some() && (plan.expected.is_some() || plan.newest.is_none() || self.object.is_none()) {
            self.forget_first_seen().await?;
        }
        let head = Box::new(Head::after(self, plan).await?);
        Ok(store.write_record(&name.history(), &head, revision, space).await?.map(|revision| (revision, head)))
    }

    async fn plan(&self, change: Change) -> Result<Plan> {
        let Change { added, updated, removed, records_unrecorded, mut keeps_object, .. } = change;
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
}
