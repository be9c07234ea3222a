//! Handles the versions that a listing does not show: the source has deleted them, or hides them.

use std::rc::Rc;

use star_s3::import::{Cursor, Version};

use crate::{
    ProblemKind, Result, Setting,
    bucket::BucketImport,
    job::{Job, Reason, has_same_content},
    source::{Listed, NULL_ID},
};

pub(crate) const KEPT: &str = "the source no longer has it, and Star keeps it. Pass --delete to remove it";

impl BucketImport<'_> {
    /// Adds the version that the source serves for a key that it does not list.
    pub(crate) async fn look_up(&self, job: &mut Job) -> Result<()> {
        let served = self.import.source.stat(self.name, &job.key, None).await?;
        // SeaweedFS serves a directory as an empty object.
        let is_object = |it: &Version| job.reason == Reason::Named || it.size > 0 || it.id != NULL_ID;
        let Some(mut version) = served.filter(is_object) else {
            if job.reason == Reason::Named {
                let message = "the source has no such key. Correct the list of keys";
                self.report(Some(&job.key), None, ProblemKind::Failed, message.to_owned());
            }
            return Ok(());
        };
        if self.is_versioned.get() {
            self.report_unlisted(&job.key, "the source does not list this key, so only its current version is copied");
        }
        // A header has the time in whole seconds, which must not put the version below an imported one.
        let (imported, _) = self.target.imported(&job.key, Cursor::START, Cursor::END).await?;
        let same = imported.iter().find(|it| it.id == version.id && has_same_content(it, &version));
        version.modified_ms = match same {
            Some(same) if same.is_marker || same.modified_ms / 1000 == version.modified_ms / 1000 => same.modified_ms,
            _ => imported.first().map_or(0, |newest| newest.modified_ms).max(version.modified_ms),
        };
        self.count_listed(1);
        job.add(Listed { key: job.key.clone(), version, is_latest: true, page: Rc::default() });
        Ok(())
    }

    /// Reports an object that `SeaweedFS` leaves out of its list of versions, because other keys have it as their directory.
    pub(crate) async fn check_directory(&self, key: &str) -> Result<()> {
        let is_wanted = key.starts_with(&self.import.options.prefix) && !self.is_skipped(Setting::UnlistedVersions);
        if is_wanted && self.import.source.stat(self.name, key, Some(NULL_ID)).await?.is_some_and(|it| it.size > 0) {
            let message = "the source serves its version null, but does not list it, because the key is also a directory. \
                If that version is current, name the key with --keys";
            self.report_unlisted(key, message);
        }
        Ok(())
    }

    fn report_unlisted(&self, key: &str, message: &str) {
        if !self.is_skipped(Setting::UnlistedVersions) {
            let message = self.with_advice(Setting::UnlistedVersions, message);
            self.report(Some(key), None, ProblemKind::Unsupported, message);
        }
    }

    /// Reports or removes the imported versions between two cursors that the source no longer has.
    pub(crate) async fn find_deleted(&self, job: &Job, start: Cursor, end: Cursor) -> Result<()> {
        let key = &job.key;
        let mut is_hidden = false;
        let mut cursor = Some(start);
        while let Some(after) = cursor {
            let (versions, next) = self.target.imported(key, after, end).await?;
            for version in versions.iter().filter(|version| !job.ids.contains(&version.id)) {
                match self.handle_unlisted(key, version).await {
                    Ok(exists) => is_hidden |= exists,
                    Err(failure) => self.tolerate(key, Some(&version.id), failure)?,
                }
            }
            cursor = next;
        }
        // SeaweedFS lists by directory, so a later page may have the key.
        if is_hidden && job.reason == Reason::InStar && !self.import.source.is_seaweedfs() {
            self.check_hidden(key).await?;
        }
        Ok(())
    }

    /// Returns whether the source still has the version.
    async fn handle_unlisted(&self, key: &str, version: &Version) -> Result<bool> {
        // A listing is no snapshot, and may be incomplete. SeaweedFS answers NoSuchKey for a marker that it has.
        if self.object(key, version).exists().await?
            || version.is_marker && self.list_key(key).await?.iter().any(|row| row.version.id == version.id)
        {
            return Ok(true);
        }
        if self.import.options.delete {
            self.target.remove(key, version).await?;
            self.import.count(|summary| summary.deleted += 1);
        } else {
            self.report(Some(key), Some(&version.id), ProblemKind::DeletedAtSource, KEPT.to_owned());
        }
        Ok(false)
    }

    /// Reports an imported key that the source has changed, and no longer lists.
    async fn check_hidden(&self, key: &str) -> Result<()> {
        let served = self.import.source.stat(self.name, key, None).await?;
        let (imported, _) = self.target.imported(key, Cursor::START, Cursor::END).await?;
        let is_same = match (&served, imported.first()) {
            (Some(served), Some(newest)) => served.id == newest.id && has_same_content(served, newest),
            (None, newest) => newest.is_none_or(|newest| newest.is_marker),
            (Some(_), None) => false,
        };
        if is_same {
            let message = format!("the source has keys that it does not list, such as {key:?}. Name them with --keys");
            self.warn("hidden keys", &message);
        } else {
            let message = "the source has changed it, but does not list it. Name it with --keys";
            self.report(Some(key), None, ProblemKind::Changed, message.to_owned());
        }
        Ok(())
    }
}
