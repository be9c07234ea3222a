//! [`Staged`]: the bytes of a future object, from a stream or from existing objects.

use std::sync::Arc;

use bytes::Bytes;
use star_core::{
    ErrorCode, Key, Version,
    message::{ChunkId, Condition, ObjectRequest, ObjectResponse, ReadPart, WriteOptions},
    object::Run,
};

use super::{
    PAGE_BYTES_MAX,
    hold::{Hold, random_id},
    replaced,
};
use crate::{CasOutcome, ClientError, StarClient, room::put_chunk_in_place, router::Router};

/// From this size on, a second write costs less than the copies and the encryption on a socket.
const IN_PLACE_BYTES_MIN: usize = 512 << 10;

/// A shorter value takes no more of the reserve than a record does.
const CHECKED_BYTES_MIN: usize = 512;

/// Bytes that are ready to become an object, from [`ObjectWriter::stage`](super::ObjectWriter::stage) or [`StarClient::concatenate`].
///
/// After this is dropped, the servers delete the chunks that no object references.
#[derive(Debug)]
pub struct Staged {
    client: StarClient,
    /// If there are runs too, they have the same bytes, and nothing keeps them.
    value: Bytes,
    runs: Vec<Run>,
    hold: Option<Hold>,
}

impl Staged {
    pub(super) fn new(client: StarClient, value: Bytes, runs: Vec<Run>, hold: Option<Hold>) -> Self {
        Self { client, value, runs, hold }
    }

    /// Stages at most one chunk. On a server's machine, a long one goes through shared memory.
    pub(super) async fn of_value(client: StarClient, key: Key, value: Bytes) -> Self {
        let is_local = value.len() >= IN_PLACE_BYTES_MIN
            && client.router().servers().of_this_machine(Some((&key).into())).is_some();
        let runs = if is_local {
            Box::pin(put_run_in_place(client.router(), key, &value)).await.into_iter().collect()
        } else {
            Vec::new()
        };
        Self::new(client, value, runs, None)
    }

    /// Stages the bytes of `sources`, and shares the chunks of as many leading ones as possible.
    pub(crate) async fn concatenate(
        client: &StarClient,
        key: &str,
        mut sources: &[(String, Version)],
    ) -> Result<Self, ClientError> {
        let stars = client.router().servers().star_count()?;
        let mut shared = Vec::new();
        while let [(source, version), rest @ ..] = sources {
            let source = Key::new(source.as_str());
            if source.star(stars) != Key::new(key).star(stars) {
                break;
            }
            match client.router().read_object(&source, ReadPart::BytesOrRuns((0..0).into()), Some(*version)).await? {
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
        let mut writer = client.writer(key, WriteOptions::default());
        for (source, version) in sources {
            let mut reader = client.reader_of_version(source, *version, ..).await?;
            while let Some(bytes) = reader.next_bytes().await? {
                writer.append_shared(bytes).await?;
            }
        }
        writer.stage_after(shared).await
    }

    /// Like dropping this, but waits until the servers know that.
    pub async fn release(self) {
        if let Some(hold) = self.hold {
            hold.release().await;
        }
    }

    /// Returns the number of bytes.
    pub fn size(&self) -> u64 {
        self.runs.iter().map(|run| run.bytes).sum::<u64>().max(self.value.len() as u64)
    }

    /// Checks that a commit with [`WriteOptions::uses_reserve`] is likely to find space. Call it before a step that cannot be undone.
    ///
    /// # Errors
    ///
    /// `NO_SPACE` if the servers are full, and the bytes do not fit into their reserve, or half of it is in use.
    pub async fn check_space(&self, key: &str) -> Result<(), ClientError> {
        if !self.runs.is_empty() || self.value.len() < CHECKED_BYTES_MIN {
            return Ok(());
        }
        let request = ObjectRequest::CheckSpace { key: Key::new(key), value_bytes: self.value.len() as u32 };
        self.client
            .router()
            .no_space_in_reserve()
            .run(|| self.client.router().call(request.clone().into()))
            .await
            .map(drop)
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
        let key = Key::new(key);
        if !self.runs.is_empty() {
            match self.client.put_head(&key, (Bytes::new(), self.runs.clone()), options.clone(), condition).await {
                Err(error) if error.has_code(ErrorCode::Incomplete) && !self.value.is_empty() => {}
                written => return written,
            }
        }
        self.client.put_head(&key, (self.value.clone(), Vec::new()), options, condition).await
    }
}

/// Writes a value's whole pages as one chunk through shared memory, and the rest as another over TCP.
async fn put_run_in_place(router: &Arc<Router>, key: Key, value: &Bytes) -> Option<Run> {
    let whole = value.len() - value.len() % PAGE_BYTES_MAX;
    let run = Run::new(random_id(), value.len() as u64, whole as u32);
    let [first, second] = [0, 1].map(|index| ChunkId::new(key.clone(), run.id, index));
    let rest = async { whole == value.len() || router.call(second.put(value.slice(whole..))).await.is_ok() };
    let (pages, has_rest) = tokio::join!(put_chunk_in_place(router, &first, &value[..whole]), rest);
    pages.filter(|()| has_rest).map(|()| run)
}
