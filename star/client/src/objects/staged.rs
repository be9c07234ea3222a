//! [`Staged`]: the bytes of a future object, from a stream or from existing objects.

use bytes::Bytes;
use star_core::{
    ErrorCode, Key, Version,
    message::{Condition, ObjectResponse, ReadPart, WriteOptions},
    object::{Run, salted},
};

use super::{PAGE_BYTES_MAX, hold::Hold, replaced};
use crate::{CasOutcome, ClientError, StarClient};

/// Bytes that are ready to become an object, from [`ObjectWriter::stage`](super::ObjectWriter::stage) or [`StarClient::concatenate`].
///
/// After this is dropped, the servers delete the chunks that no object references.
#[derive(Debug)]
pub struct Staged {
    client: StarClient,
    value: Bytes,
    runs: Vec<Run>,
    _hold: Option<Hold>,
}

impl Staged {
    pub(super) fn new(client: StarClient, value: Bytes, runs: Vec<Run>, hold: Option<Hold>) -> Self {
        Self { client, value, runs, _hold: hold }
    }

    /// Returns the number of bytes.
    pub fn size(&self) -> u64 {
        self.value.len() as u64 + self.runs.iter().map(|run| run.bytes).sum::<u64>()
    }

    /// Makes the bytes the object of `key` if `condition` holds.
    ///
    /// # Errors
    ///
    /// `INCOMPLETE` if chunks are missing. `key` must be the one that they were staged for, or from [`StarClient::colocated_key`].
    pub async fn commit(
        &self,
        key: &str,
        options: WriteOptions,
        condition: Condition,
    ) -> Result<CasOutcome, ClientError> {
        self.client.put_head(&Key::new(key), (self.value.clone(), self.runs.clone()), options, condition).await
    }
}

impl StarClient {
    /// Returns `name` with a dot and a number that put it into the star (shard) of `key`. The two objects can then share chunks.
    pub fn colocated_key(&self, name: String, key: &str) -> Result<String, ClientError> {
        let stars = self.star_count()?;
        Ok(salted(name, Key::new(key).star(stars), stars).as_str().to_owned())
    }

    /// Stages the bytes of `sources`, one after the other, for `key`.
    ///
    /// Leading sources in the star of `key` share their chunks, as long as the result can be read in place. The rest is copied.
    ///
    /// # Errors
    ///
    /// `REPLACED` if a source no longer has the given version. If one is deleted later, the commit may fail with `INCOMPLETE`.
    pub async fn concatenate(&self, key: &str, mut sources: &[(String, Version)]) -> Result<Staged, ClientError> {
        let (stars, mut shared) = (self.star_count()?, Vec::new());
        while let [(source, version), rest @ ..] = sources {
            let source = Key::new(source.as_str());
            if source.star(stars) != Key::new(key).star(stars) {
                break;
            }
            match self.read_object(&source, ReadPart::BytesOrRuns((0..0).into()), Some(*version)).await? {
                Some((ObjectResponse::Runs(info, runs), _))
                    if rest.is_empty() || info.size.is_multiple_of(PAGE_BYTES_MAX as u64) =>
                {
                    shared.extend(runs);
                }
                Some(_) => break,
                None => return Err(replaced(&source)),
            }
            sources = rest;
        }
        let mut writer = self.writer(key, WriteOptions::default());
        for (source, version) in sources {
            let mut reader = self.reader_of_version(source, *version, ..).await?;
            while let Some(bytes) = reader.next_bytes().await? {
                writer.append_shared(bytes).await?;
            }
        }
        writer.stage_after(shared).await
    }

    fn star_count(&self) -> Result<u16, ClientError> {
        let stars = u16::try_from(self.inner.servers.directory().stars().count()).ok().filter(|stars| *stars > 0);
        stars.ok_or_else(|| ClientError::refused(ErrorCode::NotServing, "the cluster has no view yet"))
    }
}
