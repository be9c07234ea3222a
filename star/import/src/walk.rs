//! Walks the listing of a bucket, and sends a job for each key of either side.

use std::collections::BTreeSet;

use star_core::planted::is_planted;
use tokio::sync::{mpsc::Sender, oneshot};

use crate::{
    ProblemKind, Result,
    bucket::BucketImport,
    job::{Added, Job, Reason},
    source::{Gaps, KEY_VERSIONS_MAX, Listed, Listing},
};

impl BucketImport<'_> {
    pub(crate) async fn walk(&self, jobs: Sender<Job>) -> Result<()> {
        Box::pin(self.check_key_list()).await;
        self.walk_prefix(&jobs, &self.import.options.prefix, "").await?;
        for key in self.named.take() {
            self.send_key(&jobs, key, Reason::Named).await?;
        }
        Ok(())
    }

    /// Sends jobs for the keys with a prefix that sort behind `after`.
    async fn walk_prefix(&self, jobs: &Sender<Job>, prefix: &str, after: &str) -> Result<()> {
        let source = &self.import.source;
        let mut listing = Listing::new(self.name, prefix, self.is_versioned.get());
        let mut open: Option<Job> = None;
        // The keys in Star up to `covered` have a job, and those of the source up to `done`.
        let (mut covered, mut done) = (after.to_owned(), after.to_owned());
        // The directories of this key have a job.
        let mut previous = after.to_owned();
        while let Some(mut rows) = listing.next_page(source).await? {
            let may_hide = self.is_versioned.get() || rows.iter().any(|row| row.key.contains('/'));
            let is_seaweedfs = may_hide && source.recognizes_seaweedfs(self.name, &rows).await;
            let has_gaps = is_seaweedfs && self.is_versioned.get();
            rows.retain(|row| row.key.starts_with(prefix) && (done.is_empty() || row.key > done));
            let keys: BTreeSet<_> = rows.iter().map(|row| row.key.clone()).collect();
            let Some(last) = keys.last() else { continue };
            let gaps = if has_gaps && listing.has_more() { Gaps::new(prefix, &done, last) } else { Gaps::default() };
            rows.retain(|row| !gaps.contains(&row.key));
            let end = rows.last().filter(|_| !has_gaps).map_or(last, |row| &row.key).clone();
            if is_seaweedfs && !has_gaps {
                Box::pin(self.drop_misnamed(&mut rows)).await?;
            }
            self.count_listed(rows.len());
            if is_planted("import-drops-a-version") {
                rows.pop();
            }
            for row in rows {
                let mut job = match open.take() {
                    Some(job) if job.key == row.key && job.rows.len() < KEY_VERSIONS_MAX => job,
                    Some(mut job) => {
                        let mut next = Job::new(row.key.clone(), Reason::Listed);
                        if job.key == next.key {
                            let (sender, receiver) = oneshot::channel();
                            (job.older, next.newer) = (Some(sender), Some(receiver));
                        }
                        jobs.send(job).await.ok();
                        next
                    }
                    None => Job::new(row.key.clone(), Reason::Listed),
                };
                self.named.borrow_mut().remove(&row.key);
                self.add_row(&mut job, row);
                open = Some(job);
            }
            if *last > covered {
                let is_listed = |key: &String| keys.contains(key) || gaps.contains(key);
                self.send_unlisted(jobs, prefix, &covered, Some(last), is_listed).await?;
                covered.clone_from(last);
            }
            if is_seaweedfs {
                for directory in directories(&previous, &keys) {
                    let has_job = !has_gaps && self.named.borrow().contains(directory);
                    if !has_job && directory.starts_with(&self.import.options.prefix) {
                        jobs.send(Job::new(directory.to_owned(), Reason::Directory)).await.ok();
                    }
                }
            }
            previous = end;
            if has_gaps {
                self.fill(jobs, gaps, &done).await?;
                done.clone_from(last);
            }
        }
        if let Some(job) = open {
            jobs.send(job).await.ok();
        }
        self.send_unlisted(jobs, prefix, &covered, None, |_| false).await
    }

    /// Lists separately what a page may have left out.
    async fn fill(&self, jobs: &Sender<Job>, gaps: Gaps, done: &str) -> Result<()> {
        for key in gaps.keys {
            let is_named = self.named.borrow_mut().remove(&key);
            self.send_key(jobs, key, if is_named { Reason::Named } else { Reason::Gap }).await?;
        }
        for prefix in gaps.prefixes {
            Box::pin(self.walk_prefix(jobs, &prefix, done)).await?;
        }
        Ok(())
    }

    async fn send_key(&self, jobs: &Sender<Job>, key: String, reason: Reason) -> Result<()> {
        let rows = match self.list_key(&key).await {
            Ok(rows) => rows,
            Err(failure) => return Ok(self.report_failure(Some(&key), None, failure)?),
        };
        self.count_listed(rows.len());
        let mut job = Job::new(key, if rows.is_empty() { reason } else { Reason::Listed });
        rows.into_iter().for_each(|row| self.add_row(&mut job, row));
        jobs.send(job).await.ok();
        Ok(())
    }

    pub(crate) async fn list_key(&self, key: &str) -> Result<Vec<Listed>> {
        Ok(Box::pin(Listing::of_key(&self.import.source, self.name, key, self.is_versioned.get())).await?)
    }

    pub(crate) fn count_listed(&self, versions: usize) {
        self.import.count(|summary| summary.listed += versions as u64);
    }

    pub(crate) fn add_row(&self, job: &mut Job, row: Listed) {
        match job.add(row) {
            Added::New => {}
            Added::Repeated => self.import.count(|summary| summary.listed -= 1),
            Added::Contradicts(id) => {
                let message = "the source lists two different versions with this id. Import again, or check it there";
                self.report(Some(&job.key), Some(&id), ProblemKind::Changed, message.to_owned());
                self.has_gaps.set(true);
                self.import.count(|summary| summary.reported += 1);
            }
        }
    }

    /// Sends jobs for Star's keys behind `after`, up to `last`, that get no other job.
    async fn send_unlisted(
        &self,
        jobs: &Sender<Job>,
        prefix: &str,
        after: &str,
        last: Option<&String>,
        is_listed: impl Fn(&String) -> bool,
    ) -> Result<()> {
        let mut after = after.to_owned();
        loop {
            let keys = self.target.keys(prefix, &after).await?;
            let Some(end) = keys.last() else { return Ok(()) };
            after.clone_from(end);
            for key in keys {
                if last.is_some_and(|last| key > *last) {
                    return Ok(());
                }
                let has_job = is_listed(&key) || self.named.borrow().contains(&key);
                if !has_job {
                    jobs.send(Job::new(key, Reason::InStar)).await.ok();
                }
            }
        }
    }
}

/// Returns the directories of some keys, without their last slash, except for those of the key `done`.
fn directories<'a>(done: &str, keys: &'a BTreeSet<String>) -> BTreeSet<&'a str> {
    let all = keys.iter().flat_map(|key| key.match_indices('/').map(|(index, _)| &key[..=index]));
    all.filter(|it| it.len() > 1 && !done.starts_with(it)).map(|it| &it[..it.len() - 1]).collect()
}
