//! Imports one bucket: runs a concurrent job for each key, and reports what remains different.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
};

use futures_util::{StreamExt, TryStreamExt, stream};
use star_s3::import::{SourceId, Target};
use tokio::sync::mpsc;

use crate::{Error, Event, Failure, Import, Problem, ProblemKind, Result, Setting};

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
    /// Whether a listed setting may give access in Star that the source does not give.
    pub(crate) is_exposed: Cell<bool>,
    /// The keys that the caller has named, and that have no job yet.
    pub(crate) named: RefCell<BTreeSet<String>>,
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
            may_have_acls: Cell::new(true),
            has_gaps: Cell::new(false),
            is_exposed: Cell::new(false),
            named: RefCell::new(import.options.keys.get(name).cloned().unwrap_or_default()),
            reported: RefCell::default(),
        }
    }

    pub(crate) async fn run(&self) -> Result<()> {
        if !self.import.options.copy_deleted && self.target.is_deleted().await? {
            self.report_deleted_in_star(None, None);
            return Ok(());
        }
        if !Box::pin(self.create()).await? {
            return Ok(());
        }
        Box::pin(self.copy_first_settings()).await?;
        if self.is_exposed.get() {
            let message = "no object is copied, because a listed setting may give more access in Star than at the source. \
                Resolve or accept that difference, and import again";
            self.warn("exposed", message);
            self.has_gaps.set(true);
            return Box::pin(self.copy_last_settings()).await;
        }
        let before = self.import.summary().unaccounted();
        let (sender, mut receiver) = mpsc::channel(self.import.options.parallel);
        let jobs = stream::poll_fn(|context| receiver.poll_recv(context)).map(Ok);
        let work = jobs.try_for_each_concurrent(self.import.options.parallel, |job| Box::pin(self.run_job(job)));
        // After a failed listing, the jobs that have begun still finish.
        let (listed, ()) = tokio::try_join!(async { Ok(Box::pin(self.walk(sender)).await) }, work)?;
        let missing = self.import.summary().unaccounted() - before;
        if listed.is_err() {
            self.import.count(|summary| summary.reported += missing.max(0) as u64);
        } else if missing != 0 {
            let message = format!(
                "the listed versions and those that were copied, unchanged or reported differ by {missing}. \
                This is a bug in Star: keep the source, and report it"
            );
            self.report(None, None, ProblemKind::Failed, message);
            self.has_gaps.set(true);
        }
        listed?;
        Box::pin(self.copy_last_settings()).await
    }

    pub(crate) fn is_skipped(&self, setting: Setting) -> bool {
        self.import.options.skipped.contains(&setting) || self.is_skipped_here(setting)
    }

    /// Returns whether a setting is skipped for this bucket by name.
    pub(crate) fn is_skipped_here(&self, setting: Setting) -> bool {
        self.import.options.skipped_in_bucket.iter().any(|(bucket, it)| bucket == self.name && *it == setting)
    }

    /// Appends the flag that accepts a difference in this bucket.
    pub(crate) fn with_advice(&self, setting: Setting, message: &str) -> String {
        let message = message.trim_end_matches('.');
        format!("{message}. To accept the difference, pass --skip {}:{}", self.name, setting.name())
    }

    /// Reports a problem of an object, or else of the bucket.
    pub(crate) fn report(&self, key: Option<&str>, version_id: Option<&str>, kind: ProblemKind, message: String) {
        self.emit(&Problem { kind, bucket: self.name, key, version_id, setting: None, message });
    }

    /// Reports a version, or else the bucket, that was deleted in Star after its import. Returns `false` if that is accepted.
    pub(crate) fn report_deleted_in_star(&self, key: Option<&str>, version_id: Option<&str>) -> bool {
        if self.is_skipped(Setting::DeletedInStar) {
            return false;
        }
        let message =
            "it was deleted in Star after an import. To copy it again, name its bucket and pass --copy-deleted";
        self.report(key, version_id, ProblemKind::DeletedInStar, self.with_advice(Setting::DeletedInStar, message));
        true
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

    /// Reports the first problem of a setting, unless the setting is skipped.
    pub(crate) fn report_setting(&self, setting: Setting, kind: ProblemKind, message: impl Into<String>) {
        if !self.is_skipped(setting) && self.reported.borrow_mut().insert(setting.name()) {
            let is_final = [ProblemKind::Unsupported, ProblemKind::Conflict].contains(&kind);
            let may_accept = is_final && Setting::OPTIONAL.contains(&setting);
            let message = message.into();
            self.emit_setting(setting, kind, if may_accept { self.with_advice(setting, &message) } else { message });
        }
    }

    /// Reports a problem of a setting, even if that is skipped or has another one.
    pub(crate) fn emit_setting(&self, setting: Setting, kind: ProblemKind, message: String) {
        let setting = Some(setting.name());
        self.emit(&Problem { kind, bucket: self.name, key: None, version_id: None, setting, message });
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
