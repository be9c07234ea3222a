//! Adds, updates and removes imported versions.

use star_client::{Condition, ObjectWriter, Staged, WriteOptions};

use super::{Description, Digest, Result, Slot, Target, Version};
use crate::{
    error::{self, Code, S3Error, ensure},
    store::{
        Bucket, Change, Entry, EqualParts, History, Labels, NULL_VERSION, Name, Object, Position, Space,
        position::hash, written,
    },
};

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

fn changed_meanwhile() -> S3Error {
    Code::OperationAborted.because("the key or its bucket changed in Star during the import. Import again")
}

fn marker(slot: &Slot) -> Entry {
    Entry::marker(slot.version.id.clone(), slot.position, slot.version.modified_ms)
}

impl Target {
    /// Begins to send the bytes of a version.
    pub fn upload(&self, slot: &Slot) -> Upload {
        let mut writer = self.store.client.writer(slot.name.as_str(), WriteOptions::default());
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
        let key = self.store.client.colocated_key(name.content(&format!("{:032x}", hash(&identity))), name.as_str())?;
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
                Box::pin(self.store.change_versions(&bucket, &first.name, add)).await?;
            }
            _ => return Err(changed_meanwhile().into()),
        }
        Ok(self.store.confirm_bucket(&bucket).await?)
    }

    async fn put_object(
        &self,
        Prepared { name, entry, .. }: &Prepared,
        staged: &Staged,
        object: &Object,
    ) -> Result<()> {
        let old = self.store.stat(name.as_str()).await?;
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
                self.store.client.stat(&name.content(id)).await?.ok_or_else(changed_meanwhile)?;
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
        let reached_ms = self.store.time().await?.reached_ms;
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
            Box::pin(self.store.change_labels(&bucket, &slot.name, Some(&slot.version.id), change)).await?;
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
        let Some(object) = self.store.stat(name.as_str()).await? else { return Ok(()) };
        self.check_unchanged(&Entry::null(&object), version)?;
        if !self.is_dry_run && !self.store.delete_version(name.as_str(), object.info.version).await? {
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
        self.store.change_versions(bucket, name, remove).await
    }

    fn check_unchanged(&self, entry: &Entry, version: &Version) -> error::Result<()> {
        ensure!(Version::of(entry) == *version, OperationAborted, "the object was written again in Star. It stays");
        self.check_removable(entry)
    }
}
