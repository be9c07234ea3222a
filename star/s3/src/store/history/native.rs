//! Dates the changes of native clients, which servers do not record as versions.

use serde::{Deserialize, Serialize};
use star_client::{Condition, Version};
use star_core::planted::is_planted;

use super::{Change, History};
use crate::{
    error::Result,
    store::{Bucket, FormatTwo, Name, Space, Store},
};

/// When a lifecycle scan first saw an unrecorded object above recorded versions.
///
/// The object's own time may be that of a file. Recording the object would rewrite it, which ends its lifetime and fails its writer's
/// compare-and-set.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct FirstSeen {
    format: FormatTwo,
    since_ms: u64,
    /// While either is unchanged, no recorded version has been current.
    revision: Version,
    object_version: Version,
}

impl History<'_> {
    /// Returns the version of the unrecorded object, if it makes recorded versions noncurrent.
    fn replacing_object(&self) -> Option<Version> {
        let replaces = self.unrecorded.is_some() && self.head.count > 0;
        self.object.as_ref().filter(|_| replaces).map(|object| object.info.version)
    }

    fn still_holds(&self, seen: &FirstSeen) -> bool {
        seen.revision == self.revision || self.replacing_object() == Some(seen.object_version)
    }

    /// Dates an unrecorded object by the first call that has seen it, or one of its unrecorded predecessors.
    pub(crate) async fn date_native_write(&mut self) -> Result<()> {
        let Some(object_version) = self.replacing_object() else { return Ok(()) };
        let key = self.name.first_seen();
        let stored = self.store.read_record::<FirstSeen>(&key).await?;
        let expected = stored.as_ref().map_or(Version(0), |(version, _)| *version);
        let earlier = stored.map(|(_, seen)| seen).filter(|seen| self.still_holds(seen));
        let since_ms = earlier.as_ref().map_or(self.time.now_ms, |seen| seen.since_ms);
        let seen = FirstSeen { format: FormatTwo, since_ms, revision: self.revision, object_version };
        if earlier.as_ref() != Some(&seen) && !is_planted("native-change-stays-young") {
            self.store.write_record(&key, &seen, expected, Space::Reserve).await?;
        }
        self.unrecorded.iter_mut().for_each(|entry| entry.added_ms = since_ms);
        Ok(())
    }

    /// Returns when a scan first saw the unrecorded object.
    pub(in crate::store) async fn first_seen_ms(&self) -> Result<Option<u64>> {
        if self.replacing_object().is_none() {
            return Ok(None);
        }
        let stored = self.store.read_record::<FirstSeen>(&self.name.first_seen()).await?;
        Ok(stored.filter(|(_, seen)| self.still_holds(seen)).map(|(_, seen)| seen.since_ms))
    }

    pub(super) async fn forget_first_seen(&self) -> Result<()> {
        let key = self.name.first_seen();
        if self.store.client.stat(&key).await?.is_some() {
            self.store.client.delete(&key, Condition::Always).await?;
        }
        Ok(())
    }

    /// Returns whether a native client has deleted the object since the last change.
    fn has_native_delete(&self) -> bool {
        self.object.is_none() && (self.unrecorded.is_some() || self.count() == 0 && !self.is_new())
    }
}

impl Store {
    /// Like [`Self::history`], but first records a native delete, so that its marker keeps its time.
    pub(crate) async fn dated_history<'a>(&'a self, bucket: &Bucket, name: &'a Name) -> Result<History<'a>> {
        let history = self.history(name).await?;
        if !history.has_native_delete() || is_planted("native-change-stays-young") {
            return Ok(history);
        }
        let record = async |history: &History<'_>| {
            let change = Change { records_unrecorded: history.has_native_delete(), ..Change::freeing_space() };
            Ok((change, ()))
        };
        // A listing must work on a cluster that accepts no write.
        if let Err(error) = Box::pin(self.change_versions(bucket, name, record)).await {
            tracing::debug!(key = name.as_str(), %error, "cannot record a native delete");
        }
        self.history(name).await
    }
}
