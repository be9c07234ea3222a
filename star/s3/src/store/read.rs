//! Finds an object, or one of its versions.

use star_client::{ByteRange, ObjectReader};

use super::{
    Backoff, Bucket, Name, Object, Store,
    versions::{select, unrecorded},
};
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
            let mut found = self.open(name.as_str(), range).await?;
            found.iter_mut().for_each(|found| found.object.meta.version_id = None);
            select(unrecorded(&[], bucket.version, found.as_ref().map(|found| &found.object)).as_slice(), version_id)?;
            return Ok(found.expect("a version was selected"));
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
            let entry = &history.versions[select(&history.versions, version_id)?];
            let found = if let Some(id) = entry.content_id() {
                let found = self.open(&name.content(id), range).await?;
                let is_missing = found.is_none() && self.has_revision(name, history.revision).await?;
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
