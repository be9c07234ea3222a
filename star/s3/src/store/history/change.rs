//! Changes a key's versions and its object together.

use star_client::Version;

use super::{History, index::Head, publish::crash_point, removals::Pending};
use crate::{
    error::{Result, S3Error},
    store::{Backoff, Bucket, Changes, Entry, Name, Space, Store, Usage, import::copied},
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
    pub(super) discarded: Option<Entry>,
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
            let pending = Pending::of(&before, &change);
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
