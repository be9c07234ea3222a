//! The bucket that an import writes to.

mod compare;
pub(super) mod copied;
mod description;

use std::{collections::BTreeSet, rc::Rc};

use star_client::{ClientError, Condition, ObjectWriter, Staged, StarClient, WriteOptions};
use star_core::planted::is_planted;

pub(crate) use self::compare::Origin;
pub use self::{
    compare::{Comparison, Cursor, Slot, SourceId, State, Version, fingerprint},
    description::{Description, Digest, Digester},
};
use self::{
    compare::{assign_positions, keep_place_of_null},
    copied::{DELETED, Record},
};
use super::{
    Bucket, Change, Entry, EqualParts, History, Labels, NULL_VERSION, Name, Object, Position, Query, Space, Store,
    listing::PAGE_ENTRIES, position::hash, written,
};
use crate::error::{self, Code, S3Error, ensure};

/// The name under which a bucket records its [`SourceId`].
const SOURCE: &str = "source";

type Result<T, E = TargetError> = std::result::Result<T, E>;

/// Why an import could not read or change a bucket.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TargetError {
    /// The change would destroy what a client has written, or break a lock.
    #[error("{}", .0.message())]
    Conflict(S3Error),
    /// The cluster is full, or does not serve. The change may still take effect.
    #[error("{}", .0.message())]
    Unavailable(S3Error),
    /// Any other reason, such as a limit.
    #[error("{}", .0.message())]
    Refused(S3Error),
}

impl From<S3Error> for TargetError {
    fn from(error: S3Error) -> Self {
        match error.code {
            Code::OperationAborted | Code::AccessDenied => Self::Conflict(error),
            Code::SlowDown => Self::Unavailable(error),
            _ => Self::Refused(error),
        }
    }
}

impl From<ClientError> for TargetError {
    fn from(error: ClientError) -> Self {
        S3Error::from(error).into()
    }
}

/// The bytes of a version on their way to the servers. If it is dropped, they delete them.
#[derive(Debug)]
pub struct Upload(ObjectWriter);

impl Upload {
    /// Appends bytes.
    pub async fn append(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(self.0.append(bytes).await?)
    }
}

/// A version that [`Target::add`] can make visible.
#[derive(Debug)]
pub struct Prepared {
    name: Name,
    entry: Entry,
    /// The object, in a bucket without versioning.
    staged: Option<Box<(Staged, Object)>>,
}

/// The result of [`Target::refresh`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refreshed {
    /// Nothing has changed at the source.
    Unchanged,
    /// The tags, the lock or the ACL were updated.
    Updated,
    /// The metadata or the headers have changed, so the version must be copied again.
    Outdated,
}

/// A bucket of Star, as the target of one source. Its writes obey neither the quota nor the default retention.
#[derive(Debug)]
pub struct Target {
    store: Store,
    name: String,
    source: SourceId,
    is_dry_run: bool,
}

impl Target {
    /// Names the bucket. In a dry run it may be missing, and only [`Self::upload`] and [`Self::add`] write.
    pub fn new(client: &StarClient, name: &str, source: SourceId, is_dry_run: bool) -> Self {
        Self { store: Store::new(client.clone()), name: name.to_owned(), source, is_dry_run }
    }

    /// Creates the bucket, unless it exists.
    pub async fn create(&self) -> Result<()> {
        if !self.is_dry_run {
            self.store.buckets().create(&self.name, None, false, true).await?;
        }
        if self.recorded_setting(SOURCE).await? != Some(self.source.to_record()) {
            self.record_setting(SOURCE, self.source.to_record()).await?;
        }
        self.record_bucket().await
    }

    /// Returns the names of the buckets that were last imported from the server at `address`.
    pub async fn imported_buckets(client: &StarClient, address: &str) -> Result<Vec<String>> {
        let buckets = Store::new(client.clone()).buckets().all().await?;
        let is_from_there =
            |bucket: &&Rc<Bucket>| bucket.imported.get(SOURCE).is_some_and(|[it, _]| *it == fingerprint(address));
        Ok(buckets.iter().filter(is_from_there).map(|bucket| bucket.name.clone()).collect())
    }

    async fn bucket(&self) -> Result<Rc<Bucket>> {
        match self.store.buckets().find(&self.name).await? {
            Some(bucket) => Ok(bucket),
            None if self.is_dry_run => Ok(Rc::new(Bucket::default().reopened(&self.name))),
            None => Err(Bucket::missing(&self.name).into()),
        }
    }

    /// Returns whether the ACLs of the bucket and its objects take effect.
    pub async fn has_acls(&self) -> Result<bool> {
        Ok(self.bucket().await?.access.has_acls())
    }

