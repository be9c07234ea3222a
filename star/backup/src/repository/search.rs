//! Lists the objects of a run, and finds a key or a prefix among all runs. It reads no values.

use bytes::Bytes;
use star_core::{
    collections::Map,
    object::{ObjectInfo, is_system},
};

use super::{
    Repository, Result, RunId,
    error::unless_removed,
    format::{Blob, Content, Digest, Header, RunRecord, read_either},
    manifest::rank,
    packs::Packs,
};
use crate::Flaw;

/// The cache of a search is emptied at this size. Consecutive runs share the most.
const CACHED_BYTES_MAX: usize = 64 << 20;

/// What a run has under a key, or first under a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sighting {
    /// An object, with the digests of its value.
    Saved(ObjectInfo, Vec<Digest>),
    /// No object. The key may have noncurrent versions.
    Absent,
    /// There is or may have been an object, which the run has missed or lost.
    Unreadable,
}

/// A search for the object of a key, or for any with a prefix. It reads one segment of a run, and what runs share only once.
pub struct Search<'a> {
    repository: &'a Repository,
    packs: Packs,
    text: &'a str,
    blobs: Map<Blob, Option<Bytes>>,
}

impl<'a> Search<'a> {
    /// Prepares a search for `text`.
    pub fn new(repository: &'a Repository, text: &'a str) -> Self {
        Self { repository, packs: Packs::new(repository), text, blobs: Map::default() }
    }

    /// Searches one run for the key that equals the text, or with `as_prefix` for one that starts with it.
    pub fn in_run(&mut self, record: &RunRecord, as_prefix: bool) -> Result<Sighting> {
        let text = self.text;
        let is_wanted = |key: &str| key == text || as_prefix && key.starts_with(text) && !is_system(key);
        let nothing = if record.gaps.is_empty() { Sighting::Absent } else { Sighting::Unreadable };
        let first = record.segments.iter().find(|segment| rank(&segment.last) >= rank(text));
        let Some(segment) = first.filter(|it| rank(&it.first) < rank(text) || is_wanted(&it.first)) else {
            return Ok(nothing);
        };
        let Some(entries) = segment.read_with(|copies| self.read(copies))? else { return Ok(Sighting::Unreadable) };
        let found = entries.iter().find(|(key, _)| is_wanted(key));
        Ok(match found {
            Some((_, content @ Content::Saved { info, .. })) => {
                Sighting::Saved(info.clone(), content.blobs().map(|blob| blob.digest).collect())
            }
            Some(_) => Sighting::Unreadable,
            None => nothing,
        })
    }

    /// Searches all finished runs, the oldest first. It omits those whose selection excludes the text. An unreadable run has no header.
    pub fn in_all_runs(&mut self, as_prefix: bool) -> Result<Vec<(RunId, Option<Header>, Sighting)>> {
        let mut found = Vec::new();
        for (id, files) in self.repository.read_contents()?.listing {
            if !files.has_ended() || files.is_cancelled() {
                continue;
            }
            match unless_removed(self.repository.read_record(id))? {
                None => {}
                Some(None) => found.push((id, None, Sighting::Unreadable)),
                Some(Some(record)) => {
                    let sighting = self.in_run(&record, as_prefix)?;
                    if self.text.starts_with(&record.header.prefix) || matches!(sighting, Sighting::Saved(..)) {
                        found.push((id, Some(record.header), sighting));
                    }
                }
            }
        }
        Ok(found)
    }

    fn read(&mut self, copies: &[Blob; 2]) -> Result<Option<Bytes>> {
        if let Some(bytes) = self.blobs.get(&copies[0]) {
            return Ok(bytes.clone());
        }
        if self.blobs.values().flatten().map(Bytes::len).sum::<usize>() > CACHED_BYTES_MAX {
            self.blobs.clear();
        }
        let bytes = read_either(&self.packs, copies)?;
        self.blobs.insert(copies[0], bytes.clone());
        Ok(bytes)
    }

    /// Passes each object of a run whose key starts with the text to `visit`, and each flaw among them.
    pub fn list<E: From<super::RepositoryError>>(
        &self,
        record: &RunRecord,
        mut visit: impl FnMut(Result<(&str, &ObjectInfo), Flaw>) -> Result<(), E>,
    ) -> Result<(), E> {
        record.gaps.iter().try_for_each(|reason| visit(Err(Flaw::Gap(reason.clone()))))?;
        let is_wanted = |key: &str| key.starts_with(self.text) && !is_system(key);
        let rest = record.segments.iter().skip_while(|segment| rank(&segment.last) < rank(self.text));
        for segment in rest.take_while(|segment| rank(&segment.first) < rank(self.text) || is_wanted(&segment.first)) {
            let Some(entries) = segment.read(&self.packs)? else {
                visit(Err(segment.flaw()))?;
                continue;
            };
            for (key, content) in entries.iter().filter(|(key, _)| is_wanted(key)) {
                visit(match content {
                    Content::Saved { info, .. } => Ok((key, info)),
                    Content::Omitted(reason) => Err(Flaw::Omitted { key: key.to_owned(), reason: reason.clone() }),
                })?;
            }
        }
        Ok(())
    }
}
