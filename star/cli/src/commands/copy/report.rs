//! Prints what a copy does, and counts it.
//!
//! Errors of the output are ignored: a closed pipe must neither stop the copy nor hide its exit code.

use indicatif::ProgressBar;
use serde_json::{Value, json};

use super::{CommonArgs, job::Job};
use crate::{
    atomic_file::is_stdout,
    error::{CliError, CliResult, Exit},
    output::{self, count, printable},
};

#[derive(Debug)]
pub(super) struct Report {
    json: bool,
    verbose: bool,
    dry_run: bool,
    progress: ProgressBar,
    totals: Totals,
    has_failures: bool,
    /// An object was copied to standard output, so the report must not go there.
    is_stdout_taken: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Totals {
    copied: u64,
    bytes: u64,
    unchanged: u64,
    deleted: u64,
    skipped: u64,
}

impl Report {
    pub(super) fn new(json: bool, args: &CommonArgs, progress: ProgressBar) -> Self {
        let verbose = args.verbose || args.dry_run;
        let dry_run = args.dry_run;
        Self {
            json,
            verbose,
            dry_run,
            progress,
            totals: Totals::default(),
            has_failures: false,
            is_stdout_taken: false,
        }
    }

    /// Returns whether a read or a write has failed.
    pub(super) fn has_failures(&self) -> bool {
        self.has_failures
    }

    pub(super) fn copied(&mut self, job: &Job, bytes: u64) {
        self.totals.copied += 1;
        self.totals.bytes += bytes;
        self.is_stdout_taken |= !self.dry_run && matches!(job, Job::DownloadAs { path, .. } if is_stdout(path));
        self.show_totals();
        if self.verbose {
            let source = job.subject();
            let target = job.target();
            let line = json!({"action": "copy", "source": source, "target": target, "size": bytes});
            self.print(&line, &format!("copy {source} -> {target}"));
        }
    }

    pub(super) fn deleted(&mut self, job: &Job) {
        self.totals.deleted += 1;
        self.show_totals();
        if self.verbose {
            let target = job.target();
            self.print(&json!({"action": "delete", "target": target}), &format!("delete {target}"));
        }
    }

    pub(super) fn unchanged(&mut self) {
        self.totals.unchanged += 1;
        self.show_totals();
    }

    /// Reports something that cannot be copied or deleted by its nature.
    pub(super) fn skipped(&mut self, name: &str, reason: &str) {
        self.totals.skipped += 1;
        self.progress.suspend(|| {
            if self.json {
                let _ = output::json_line(&json!({"action": "skip", "name": name, "message": reason}));
            }
            output::note(printable(&format!("skipped {name}: {reason}")));
        });
    }

    /// Reports a read or a write that has failed.
    pub(super) fn failed(&mut self, name: &str, reason: &str) {
        self.has_failures = true;
        self.skipped(name, reason);
    }

    /// Prints the summary, and returns the command's result.
    pub(super) fn finish(self, result: Result<(), CliError>) -> CliResult {
        self.progress.finish_and_clear();
        let Totals { copied, bytes, unchanged, deleted, skipped } = self.totals;
        let is_complete = result.is_ok() && skipped == 0;
        if result.is_ok() || self.totals != Totals::default() {
            let line = json!({
                "status": if is_complete { "OK" } else { "INCOMPLETE" }, "copied": copied, "bytes": bytes,
                "unchanged": unchanged, "deleted": deleted, "skipped": skipped, "dry_run": self.dry_run,
            });
            self.print(&line, &format!("{}{}", if self.dry_run { "dry run: " } else { "" }, self.summary()));
        }
        result.map(|()| if is_complete { Exit::Done } else { Exit::Error })
    }

    fn summary(&self) -> String {
        let Totals { copied, bytes, unchanged, deleted, skipped } = self.totals;
        let mut parts = vec![format!("{} copied ({})", count(copied), output::bytes(bytes))];
        parts.extend(output::nonzero(&[(unchanged, "unchanged"), (deleted, "deleted"), (skipped, "skipped")]));
        parts.join(", ")
    }

    fn show_totals(&self) {
        if !self.progress.is_hidden() {
            let Totals { copied, unchanged, deleted, .. } = self.totals;
            let [copied, unchanged, deleted] = [copied, unchanged, deleted].map(count);
            self.progress.set_message(format!("{copied} copied, {unchanged} unchanged, {deleted} deleted;"));
        }
    }

    fn print(&self, json: &Value, text: &str) {
        if self.is_stdout_taken {
            return self.progress.suspend(|| output::note(if self.json { json.to_string() } else { printable(text) }));
        }
        let _ =
            self.progress.suspend(|| if self.json { output::json_line(json) } else { output::line(printable(text)) });
    }
}
