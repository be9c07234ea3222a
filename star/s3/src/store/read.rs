//! Finds an object, or one of its versions.

use star_client::{ByteRange, ObjectReader};

use super::{Backoff, Bucket, NULL_VERSION, Name, Object, Store, versions::not_found};
use crate::error::{Result, ensure};

#[derive(Debug)]
pub(crate) struct Found {
    /// It has a version id exactly if its bucket is versioned.
    pub(crate) object: Object,
    /// A reader of the range, if one was asked for.
    pub(crate) reader: Option<ObjectReader>,
}

impl Store {
    pub(super) async fn stat(&self, key: &str) -> Result<Option<Object>> {
        Ok(self.client.stat(key).await?.map(|info| Object::new(key, info)))
    }

    async fn open(&self, key: &str, range: Option<ByteRange>) -> Result<Option<Found>> {
        let Some(range) = range else { return Ok(self.stat(key).await?.map(|object| Found { object, reader: None })) };
        let reader = self.client.reader_in_place(key, range).await?;
        Ok(reader.map(|reader| Found { object: Object::new(key, reader.info().clone()), reader: Some(reader) }))
    }

    pub(crate) async fn find(
        &self,
        bucket: &Bucket,
        name: &Name,
        version_id: Option<&str>,
        range: Option<ByteRange>,
    ) -> Result<Found> {
        if !bucket.is_versioned() {
            let found =
                self.open(name.as_str(), range).await?.filter(|_| version_id.is_none_or(|id| id == NULL_VERSION));
            let mut found = found.ok_or_else(|| not_found(version_id))?;
            found.object.meta.version_id = None;
            return Ok(found);
        }
        if version_id.is_none()
            && let Some(found) = self.open(name.as_str(), range).await?
            && found.object.meta.version_id.is_some()
        {
            return Ok(found);
        }
        Box::pin(self.find_in_history(name, version_id, range)).await
    }

    async fn find_in_history(&self, name: &Name, version_id: Option<&str>, range: Option<ByteRange>) -> Result<Found> {
        let mut backoff = Backoff::default();
        loop {
            backoff.wait().await?;
            let history = self.history(name).await?;
            let entry = match history.select(version_id).await {
                Ok(entry) => entry,
                Err(error) if history.is_current().await? => return Err(error),
                Err(_) => continue,
            };
            let found = if let Some(id) = entry.content_id() {
                let found = self.open(&name.content(id), range).await?;
                let is_missing = found.is_none() && history.is_current().await?;
                ensure!(
                    !is_missing,
                    InternalError,
                    "the content of version {} is missing. Restore it, or delete the version",
                    entry.id
                );
                found
            } else {
                self.open(name.as_str(), range).await?.filter(|found| Some(&found.object) == history.object.as_ref())
            };
            if let Some(found) = found {
                return Ok(Found { object: entry.describe(found.object), ..found });
            }
        }
    }
}
