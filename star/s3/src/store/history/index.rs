//! Each version has a record of its own, and the history record is a head of constant size.
//!
//! A head holds its entries itself ([`Inline`]) while records of their own need space that a full cluster does not have.

use futures_util::{StreamExt, TryStreamExt, future::try_join, stream};
use serde::{Deserialize, Serialize};
use star_client::{Attributes, Condition, Expiry, Version};
use star_core::object::RunId;

use super::{
    History,
    change::Plan,
    has_revision,
    publish::{crash_point, publish},
};
use crate::{
    error::{Result, is_replaced},
    http::text::DAY_MS,
    store::{
        Cluster, Entry, FormatTwo, Name, Outcome, Position, Space, WRITES_IN_FLIGHT, decode, encode,
        listing::PAGE_ENTRIES, object::is_default, position::hash, written,
    },
};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::store) struct Head {
    format: FormatTwo,
    /// The number of recorded entries. A head without any keeps the id of an unrecorded object from becoming `null`.
    pub(in crate::store) count: u64,
    /// A copy of the newest entry's record.
    pub(in crate::store) newest: Option<Entry>,
    pub(in crate::store) intent: Option<Intent>,
    /// Whether the key has never had a recorded entry.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(in crate::store) is_new: bool,
    /// While it has the entries, their records may be missing or outdated.
    #[serde(default, skip_serializing_if = "Inline::is_empty")]
    pub(in crate::store) inline: Inline,
}

/// What remains to do of a change. Every step may be repeated.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::store) struct Intent {
    /// The version of the key's object before the change, or 0. `None` if the object stays.
    pub(in crate::store) expected: Option<Version>,
    /// Guards every write whose key may be absent, against a delayed gateway.
    pub(in crate::store) fence: Option<RunId>,
    /// The entries whose records are written.
    pub(in crate::store) written: Vec<Entry>,
    /// The foreign ids that were deleted, with their positions.
    pub(in crate::store) retired: Vec<(String, Position)>,
    /// What the write that removes the intent announces.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(in crate::store) outcomes: Vec<Outcome>,
    /// The records and contents to delete, with their versions: a restore may write the same keys again.
    pub(in crate::store) garbage: Vec<(String, Version)>,
    /// Whether the inline entries move to records of their own. That is given up if they do not fit.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(in crate::store) moves_inline: bool,
}

/// The record of one version.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::store) struct IndexRecord {
    format: FormatTwo,
    pub(in crate::store) entry: Entry,
}

impl Head {
    pub(super) fn of_new_key() -> Self {
        Self { is_new: true, ..Self::default() }
    }

    pub(super) async fn find(&self, history: &History<'_>, id: &str) -> Result<Option<Entry>> {
        let History { cluster, name, .. } = *history;
        let Some(newest) = &self.newest else { return Ok(None) };
        if newest.id == id || self.count == 1 {
            return Ok((newest.id == id).then(|| newest.clone()));
        }
        if !self.inline.is_empty() {
            return Ok(self.inline.entries().iter().rfind(|entry| entry.id == id).cloned());
        }
        let read = async |position: Option<Position>| -> Result<Option<Entry>> {
            // An entry above the newest belongs to a later change, which may not be published yet.
            let Some(position) = position.filter(|position| *position < newest.position) else { return Ok(None) };
            let record = cluster.read_record::<IndexRecord>(&index_key(cluster, name, position)?).await?;
            Ok(record.map(|(_, record)| record.entry).filter(|entry| entry.id == id))
        };
        match read(Position::of_id(id)).await? {
            Some(entry) => Ok(Some(entry)),
            None => read(read_alias(cluster, name, id).await?).await,
        }
    }

