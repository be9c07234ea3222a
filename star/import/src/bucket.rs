//! Imports one bucket: walks its listing, and hands each key to a concurrent job.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
};

use futures_util::{StreamExt, TryStreamExt, stream};
use star_s3::import::{Cursor, SourceId, Target};
use tokio::sync::{mpsc, oneshot};

use crate::{
    Error, Event, Failure, Import, Problem, ProblemKind, Result, Setting,
    key::Job,
    source::{Listed, Listing, PAGE_ENTRIES},
};

pub(crate) struct BucketImport<'a> {
    pub(crate) import: &'a Import<'a>,
    pub(crate) name: &'a str,
    pub(crate) target: Target,
    /// Whether the source has, or had, versioning.
    pub(crate) is_versioned: Cell<bool>,
    /// Whether the source has object lock, and its key is not yet known to see the locks.
    pub(crate) must_probe_locks: Cell<bool>,
    /// Whether the source's objects may have tags, and ACLs.
    pub(crate) may_have_tags: Cell<bool>,
    pub(crate) may_have_acls: Cell<bool>,
    /// Whether a version may be missing in Star.
    pub(crate) has_gaps: Cell<bool>,
    reported: RefCell<BTreeSet<&'static str>>,
}

impl<'a> BucketImport<'a> {
    pub(crate) fn new(import: &'a Import<'a>, name: &'a str, created: Option<&str>) -> Self {
        let id = SourceId::new(import.source.address(), created);
        Self {
            import,
            name,
            target: Target::new(&import.client, name, id, import.options.dry_run),
            is_versioned: Cell::new(false),
            must_probe_locks: Cell::new(false),
            may_have_tags: Cell::new(true),
            may_have_acls: Cell::new(!import.options.skipped.contains(&Setting::Acl)),
            has_gaps: Cell::new(false),
            reported: RefCell::default(),
        }
    }

    pub(crate) async fn run(&self) -> Result<()> {
        if !Box::pin(self.create()).await? {
            return Ok(());
        }
        Box::pin(self.copy_first_settings()).await?;
        let (sender, mut receiver) = mpsc::channel(self.import.options.parallel);
        let jobs = stream::poll_fn(|context| receiver.poll_recv(context)).map(Ok);
        let work = jobs.try_for_each_concurrent(self.import.options.parallel, |job| Box::pin(self.run_job(job)));
        // After a failed listing, the jobs that have begun still finish.
        let (listed, ()) = tokio::try_join!(async { Ok(Box::pin(self.list(sender)).await) }, work)?;
        listed?;
        Box::pin(self.copy_last_settings()).await
    }

    /// Sends a job for each key of either side.
    async fn list(&self, jobs: mpsc::Sender<Job>) -> Result<()> {
        let mut listing = Listing::new(self.name, &self.import.options.prefix, self.is_versioned.get());
        let mut open: Option<Job> = None;
        // The keys in Star up to this one have a job.
        let mut covered = String::new();
        while let Some(page) = listing.next_page(&self.import.source).await? {
            self.import.count(|summary| summary.listed += page.len() as u64);
            let keys: BTreeSet<_> = page.iter().map(|listed| listed.key.clone()).collect();
            for (index, Listed { key, version, is_latest }) in page.into_iter().enumerate() {
                let mut job = match open.take() {
                    // A server may list a key from its start again if the marker's version was deleted.
                    Some(job) if job.key == key && is_latest && index == 0 => Job::new(key),
                    Some(job) if job.key == key && job.versions.len() < PAGE_ENTRIES => job,
                    Some(mut job) => {
                        let mut next = Job::new(key);
                        if job.key == next.key {
                            let (sender, receiver) = oneshot::channel::<Cursor>();
                            job.older = Some(sender);
                            next.newer = Some(receiver);
                        }
                        jobs.send(job).await.ok();
                        next
                    }
                    None => Job::new(key),
                };
                job.versions.push(version);
                open = Some(job);
            }
            if let Some(last) = keys.last().filter(|last| **last > covered) {
                self.list_unlisted(&jobs, &covered, Some(last), &keys).await?;
                covered.clone_from(last);
            }
        }
        if let Some(job) = open {
            jobs.send(job).await.ok();
        }
        self.list_unlisted(&jobs, &covered, None, &BTreeSet::new()).await
    }

    /// Sends jobs for Star's keys behind `after`, up to `last`, that the source has not `listed`.
    async fn list_unlisted(
        &self,
        jobs: &mpsc::Sender<Job>,
        after: &str,
        last: Option<&String>,
        listed: &BTreeSet<String>,
    ) -> Result<()> {
        let mut after = after.to_owned();
        loop {
            let keys = self.target.keys(&self.import.options.prefix, &after).await?;
            let Some(end) = keys.last() else { return Ok(()) };
            after.clone_from(end);
            for key in keys {
                if last.is_some_and(|last| key > *last) {
                    return Ok(());
                }
                if !listed.contains(&key) {
                    jobs.send(Job::new(key)).await.ok();
                }
            }
        }
    }

    /// Reports a problem of an object, or else of the bucket.
    pub(crate) fn report(&self, key: Option<&str>, version_id: Option<&str>, kind: ProblemKind, message: String) {
        self.emit(&Problem { kind, bucket: self.name, key, version_id, setting: None, message });
    }

    /// Reports a failure, unless it ends the run.
    pub(crate) fn report_failure(&self, key: Option<&str>, id: Option<&str>, failure: Failure) -> Result<(), Error> {
        let (kind, message) = failure.into_problem()?;
        if [ProblemKind::Failed, ProblemKind::Changed].contains(&kind) {
            self.has_gaps.set(true);
        }
        self.report(key, id, kind, message);
        Ok(())
    }

    /// Like [`Self::report_failure`], for callers that pass the end of the run on as a [`Failure`].
    pub(crate) fn tolerate(&self, key: &str, id: Option<&str>, failure: Failure) -> Result<()> {
        Ok(self.report_failure(Some(key), id, failure)?)
    }

    /// Reports the first problem of a setting, unless the setting is skipped.
    pub(crate) fn report_setting(&self, setting: Setting, kind: ProblemKind, message: impl Into<String>) {
        let name = setting.name();
        if !self.import.options.skipped.contains(&setting) && self.reported.borrow_mut().insert(name) {
            let message = message.into();
            self.emit(&Problem { kind, bucket: self.name, key: None, version_id: None, setting: Some(name), message });
        }
    }

    /// Warns once about a subject.
    pub(crate) fn warn(&self, subject: &'static str, message: &str) {
        if self.reported.borrow_mut().insert(subject) {
            (self.import.on_event)(Event::Warning(&format!("{}: {message}", self.name)));
        }
    }

    fn emit(&self, problem: &Problem<'_>) {
        self.import.count(|summary| summary.problems += 1);
        (self.import.on_event)(Event::Problem(problem));
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Source(error) => Self::Source(error),
            Error::Target(error) => Self::Target(error),
        }
    }
}
