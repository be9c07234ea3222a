//! Finds an object, or one of its versions.

use star_client::{ByteRange, ObjectReader};

use super::{Backoff, Bucket, History, NULL_VERSION, Name, Object, Store, versions::not_found};
use crate::error::{Result, S3Error, ensure};

#[derive(Debug)]
pub(crate) struct Found {
    /// It has a version id exactly if its bucket is versioned.
    pub(crate) object: Object,
    /// A reader of the range, if one was asked for.
    pub(crate) reader: Option<ObjectReader>,
}

impl Store {
    pub(crate) async fn stat(&self, key: &str) -> Result<Option<Object>> {
        Ok(self.client.stat(key).await?.map(|info| Object::new(key, info)))
    }

    async fn open(&self, key: &str, range: Option<ByteRange>) -> Result<Option<Found>> {
        let Some(range) = range else { return Ok(self.stat(key).await?.map(|object| Found { object, reader: None })) };
        let reader = self.client.reader_in_place(key, range).await?;
        Ok(reader.map(|reader| Found { object: Object::new(key, reader.info().clone()), reader: Some(reader) }))
    }

    /// Opens the key's own object.
    async fn open_current(&self, name: &Name, range: Option<ByteRange>) -> Result<Option<Found>> {
        self.open(name.as_str(), range).await.map_err(|error| error.while_reading(name.as_str(), None))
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
                self.open_current(name, range).await?.filter(|_| version_id.is_none_or(|id| id == NULL_VERSION));
            let mut found = found.ok_or_else(|| not_found(version_id))?;
            found.object.meta.version_id = None;
            return Ok(found);
        }
        if version_id.is_none() {
            match self.open_current(name, range).await {
                Ok(Some(found)) if found.object.meta.version_id.is_some() => return Ok(found),
                Ok(_) => {}
                Err(error) if error.is_damaged => return Err(Box::pin(self.name_current_version(name, error)).await),
                Err(error) => return Err(error),
            }
        }
        Box::pin(self.find_in_history(name, version_id, range)).await
    }

    /// Adds the id of the newest version to an error about the key's object, if the history is readable.
    async fn name_current_version(&self, name: &Name, error: S3Error) -> S3Error {
        let history = self.history(name).await.ok();
        let newest = history.as_ref().and_then(History::newest);
        error.while_reading(name.as_str(), newest.map(|entry| entry.id.as_str()))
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
            let about_version = |error: S3Error| error.while_reading(name.as_str(), Some(&entry.id));
            let found = if let Some(id) = entry.content_id() {
                let found = self.open(&name.content(id), range).await.map_err(about_version)?;
                let is_missing = found.is_none() && history.is_current().await?;
                ensure!(
                    !is_missing,
                    InternalError,
                    "the content of version {} is missing. Restore it, or delete the version",
                    entry.id
                );
                found
            } else {
                let found = self.open(name.as_str(), range).await.map_err(about_version)?;
                found.filter(|found| Some(&found.object) == history.object.as_ref())
            };
            if let Some(found) = found {
                return Ok(Found { object: entry.describe(found.object), ..found });
            }
        }
    }
}