    /// Returns up to `limit` entries below a position, the newest first.
    pub(super) async fn below(&self, history: &History<'_>, position: Position, limit: usize) -> Result<Vec<Entry>> {
        let History { cluster, name, .. } = *history;
        let Some(newest) = &self.newest else { return Ok(Vec::new()) };
        if !self.inline.is_empty() {
            let lower = self.inline.entries().iter().rev().filter(|entry| entry.position < position);
            return Ok(lower.take(limit).cloned().collect());
        }
        let mut entries = Vec::from_iter((newest.position < position && limit > 0).then(|| newest.clone()));
        let prefix = name.index("");
        // The tilde sorts behind the suffix that selects the star.
        let mut after = name.index(&position.min(newest.position).sort_key()) + "~";
        let mut has_more = self.count > 1;
        while has_more && entries.len() < limit {
            let count = (limit - entries.len()).min(PAGE_ENTRIES as usize) as u32;
            let page = cluster.client.list(&prefix, Some(&after), count).await?;
            has_more = page.more;
            // The others belong to longer keys that contain the separator.
            let keys: Vec<_> =
                page.keys.iter().map(String::as_str).filter(|key| !key[prefix.len()..].contains('\0')).collect();
            for (key, found) in keys.iter().zip(cluster.client.get_many(&keys).await?) {
                entries.extend(
                    found.map(|found| decode::<IndexRecord>(key, &found.value)).transpose()?.map(|it| it.entry),
                );
            }
            after = page.keys.into_iter().next_back().unwrap_or(after);
        }
        Ok(entries)
    }

    /// Returns the head after a change, with its intent.
    pub(super) async fn after(before: &History<'_>, plan: &Plan) -> Result<Self> {
        let History { cluster, name, .. } = *before;
        let is_inline = !before.head.inline.is_empty();
        let inline = if is_inline { before.head.inline.after(plan) } else { Inline::default() };
        let written: Vec<_> = plan.added.iter().chain(&plan.updated).filter(|_| !is_inline).cloned().collect();
        let count = (before.head.count + plan.added.len() as u64).saturating_sub(plan.removed.len() as u64);
        let mut garbage = Vec::new();
        for entry in &plan.removed {
            let content = entry.content_id().map(|id| name.content(id));
            for key in content.into_iter().chain([index_key(cluster, name, entry.position)?]) {
                garbage.extend(cluster.key_with_version(key).await?);
            }
        }
        let mut retired = Vec::new();
        for entry in plan.deleted().filter(|entry| entry.has_foreign_id()) {
            if count == 0 || is_inline {
                // No listing can continue in this key, or the head has the position.
                garbage.extend(cluster.key_with_version(alias_key(cluster, name, &entry.id)?).await?);
            } else {
                retired.push((entry.id.clone(), entry.position));
            }
        }
        let needs_fence = !written.is_empty() || !retired.is_empty() || plan.creates_object() || plan.moves_inline;
        let fence = if needs_fence { Some(cluster.client.create_fence(name.as_str()).await?) } else { None };
        let intent = Intent {
            expected: plan.expected,
            fence,
            written,
            retired,
            garbage,
            moves_inline: plan.moves_inline,
            outcomes: plan.outcomes.clone(),
        };
        Ok(Self { count, newest: plan.newest.clone(), intent: Some(intent), inline, ..Self::default() })
    }

    /// Replaces the record, if it has this revision. The write's `s3:` entry announces the `completed` outcomes.
    pub(super) async fn write(
        &self,
        cluster: &Cluster,
        name: &Name,
        revision: Version,
        space: Space,
        completed: &[Outcome],
    ) -> Result<Option<Version>> {
        let mut options = space.record_options();
        if !completed.is_empty() {
            options = options.metadata(Attributes::S3_ENTRY, Outcome::entry(completed));
        } else if self.intent.as_ref().is_some_and(|intent| !intent.outcomes.is_empty()) {
            options = options.metadata(Attributes::S3_ENTRY, Outcome::PENDING);
        }
        Ok(written(cluster.client.put(&name.history(), encode(self), options, Condition::IfVersion(revision)).await?))
    }

