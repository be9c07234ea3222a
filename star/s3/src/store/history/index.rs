//! Format 2: each version has a record of its own, and the history record is a head of constant size.

use futures_util::{StreamExt, TryStreamExt, future::try_join, stream};
use serde::{Deserialize, Serialize};
use star_client::{Condition, Expiry, Version};
use star_core::object::RunId;

use super::{History, Record, alias::Alias, change::Plan, publish::crash_point};
use crate::{
    error::{Result, is_replaced},
    store::{Entry, FormatTwo, Name, Position, Space, Store, WRITES_IN_FLIGHT, decode, encode, listing::PAGE_ENTRIES},
};

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::store) struct Head {
    /// The first field, by which a head is told from a list.
    format: FormatTwo,
    /// The number of recorded entries. A head without any keeps the id of an unrecorded object from becoming `null`.
    pub(super) count: u64,
    /// A copy of the newest entry's record.
    pub(super) newest: Option<Entry>,
    pub(in crate::store) intent: Option<Intent>,
}

/// What remains to do of a change. Every step may be repeated.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::store) struct Intent {
    /// The version of the key's object before the change, or 0. `None` if the object stays.
    expected: Option<Version>,
    /// Guards every write whose key may be absent, against a delayed gateway.
    pub(in crate::store) fence: Option<RunId>,
    /// The entries whose records are written.
    pub(in crate::store) written: Vec<Entry>,
    /// The foreign ids that were deleted, with their positions.
    retired: Vec<(String, Position)>,
    /// The records and contents to delete, with their versions: a restore may write the same keys again.
    garbage: Vec<(String, Version)>,
}

/// The record of one version.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::store) struct IndexRecord {
    format: FormatTwo,
    pub(in crate::store) entry: Entry,
}

impl Head {
    pub(super) async fn find(&self, history: &History<'_>, id: &str) -> Result<Option<Entry>> {
        let History { store, name, .. } = *history;
        let Some(newest) = &self.newest else { return Ok(None) };
        if newest.id == id || self.count == 1 {
            return Ok((newest.id == id).then(|| newest.clone()));
        }
        let read = async |position: Option<Position>| -> Result<Option<Entry>> {
            // An entry above the newest belongs to a later change, which may not be published yet.
            let Some(position) = position.filter(|position| *position < newest.position) else { return Ok(None) };
            let record = store.read_record::<IndexRecord>(&store.index_key(name, position)?).await?;
            Ok(record.map(|(_, record)| record.entry).filter(|entry| entry.id == id))
        };
        match read(Position::of_id(id)).await? {
            Some(entry) => Ok(Some(entry)),
            None => read(store.alias(name, id).await?.map(|alias| alias.position)).await,
        }
    }

    /// Returns up to `limit` entries below a position, the newest first.
    pub(super) async fn below(&self, history: &History<'_>, position: Position, limit: usize) -> Result<Vec<Entry>> {
        let History { store, name, .. } = *history;
        let Some(newest) = &self.newest else { return Ok(Vec::new()) };
        let mut entries = Vec::from_iter((newest.position < position && limit > 0).then(|| newest.clone()));
        let prefix = name.index("");
        // The tilde sorts behind the suffix that selects the star.
        let mut after = name.index(&position.min(newest.position).sort_key()) + "~";
        let mut has_more = self.count > 1;
        while has_more && entries.len() < limit {
            let count = (limit - entries.len()).min(PAGE_ENTRIES as usize) as u32;
            let page = store.client.list(&prefix, Some(&after), count).await?;
            has_more = page.more;
            // The others belong to longer keys that contain the separator.
            let keys: Vec<_> =
                page.keys.iter().map(String::as_str).filter(|key| !key[prefix.len()..].contains('\0')).collect();
            for (key, found) in keys.iter().zip(store.client.get_many(&keys).await?) {
                entries.extend(
                    found.map(|found| decode::<IndexRecord>(key, &found.value)).transpose()?.map(|it| it.entry),
                );
            }
            after = page.keys.into_iter().next_back().unwrap_or(after);
        }
        Ok(entries)
    }

