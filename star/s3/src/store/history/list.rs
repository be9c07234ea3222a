//! Format 1: the history record lists all versions. Gateways of 0.1.2 share it, until the operator finalizes the upgrade.

use serde::{Deserialize, Serialize};
use star_client::Version;
use star_core::object::RunId;

use super::{History, change::Plan, publish::crash_point};
use crate::{
    error::{Result, ensure},
    store::{Entry, Name, Position, Space, Store, encode},
};

/// Each change rewrites the whole list.
const VERSIONS_MAX: usize = 10_000;
const RECORD_BYTES_MAX: usize = 4 << 20;
/// No object has this version, so an intent that expects it leaves the object unchanged.
const NO_OBJECTS_VERSION: Version = Version(u64::MAX);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::store) struct List {
    /// The oldest first.
    pub(in crate::store) versions: Vec<Entry>,
    pub(in crate::store) intent: Option<Intent>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::store) struct Intent {
    /// The version of the key's object before the change; 0 if it had none.
    expected: Version,
    /// Guards the write of an absent key, which may be absent again when a delayed write arrives.
    pub(in crate::store) fence: Option<RunId>,
    /// The contents that have left the list.
    garbage: Vec<String>,
}

impl List {
    pub(super) fn with_positions(mut self) -> Self {
        let mut position = Position::MIN;
        for entry in &mut self.versions {
            position = position.next_for(&entry.id, entry.added_ms);
            entry.position = position;
        }
        self
    }

    /// Returns the list after a change, with its intent.
    pub(super) async fn after(&self, before: &History<'_>, plan: &Plan) -> Result<Self> {
        let History { store, name, .. } = *before;
        let is_replaced = |old: &Entry| plan.removed.iter().chain(&plan.updated).any(|it| it.position == old.position);
        let kept = self.versions.iter().filter(|old| !is_replaced(old));
        let mut versions: Vec<_> = kept.chain(&plan.updated).chain(&plan.added).cloned().collect();
        versions.sort_by_key(|entry| entry.position);
        if versions.len() >= self.versions.len() {
            ensure!(
                versions.len() <= VERSIONS_MAX && encode(&Self::stored(&versions, None)).len() <= RECORD_BYTES_MAX,
                InvalidRequest,
                "until `star upgrade finalize` has run, a key may have {VERSIONS_MAX} versions, with 4 MiB of descriptions. \
                 Run that, or delete old versions"
            );
        }
        let garbage = plan.removed.iter().filter_map(Entry::content_id).map(str::to_owned).collect();
        let fence = if plan.creates_object() { Some(store.client.create_fence(name.as_str()).await?) } else { None };
        let intent = Intent { expected: plan.expected.unwrap_or(NO_OBJECTS_VERSION), fence, garbage };
        Ok(Self { versions, intent: Some(intent) })
    }

    /// Returns the form that is written. Released gateways refuse positions.
    fn stored(versions: &[Entry], intent: Option<Intent>) -> Self {
        let versions = versions.iter().map(|entry| Entry { position: Position::MIN, ..entry.clone() }).collect();
        Self { versions, intent }
    }

    pub(super) async fn write(
        &self,
        store: &Store,
        name: &Name,
        revision: Version,
        space: Space,
    ) -> Result<Option<Version>> {
        store.write_record(&name.history(), &Self::stored(&self.versions, self.intent.clone()), revision, space).await
    }

    /// Carries out the intent. Returns whether it is known to be complete.
    pub(super) async fn complete(mut self, store: &Store, name: &Name, revision: Version) -> Result<bool> {
        let Some(mut intent) = self.intent.take() else { return Ok(true) };
        let is_done = store.publish(name, self.versions.last(), intent.expected, intent.fence).await?;
        crash_point("applied");
        if let Some(fence) = intent.fence {
            store.client.end_fence(name.as_str(), fence).await?;
        }
        if is_done {
            let mut garbage = Vec::new();
            for id in &intent.garbage {
                garbage.extend(store.key_with_version(name.content(id)).await?);
            }
            // Once the intent is gone, a restore may have brought these contents back.
            if !garbage.is_empty() && store.has_revision(name, revision).await? {
                store.delete_versions(&garbage).await?;
            }
        } else {
            // The new fence counts only if the intent is still in the record.
            intent.fence = Some(store.client.create_fence(name.as_str()).await?);
            self.intent = Some(intent);
        }
        if self.versions.is_empty() {
            store.delete_version(&name.history(), revision).await?;
        } else {
            self.write(store, name, revision, Space::Reserve).await?;
        }
        Ok(is_done)
    }
}