    /// Carries out the intent. Returns whether it is known to be complete.
    pub(in crate::store) async fn complete(
        mut self,
        cluster: &Cluster,
        name: &Name,
        revision: Version,
    ) -> Result<bool> {
        let Some(mut intent) = self.intent.take() else { return Ok(true) };
        let publish = async {
            match intent.expected {
                Some(expected) => publish(cluster, name, self.newest.as_ref(), expected, intent.fence).await,
                None => Ok(true),
            }
        };
        let is_done = match try_join(intent.write_records(cluster, name, &self.inline), publish).await {
            Err(error) if error.is_no_space && intent.moves_inline => {
                // The records that are written stay. Each is deleted with its entry, or replaced by the next move.
                intent.end_fence(cluster, name).await?;
                cluster.write_record(&name.history(), &self, revision, Space::Reserve).await?;
                return Err(error);
            }
            results => results? == (true, true),
        };
        crash_point("applied");
        if !is_done && !has_revision(cluster, name, revision).await? {
            return Ok(false);
        }
        intent.end_fence(cluster, name).await?;
        if !is_done {
            // The new fence counts only if the intent is still in the record.
            intent.fence = Some(cluster.client.create_fence(name.as_str()).await?);
            self.intent = Some(intent);
            return self.write(cluster, name, revision, Space::Reserve, &[]).await.map(|_| false);
        }
        cluster.delete_versions(&intent.garbage).await?;
        if intent.moves_inline {
            self.inline = Inline::default();
        }
        let is_unused = self.newest.is_none() && cluster.client.stat(name.as_str()).await?.is_none();
        let mut revision = revision;
        if !is_unused || !intent.outcomes.is_empty() {
            // A delete cannot announce anything. The empty intent makes the next reader delete the head, if this gateway stops first.
            self.intent = is_unused.then(Intent::default);
            let Some(next) = self.write(cluster, name, revision, Space::Reserve, &intent.outcomes).await? else {
                return Ok(false);
            };
            revision = next;
        }
        if is_unused {
            cluster.delete_version(&name.history(), revision).await?;
        }
        Ok(true)
    }
}

impl Intent {
    pub(super) async fn end_fence(&self, cluster: &Cluster, name: &Name) -> Result<()> {
        let Some(fence) = self.fence else { return Ok(()) };
        Ok(cluster.client.end_fence(name.as_str(), fence).await?)
    }

    /// Returns `false` if the fence has ended.
    async fn write_records(&self, cluster: &Cluster, name: &Name, inline: &Inline) -> Result<bool> {
        let (written, retired, space) = if self.moves_inline {
            // They may be more than the reserve holds, and no delete would be accepted afterwards.
            (inline.entries(), inline.retired(), Space::Ordinary)
        } else {
            (&self.written[..], &self.retired[..], Space::Reserve)
        };
        let mut records = Vec::new();
        for entry in written {
            let record = IndexRecord { format: FormatTwo, entry: entry.clone() };
            records.push((index_key(cluster, name, entry.position)?, encode(&record), Expiry::Never));
            if entry.has_foreign_id() {
                records.push((alias_key(cluster, name, &entry.id)?, encode(&Alias::at(entry.position)), Expiry::Never));
            }
        }
        for (id, position) in retired {
            let expiry = Alias::expiry_after_delete(cluster.time().await?.now_ms);
            records.push((alias_key(cluster, name, id)?, encode(&Alias::at(*position)), expiry));
        }
        let write = async |(key, value, expiry): (String, String, Expiry)| {
            let mut options = space.record_options();
            options.fence = self.fence;
            options.expiry = expiry;
            cluster.client.put(&key, value, options, Condition::Always).await.map(drop)
        };
        match stream::iter(records).map(write).buffer_unordered(WRITES_IN_FLIGHT).try_collect::<()>().await {
            Err(error) if is_replaced(&error) => Ok(false),
            written => Ok(written.map(|()| true)?),
        }
    }
}