    /// Returns the head after a change, with its intent. The change of a list must be empty, and then migrates it.
    pub(super) async fn after(before: &History<'_>, plan: &Plan) -> Result<Self> {
        let History { store, name, .. } = *before;
        let mut written = match &before.record {
            Record::List(list) => list.versions.clone(),
            Record::Head(_) => Vec::new(),
        };
        written.extend(plan.added.iter().chain(&plan.updated).cloned());
        let count = (before.record.count() + plan.added.len() as u64).saturating_sub(plan.removed.len() as u64);
        let mut garbage = Vec::new();
        for entry in &plan.removed {
            let content = entry.content_id().map(|id| name.content(id));
            for key in content.into_iter().chain([store.index_key(name, entry.position)?]) {
                garbage.extend(store.key_with_version(key).await?);
            }
        }
        let mut retired = Vec::new();
        for entry in plan.deleted().filter(|entry| entry.has_foreign_id()) {
            if count == 0 {
                // No listing can continue in this key.
                garbage.extend(store.key_with_version(store.alias_key(name, &entry.id)?).await?);
            } else {
                retired.push((entry.id.clone(), entry.position));
            }
        }
        let needs_fence = !written.is_empty() || !retired.is_empty() || plan.creates_object();
        let fence = if needs_fence { Some(store.client.create_fence(name.as_str()).await?) } else { None };
        let intent = Intent { expected: plan.expected, fence, written, retired, garbage };
        Ok(Self { format: FormatTwo, count, newest: plan.newest.clone(), intent: Some(intent) })
    }

    /// Carries out the intent. Returns whether it is known to be complete.
    pub(super) async fn complete(mut self, store: &Store, name: &Name, revision: Version) -> Result<bool> {
        let Some(mut intent) = self.intent.take() else { return Ok(true) };
        let publish = async {
            match intent.expected {
                Some(expected) => store.publish(name, self.newest.as_ref(), expected, intent.fence).await,
                None => Ok(true),
            }
        };
        let is_done = try_join(intent.write_records(store, name), publish).await? == (true, true);
        crash_point("applied");
        if !is_done && !store.has_revision(name, revision).await? {
            return Ok(false);
        }
        if let Some(fence) = intent.fence {
            store.client.end_fence(name.as_str(), fence).await?;
        }
        if is_done {
            store.delete_versions(&intent.garbage).await?;
        } else {
            // The new fence counts only if the intent is still in the record.
            intent.fence = Some(store.client.create_fence(name.as_str()).await?);
            self.intent = Some(intent);
        }
        if is_done && self.newest.is_none() && store.client.stat(name.as_str()).await?.is_none() {
            store.delete_version(&name.history(), revision).await?;
        } else {
            store.write_record(&name.history(), &self, revision, Space::Reserve).await?;
        }
        Ok(is_done)
    }
}

impl Intent {
    /// Returns `false` if the fence has ended.
    async fn write_records(&self, store: &Store, name: &Name) -> Result<bool> {
        let mut records = Vec::new();
        for entry in &self.written {
            let record = IndexRecord { format: FormatTwo, entry: entry.clone() };
            records.push((store.index_key(name, entry.position)?, encode(&record), Expiry::Never));
            if entry.has_foreign_id() {
                records.push((store.alias_key(name, &entry.id)?, encode(&Alias::at(entry.position)), Expiry::Never));
            }
        }
        for (id, position) in &self.retired {
            records.push((store.alias_key(name, id)?, encode(&Alias::at(*position)), Alias::expiry_after_delete()));
        }
        let write = async |(key, value, expiry): (String, String, Expiry)| {
            let mut options = Space::Reserve.record_options();
            options.fence = self.fence;
            options.expiry = expiry;
            store.client.put(&key, value, options, Condition::Always).await.map(drop)
        };
        match stream::iter(records).map(write).buffer_unordered(WRITES_IN_FLIGHT).try_collect::<()>().await {
            Err(error) if is_replaced(&error) => Ok(false),
            written => Ok(written.map(|()| true)?),
        }
    }
}

impl Store {
    /// A fence guards only keys of its own star.
    pub(super) fn index_key(&self, name: &Name, position: Position) -> Result<String> {
        Ok(self.client.colocated_key(name.index(&position.sort_key()), name.as_str())?)
    }
}