    /// Returns whether the bucket has a quota. [`crate::buckets::measure`] must then count what was imported.
    pub async fn has_quota(&self) -> Result<bool> {
        Ok(self.bucket().await?.quota.is_some())
    }

    /// Returns the fingerprints that [`Self::record_setting`] has stored.
    pub async fn recorded_setting(&self, setting: &str) -> Result<Option<[u32; 2]>> {
        Ok(self.bucket().await?.imported.get(setting).copied())
    }

    /// Stores the fingerprints of a setting at the source and in Star, so that a later run can tell which side has changed.
    pub async fn record_setting(&self, setting: &str, fingerprints: [u32; 2]) -> Result<()> {
        if !self.is_dry_run {
            let record = |bucket: &mut Bucket| _ = bucket.imported.insert(setting.to_owned(), fingerprints);
            self.store.buckets().configure(&self.name, record).await?;
        }
        Ok(())
    }

    /// Returns the next keys that have an object or versions, in ascending order. An empty page is the end.
    pub async fn keys(&self, prefix: &str, after: &str) -> Result<Vec<String>> {
        let bucket = self.bucket().await?;
        let query = Query::all(&bucket, prefix, after);
        let mut keys: BTreeSet<_> =
            self.store.listings().list_objects(query).await?.into_iter().map(|(key, _)| key).collect();
        keys.extend(self.store.listings().list_histories(query).await?.into_iter().map(|(key, _)| key));
        Ok(keys.into_iter().take(query.limit).collect())
    }

