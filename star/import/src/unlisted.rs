//! Handles the versions that a listing does not show: the source has deleted them, or hides them.

use std::rc::Rc;

use star_s3::import::{Cursor, Version};

use crate::{
    ProblemKind, Result, Setting,
    bucket::BucketImport,
    job::{Job, Reason, has_same_content},
    source::{Listed, NULL_ID, header},
};

/// How many lines of a list of keys are tried to tell its form.
const PROBED_LINES_MAX: usize = 10;

impl BucketImport<'_> {
    /// Returns the version that the source serves under a key, unless that is only a directory.
    pub(crate) async fn served(&self, key: &str, id: Option<&str>) -> Result<Option<Version>> {
        let source = &self.import.source;
        let Some((version, headers)) = Box::pin(source.stat_with_headers(self.name, key, id)).await? else {
            return Ok(None);
        };
        // SeaweedFS serves the folder `a/` as `a` too. It does not list an empty object of the default type as a folder.
        let may_be_folder = source.is_seaweedfs()
            && version.size == 0
            && version.id == NULL_ID
            && header(&headers, "content-type") == "application/octet-stream";
        let is_folder = may_be_folder && !self.list_key(&format!("{key}/")).await?.is_empty();
        Ok((!is_folder && !source.is_directory(key, &headers)).then_some(version))
    }

    /// Adds the version that the source serves for a key that it does not list.
    pub(crate) async fn look_up(&self, job: &mut Job) -> Result<()> {
        match self.served(&job.key, None).await? {
            Some(version) => self.add_unlisted(job, version).await?,
            None if job.reason == Reason::Named => {
                let message = "the source has no such key. Correct the list of keys";
                self.report(Some(&job.key), None, ProblemKind::Failed, message.to_owned());
            }
            None => {}
        }
        Ok(())
    }

    /// Treats an imported key like a named one, if the source still serves it.
    pub(crate) async fn look_up_imported(&self, job: &mut Job) -> Result<()> {
        if self.imported_versions(&job.key).await?.is_empty() {
            return Ok(());
        }
        let Some(version) = self.served(&job.key, None).await? else { return Ok(()) };
        let rows = self.list_key(&job.key).await?;
        if !self.import.source.is_seaweedfs() {
            let message =
                format!("the source has keys that it does not list, such as {:?}. Name new ones with --keys", job.key);
            self.warn("hidden keys", &message);
        } else if !rows.is_empty() {
            // It lists by directory, so a later page has the key.
            return Ok(());
        }
        if rows.is_empty() {
            return self.add_unlisted(job, version).await;
        }
        self.count_listed(rows.len());
        job.reason = Reason::Listed;
        rows.into_iter().for_each(|row| self.add_row(job, row));
        Ok(())
    }

    /// Returns the newest of a key's imported versions.
    async fn imported_versions(&self, key: &str) -> Result<Vec<Version>> {
        Ok(self.target.imported(key, Cursor::START, Cursor::END).await?.0)
    }

    async fn add_unlisted(&self, job: &mut Job, mut version: Version) -> Result<()> {
        if self.is_versioned.get() {
            self.report_unlisted(&job.key, "the source does not list this key, so only its current version is copied");
        }
        // A header has the time in whole seconds, which must not put the version below an imported one.
        let imported = self.imported_versions(&job.key).await?;
        let same = imported.iter().find(|it| it.id == version.id && has_same_content(it, &version));
        version.modified_ms = match same {
            Some(same) if same.is_marker || same.modified_ms / 1000 == version.modified_ms / 1000 => same.modified_ms,
            _ => imported.first().map_or(0, |newest| newest.modified_ms).max(version.modified_ms),
        };
        self.count_listed(1);
        job.add(Listed { key: job.key.clone(), version, is_latest: true, page: Rc::default() });
        Ok(())
    }

    /// Adds or reports an object that `SeaweedFS` does not list, because other keys have it as their directory.
    pub(crate) async fn check_directory(&self, job: &mut Job) -> Result<()> {
        // What Star has of this key belongs to another job.
        job.has_others = false;
        if self.imported_versions(&job.key).await?.iter().any(|it| it.id == NULL_ID) {
            return Ok(());
        }
        if !self.is_versioned.get() {
            return self.look_up(job).await;
        }
        if !self.is_skipped(Setting::UnlistedVersions) && self.served(&job.key, Some(NULL_ID)).await?.is_some() {
            let message = "the source serves its version null, but does not list it, because the key is also a directory. \
                If that version is current, name the key with --keys";
            self.report_unlisted(&job.key, message);
        }
        Ok(())
    }

    /// Removes the rows `a/` under which `SeaweedFS` lists an object `a` that is also a directory. It sends no bytes for them.
    pub(crate) async fn drop_misnamed(&self, rows: &mut Vec<Listed>) -> Result<()> {
        let mut misnamed = Vec::new();
        for row in rows.iter().filter(|row| row.version.size > 0) {
            if let Some(key) = row.key.strip_suffix('/')
                && self.served(key, None).await?.is_some_and(|it| it.etag == row.version.etag)
                && !self.import.source.sends_bytes(self.name, &row.key).await?
            {
                misnamed.push(row.key.clone());
            }
        }
        rows.retain(|row| !misnamed.contains(&row.key));
        Ok(())
    }

    /// Reports a list of keys whose lines begin with their buckets, although the run names one bucket.
    pub(crate) async fn check_key_list(&self) {
        if self.import.options.buckets.len() != 1 {
            return;
        }
        let start = format!("{}/", self.name);
        let lines: Vec<_> = self
            .named
            .borrow()
            .iter()
            .filter(|line| line.starts_with(&start))
            .take(PROBED_LINES_MAX)
            .cloned()
            .collect();
        for line in lines.iter().filter(|line| **line != start) {
            if !matches!(self.served(line, None).await, Ok(None)) {
                break;
            }
            if matches!(self.served(&line[start.len()..], None).await, Ok(Some(_))) {
                let message = format!(
                    "the list of keys has lines BUCKET/KEY, such as {line:?}, so it is not used. With one bucket named, \
                    each line is a key: keep only the lines that begin with {start}, and remove that from them"
                );
                self.report(None, None, ProblemKind::Failed, message);
                self.has_gaps.set(true);
                self.named.take();
                break;
            }
        }
    }

    /// Reports a version that only Star has.
    pub(crate) fn report_kept(&self, key: &str, id: &str) {
        let message = "the source no longer has it, and Star keeps it. Pass --delete to remove it";
        self.report(
            Some(key),
            Some(id),
            ProblemKind::DeletedAtSource,
            self.with_advice(Setting::DeletedVersions, message),
        );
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
                    Err(failure) => self.report_failure(Some(key), Some(&version.id), failure)?,
                }
            }
            cursor = next;
        }
        if is_hidden && job.reason == Reason::InStar && job.rows.is_empty() {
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
        if self.is_skipped(Setting::DeletedVersions) {
            return Ok(false);
        }
        if self.import.options.delete {
            self.target.remove(key, version).await?;
            self.import.count(|summary| summary.deleted += 1);
        } else {
            self.report_kept(key, &version.id);
        }
        Ok(false)
    }

    /// Reports an imported key of which the source has versions, but neither serves nor lists a current one.
    async fn check_hidden(&self, key: &str) -> Result<()> {
        let is_current = self.imported_versions(key).await?.first().is_some_and(|newest| !newest.is_marker);
        // SeaweedFS lists by directory, so a later page may have the key.
        if is_current && (!self.import.source.is_seaweedfs() || self.list_key(key).await?.is_empty()) {
            let message =
                "the source shows no current version of it, and does not list it. Import again, or delete it in Star";
            self.report(Some(key), None, ProblemKind::Changed, message.to_owned());
        }
        Ok(())
    }
}