/// A fence guards only keys of its own star.
pub(super) fn index_key(cluster: &Cluster, name: &Name, position: Position) -> Result<String> {
    Ok(cluster.client.colocated_key(name.index(&position.sort_key()), name.as_str())?)
}

pub(in crate::store) fn alias_key(cluster: &Cluster, name: &Name, id: &str) -> Result<String> {
    Ok(cluster.client.colocated_key(name.alias(&format!("{:032x}", hash(id))), name.as_str())?)
}

pub(super) async fn read_alias(cluster: &Cluster, name: &Name, id: &str) -> Result<Option<Position>> {
    Ok(cluster.read_record::<Alias>(&alias_key(cluster, name, id)?).await?.map(|(_, alias)| alias.position))
}

/// The position of a foreign id. It outlives its version by a day, so that a listing can continue behind a deleted marker.
#[derive(Debug, Serialize, Deserialize)]
struct Alias {
    format: FormatTwo,
    position: Position,
}

impl Alias {
    fn at(position: Position) -> Self {
        Self { format: FormatTwo, position }
    }

    fn expiry_after_delete(now_ms: u64) -> Expiry {
        Expiry::AtMs(now_ms + DAY_MS)
    }
}

/// All entries of a key, or none. Removing an entry makes it shorter, and needs no other record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Packed", into = "Packed")]
pub(in crate::store) struct Inline {
    /// The oldest first.
    entries: Vec<Entry>,
    /// The foreign ids that were deleted, with their positions. They stand in for aliases.
    retired: Vec<(String, Position)>,
}

/// The stored form of [`Inline`]. An entry has no position if [`Position::next_for`] derives it from the previous one.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Packed {
    entries: Vec<Entry>,
    #[serde(default, skip_serializing_if = "is_default")]
    retired: Vec<(String, Position)>,
}

impl From<Packed> for Inline {
    fn from(Packed { entries, retired }: Packed) -> Self {
        Self { retired, ..Self::of(entries) }
    }
}

impl From<Inline> for Packed {
    fn from(Inline { mut entries, retired }: Inline) -> Self {
        let mut previous = Position::MIN;
        for entry in &mut entries {
            let derived = previous.next_for(&entry.id, entry.added_ms);
            previous = entry.position;
            if entry.position == derived {
                entry.position = Position::MIN;
            }
        }
        Self { entries, retired }
    }
}

impl Inline {
    /// Takes entries in ascending order, and derives the positions that they lack.
    pub(in crate::store) fn of(mut entries: Vec<Entry>) -> Self {
        let mut previous = Position::MIN;
        for entry in &mut entries {
            if entry.position == Position::MIN {
                entry.position = previous.next_for(&entry.id, entry.added_ms);
            }
            previous = entry.position;
        }
        Self { entries, retired: Vec::new() }
    }

    pub(in crate::store) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(in crate::store) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    pub(super) fn retired(&self) -> &[(String, Position)] {
        &self.retired
    }

    /// Returns the entries after a change.
    pub(super) fn after(&self, plan: &Plan) -> Self {
        let is_replaced = |old: &Entry| plan.removed.iter().chain(&plan.updated).any(|it| it.position == old.position);
        let kept = self.entries.iter().filter(|old| !is_replaced(old));
        let mut entries: Vec<_> = kept.chain(&plan.updated).chain(&plan.added).cloned().collect();
        entries.sort_by_key(|entry| entry.position);
        // An id has one alias, and `null` can return.
        let is_changed = |id: &str| plan.added.iter().chain(plan.deleted()).any(|entry| entry.id == id);
        let earlier = self.retired.iter().filter(|(id, _)| !is_changed(id)).cloned();
        let deleted = plan.deleted().filter(|entry| entry.has_foreign_id());
        Self { entries, retired: earlier.chain(deleted.map(|entry| (entry.id.clone(), entry.position))).collect() }
    }
}