    /// Compares consecutive versions of a key, the newest first. They all belong behind `cursor`.
    pub async fn compare(&self, key: &str, versions: Vec<Version>, cursor: Cursor) -> Result<Comparison> {
        let name = Name::new(&self.name, key)?;
        let bucket = self.bucket().await?;
        let mut found = Vec::new();
        let count = if bucket.is_versioned() {
            let mut history = History::read(&self.store.cluster, &name).await?;
            let has_ids = versions.iter().any(|version| version.id != NULL_VERSION);
            if has_ids && !self.is_dry_run && unrecorded_import(&history).is_some() {
                Box::pin(self.record_import(&bucket, &name)).await?;
                history = History::read(&self.store.cluster, &name).await?;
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
            let entry = self.store.cluster.stat(name.as_str()).await?.as_ref().map(Entry::null);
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
        let next = Cursor(assign_positions(&mut slots, &fixed, cursor.0, self.store.cluster.time().await?.now_ms));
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
        Ok(self.store.versions().change(bucket, name, record).await?)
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

    fn check_replaceable(&self, existing: &Entry, version: &Version) -> error::Result<()> {
        ensure!(
            version.id == NULL_VERSION || existing.etag().unwrap_or_default() == version.etag,
            OperationAborted,
            "Star has other bytes under this version id. Delete that version to import this one"
        );
        self.check_removable(existing)
    }

    /// Fails unless an entry is from this source, as it was imported, and not locked.
    fn check_removable(&self, entry: &Entry) -> error::Result<()> {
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
                    .check_unlocked(false, self.store.cluster.clock.reached_ms())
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
            History::read(&self.store.cluster, &name).await?.below(after.0, limit).await?
        } else {
            Vec::from_iter(self.store.cluster.stat(name.as_str()).await?.as_ref().map(Entry::null))
        };
        entries.retain(|entry| entry.position >= until.0);
        let next = entries.get(limit - 1).map(|last| Cursor(last.position));
        entries.retain(|entry| entry.labels.origin.is_some_and(|origin| origin.source.matches(self.source)));
        Ok((entries.iter().map(Version::of).collect(), next))
    }

    /// Begins to send the bytes of a version.
    pub fn upload(&self, slot: &Slot) -> Upload {
        let mut writer = self.store.cluster.client.writer(slot.name.as_str(), WriteOptions::default());
        writer.reserve(slot.version.size);
        Upload(writer)
    }

    /// Prepares a delete marker.
    pub fn prepare_marker(&self, slot: &Slot) -> Prepared {
        let entry = Entry { labels: Labels::default().imported_from(self.source, 0), ..marker(slot) };
        Prepared { name: slot.name.clone(), entry, staged: None }
    }

    /// Ends an upload that the caller has verified. The version keeps the entity tag of its listing.
    pub async fn prepare(
        &self,
        slot: &Slot,
        upload: Upload,
        description: Description,
        digest: Digest,
    ) -> Result<Prepared> {
        let Slot { name, version, .. } = slot;
        let fingerprint = description.fingerprint();
        let mut object = description.0;
        object.check_size()?;
        let staged = upload.0.stage().await?;
        object.info.size = staged.size();
        object.info.modified_ms = Some(version.modified_ms);
        let meta = &mut object.meta;
        meta.etag.clone_from(&version.etag);
        meta.labels = std::mem::take(&mut meta.labels).imported_from(self.source, fingerprint);
        let runs = digest.parts.chunk_by(u64::eq);
        meta.parts = runs.map(|equal| EqualParts { size: equal[0], count: equal.len() as u16 }).collect();
        meta.part_checksums = if meta.checksum.is_some() { digest.part_checksums } else { Vec::new() };
        if !self.bucket().await?.is_versioned() {
            let entry = marker(slot).with_content(None, &object);
            return Ok(Prepared { name: name.clone(), entry, staged: Some(Box::new((staged, object))) });
        }
        // The next run overwrites a content that an interrupted one has left, because the key depends only on the version.
        let identity = format!("{} {} {} {fingerprint}", version.id, version.modified_ms, version.etag);
        let key = self
            .store
            .cluster
            .client
            .colocated_key(name.content(&format!("{:032x}", hash(&identity))), name.as_str())?;
        staged.commit(&key, object.options(), Condition::Always).await?;
        let entry = marker(slot).with_content(Some(key[name.content("").len()..].to_owned()), &object);
        Ok(Prepared { name: name.clone(), entry, staged: None })
    }

    /// Makes up to 100 versions of one key visible, in one atomic step. Each replaces an outdated import with its id.
    pub async fn add(&self, versions: &[Prepared]) -> Result<()> {
        let Some(first) = versions.first() else { return Ok(()) };
        let bucket = self.bucket().await?;
        match (&first.staged, bucket.is_versioned()) {
            (Some(staged), false) if versions.len() == 1 && first.entry.id == NULL_VERSION => {
                self.put_object(first, &staged.0, &staged.1).await?;
            }
            (None, true) => {
                let add = async |history: &History<'_>| Ok((self.addition(history, versions).await?, ()));
                Box::pin(self.store.versions().change(&bucket, &first.name, add)).await?;
            }
            _ => return Err(changed_meanwhile().into()),
        }
        Ok(self.store.buckets().confirm(&bucket).await?)
    }

    async fn put_object(
        &self,
        Prepared { name, entry, .. }: &Prepared,
        staged: &Staged,
        object: &Object,
    ) -> Result<()> {
        let old = self.store.cluster.stat(name.as_str()).await?;
        if let Some(old) = &old {
            self.check_replaceable(&Entry::null(old), &Version::of(entry))?;
        }
        let condition = Condition::IfVersion(old.unwrap_or_default().info.version);
        written(staged.commit(name.as_str(), object.options(), condition).await?).ok_or_else(changed_meanwhile)?;
        Ok(())
    }

    async fn addition(&self, history: &History<'_>, versions: &[Prepared]) -> error::Result<Change> {
        let mut change = Change::default();
        for Prepared { name, entry, staged } in versions {
            let is_repeated = change.added.iter().any(|added| added.id == entry.id);
            if staged.is_some() || *name != versions[0].name || is_repeated {
                return Err(changed_meanwhile());
            }
            if let Some(old) = history.find(&entry.id).await? {
                // Another run, or an attempt that seemed refused, has added it.
                if old.content_id() == entry.content_id() && Version::of(&old) == Version::of(entry) {
                    continue;
                }
                self.check_replaceable(&old, &Version::of(entry))?;
                change.removed.push(old);
            }
            if let Some(id) = entry.content_id() {
                self.store.cluster.client.stat(&name.content(id)).await?.ok_or_else(changed_meanwhile)?;
            }
            let ceiling = change.added.last().map_or(Position::MAX, |newer| newer.position.just_below());
            let position = history.free_position(entry.position.min(ceiling)).await?;
            change.added.push(Entry { position, ..entry.clone() });
        }
        Ok(change)
    }

    /// Brings the tags, the lock and the ACL of a present version up to date. It never weakens a retention in compliance mode.
    pub async fn refresh(&self, slot: &Slot, description: &Description) -> Result<Refreshed> {
        let Some(existing) = &slot.existing else { return Ok(Refreshed::Outdated) };
        let wanted = &description.0.meta.labels;
        let fingerprint = wanted.fingerprint();
        match existing.labels.origin {
            None if existing.labels == *wanted => return Ok(Refreshed::Unchanged),
            Some(origin) if origin.description != description.fingerprint() => {
                self.check_removable(existing)?;
                return Ok(Refreshed::Outdated);
            }
            Some(origin) if origin.labels == fingerprint => return Ok(Refreshed::Unchanged),
            _ => {}
        }
        let reached_ms = self.store.cluster.time().await?.reached_ms;
        let change = |labels: &mut Labels| {
            if labels.origin != existing.labels.origin {
                return Err(changed_meanwhile());
            }
            let stored = labels.fingerprint();
            let origin = labels.origin.filter(|origin| [origin.labels, fingerprint].contains(&stored));
            let why =
                "a client has set other tags, another lock or another ACL in Star. They stay. Make both sides equal";
            let origin = origin.ok_or_else(|| Code::OperationAborted.because(why))?;
            labels.retention.map_or(Ok(()), |old| old.check_change(wanted.retention, true, reached_ms))?;
            *labels = wanted.clone().imported_from(origin.source, origin.description);
            Ok(())
        };
        if self.is_dry_run {
            change(&mut existing.labels.clone())?;
        } else {
            let bucket = self.bucket().await?;
            Box::pin(self.store.objects().change_labels(&bucket, &slot.name, Some(&slot.version.id), change)).await?;
        }
        Ok(Refreshed::Updated)
    }

    /// Removes a version that [`Self::imported`] has returned, unless a client has changed it or it is locked.
    pub async fn remove(&self, key: &str, version: &Version) -> Result<()> {
        self.remove_version(key, version).await?;
        self.forget_copied(key, version).await
    }

    async fn remove_version(&self, key: &str, version: &Version) -> Result<()> {
        let name = Name::listed(&self.name, key);
        let bucket = self.bucket().await?;
        if bucket.is_versioned() {
            return Ok(Box::pin(self.remove_entry(&bucket, &name, version)).await?);
        }
        let Some(object) = self.store.cluster.stat(name.as_str()).await? else { return Ok(()) };
        self.check_unchanged(&Entry::null(&object), version)?;
        if !self.is_dry_run && !self.store.cluster.delete_version(name.as_str(), object.info.version).await? {
            return Err(changed_meanwhile().into());
        }
        Ok(())
    }

    async fn remove_entry(&self, bucket: &Bucket, name: &Name, version: &Version) -> error::Result<()> {
        let remove = async |history: &History<'_>| {
            let entry = history.find(&version.id).await?;
            entry.iter().try_for_each(|entry| self.check_unchanged(entry, version))?;
            let removed = Vec::from_iter(entry.filter(|_| !self.is_dry_run));
            Ok((Change { removed, space: Space::Reserve, ..Change::default() }, ()))
        };
        self.store.versions().change(bucket, name, remove).await
    }

    fn check_unchanged(&self, entry: &Entry, version: &Version) -> error::Result<()> {
        ensure!(Version::of(entry) == *version, OperationAborted, "the object was written again in Star. It stays");
        self.check_removable(entry)
    }

    async fn write_record(&self, record: Record) -> Result<()> {
        if !self.is_dry_run {
            record.write(&self.store.cluster.client, Space::Ordinary).await?;
        }
        Ok(())
    }

    /// Returns whether an import has written to a bucket of this name, which was then deleted. Another may have its name now.
    pub async fn is_deleted(&self) -> Result<bool> {
        let Some(found) = self.store.cluster.client.get(&Record::of_bucket(&self.name, "").key).await? else {
            return Ok(false);
        };
        Ok(found.value == DELETED.as_bytes() || self.store.buckets().find(&self.name).await?.is_none())
    }

    async fn record_bucket(&self) -> Result<()> {
        self.write_record(Record::of_bucket(&self.name, "")).await
    }

    /// Returns whether Star has had this version. If it is missing now, a client or a lifecycle rule has deleted it.
    pub async fn was_copied(&self, key: &str, version: &Version) -> Result<bool> {
        Ok(Record::of_version(&self.name, key, version).exists(&self.store.cluster.client).await?)
    }

    /// Records that Star has a version.
    pub async fn record_copied(&self, key: &str, version: &Version) -> Result<()> {
        if is_planted("import-omits-records") {
            return Ok(());
        }
        self.write_record(Record::of_version(&self.name, key, version)).await
    }

    async fn forget_copied(&self, key: &str, version: &Version) -> Result<()> {
        if !self.is_dry_run {
            self.store
                .cluster
                .client
                .delete(&Record::of_version(&self.name, key, version).key, Condition::Always)
                .await?;
        }
        Ok(())
    }
}

fn unrecorded_import<'a>(history: &'a History<'_>) -> Option<&'a Entry> {
    history.unrecorded.as_ref().filter(|entry| entry.id == NULL_VERSION && entry.labels.origin.is_some())
}

fn changed_meanwhile() -> S3Error {
    Code::OperationAborted.because("the key or its bucket changed in Star during the import. Import again")
}

fn marker(slot: &Slot) -> Entry {
    Entry::marker(slot.version.id.clone(), slot.position, slot.version.modified_ms)
}
