//! The listed versions of one key, and their order.

use std::{collections::BTreeSet, rc::Rc};

use star_s3::import::{Cursor, Version};
use tokio::sync::oneshot;

use crate::source::{Listed, NULL_ID};

/// Why a key has a job. Only a listed one has rows at first.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    Listed,
    /// Star has it.
    InStar,
    /// The caller has named it.
    Named,
    /// The source may have left it out between two pages.
    Gap,
    /// It is a directory of `SeaweedFS`, which can be an object too.
    Directory,
}

/// The result of [`Job::add`].
pub(crate) enum Added {
    New,
    Repeated,
    /// The job has another version with this id.
    Contradicts(String),
}

/// Consecutive versions of one key, the newest first. A key with very many versions has a chain of jobs.
pub(crate) struct Job {
    pub(crate) key: String,
    pub(crate) reason: Reason,
    pub(crate) rows: Vec<Listed>,
    /// The ids of the rows, except for those that the source has deleted since.
    pub(crate) ids: BTreeSet<String>,
    /// The number of rows that the summary does not account for yet.
    pub(crate) pending: u64,
    /// Whether Star may have versions beside `ids`.
    pub(crate) has_others: bool,
    /// Where the job with the newer versions has ended.
    pub(crate) newer: Option<oneshot::Receiver<Cursor>>,
    /// Set unless these are the oldest versions.
    pub(crate) older: Option<oneshot::Sender<Cursor>>,
    /// How many of the last rows have come from one page, with no repeated row behind them.
    fresh: usize,
}

impl Job {
    pub(crate) fn new(key: String, reason: Reason) -> Self {
        Self {
            key,
            reason,
            rows: Vec::new(),
            ids: BTreeSet::new(),
            pending: 0,
            has_others: reason != Reason::Listed,
            newer: None,
            older: None,
            fresh: 0,
        }
    }

    /// Adds the next row of the listing. No row is dropped, even if a page begins the key again.
    pub(crate) fn add(&mut self, row: Listed) -> Added {
        if self.rows.last().is_some_and(|last| !Rc::ptr_eq(&last.page, &row.page)) {
            self.fresh = 0;
        }
        let is_new = self.ids.insert(row.version.id.clone());
        let known = if is_new { None } else { self.rows.iter().rposition(|it| it.version.id == row.version.id) };
        let Some(index) = known else {
            self.rows.push(row);
            self.pending += 1;
            self.fresh += 1;
            return Added::New;
        };
        let known = &mut self.rows[index];
        if !has_same_content(&known.version, &row.version) {
            return Added::Contradicts(row.version.id);
        }
        known.is_latest = row.is_latest;
        // What this page has listed before the repeated version is newer than that.
        let fresh = std::mem::take(&mut self.fresh);
        if index + fresh < self.rows.len() {
            self.rows[index..].rotate_right(fresh);
        }
        Added::Repeated
    }

    /// Returns whether the listing leaves no doubt that the first row is the current version.
    pub(crate) fn begins_with_current(&self) -> bool {
        self.older.is_none() && self.rows.iter().enumerate().all(|(index, row)| row.is_latest == (index == 0))
    }

    /// Moves the version that the source serves to the front. `None` means that it serves none. Returns `false` if no row is that version.
    pub(crate) fn make_current(&mut self, served: Option<&Version>) -> bool {
        let has_claim = self.rows.iter().any(|row| row.is_latest);
        let fits = |row: &Listed| served.map_or(row.version.is_marker, |it| has_same_content(it, &row.version));
        let by_id = self.rows.iter().position(|row| fits(row) && served.is_some_and(|it| it.id == row.version.id));
        // A response without an id looks like one about `null`.
        let may_lack_id = served.is_none_or(|version| version.id == NULL_ID);
        let by_claim = || self.rows.iter().position(|row| may_lack_id && fits(row) && (row.is_latest || !has_claim));
        let Some(current) = by_id.or_else(by_claim) else { return false };
        self.rows[..=current].rotate_right(1);
        // SeaweedFS lists `null` last and as the latest, whenever it was written.
        if let Some(null) = self.rows.iter().position(|row| row.is_latest && row.version.id == NULL_ID) {
            let written_ms = self.rows[null].version.modified_ms;
            if let Some(older) = (1..null).find(|index| self.rows[*index].version.modified_ms < written_ms) {
                self.rows[older..=null].rotate_right(1);
            }
        }
        true
    }
}

/// Compares two descriptions of a version, of which one may lack the entity tag or have a rounded time.
pub(crate) fn has_same_content(first: &Version, second: &Version) -> bool {
    first.is_marker == second.is_marker
        && (first.etag == second.etag || first.etag.is_empty() || second.etag.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a job from pages such as `v2* m1|null*`. An id that begins with `m` is a marker, and `*` is `IsLatest`.
    fn job(pages: &str) -> Job {
        let mut job = Job::new("k".to_owned(), Reason::Listed);
        for text in pages.split('|') {
            let page = Rc::default();
            for word in text.split(' ') {
                let version = version(word.trim_end_matches('*'));
                job.add(Listed {
                    key: "k".to_owned(),
                    version,
                    is_latest: word.ends_with('*'),
                    page: Rc::clone(&page),
                });
            }
        }
        job
    }

    /// Its time is its number, and 2 for `null`.
    fn version(id: &str) -> Version {
        let mut version = Version::default();
        (version.id, version.etag, version.is_marker) = (id.to_owned(), id.to_owned(), id.starts_with('m'));
        version.modified_ms = id[1..].parse().unwrap_or(2);
        version
    }

    fn order(job: &Job) -> String {
        job.rows.iter().map(|row| row.version.id.as_str()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_page_that_repeats_versions_drops_none() {
        for (pages, expected) in [
            ("v3* v2|v2 v1", "v3 v2 v1"),
            ("v3* v2|v3* v2 v1", "v3 v2 v1"),
            ("v3* v2|v5* v4 v3 v1", "v5 v4 v3 v2 v1"),
            ("v3* v2 v3* v1", "v3 v2 v1"),
        ] {
            let job = job(pages);
            assert_eq!(order(&job), expected);
            assert!(job.begins_with_current() && job.pending == job.rows.len() as u64, "{pages}");
        }
    }

    #[test]
    fn the_served_version_becomes_current() {
        for (pages, served, expected) in [
            ("v4* v3|null*", Some("v4"), Some("v4 v3 null")),
            ("v3* v1 null*", Some("v3"), Some("v3 null v1")),
            ("v1|v0 null*", Some("null"), Some("null v1 v0")),
            ("m3* null*", None, Some("m3 null")),
            ("v3* null*", None, None),
            ("v3* null*", Some("v4"), None),
        ] {
            let mut job = job(pages);
            assert!(!job.begins_with_current());
            let is_found = job.make_current(served.map(version).as_ref());
            assert_eq!(is_found.then(|| order(&job)).as_deref(), expected, "{pages}");
        }
    }
}
