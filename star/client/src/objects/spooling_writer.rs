//! [`SpoolingWriter`]: an upload whose incomplete chunk moves to a temporary file when the process is short of memory.

use std::{fmt, io, time::Duration};

use bytes::Bytes;
use star_core::{Clock, ErrorCode, Time, memory::Reservation, message::Condition};
use tokio::{io::AsyncWriteExt, time::sleep};

use super::{
    ObjectWriter, Spool, Staged,
    spool::{Buffer, SpoolFile},
};
use crate::{CasOutcome, ClientError};

/// A chunk that takes longer to fill gives up its memory, unless that is plentiful.
const SLOW_AFTER: Duration = Duration::from_secs(1);

/// How long an upload waits if it gets neither memory nor a file, and how often it tries.
const WAIT_MAX: Duration = Duration::from_secs(20);
const RETRY_EVERY: Duration = Duration::from_millis(200);

/// Writes one object as a stream, within the process's memory budget. It suits a server that forwards the uploads of many slow clients.
///
/// The object is stored as from an [`ObjectWriter`]. After an error or a cancelled call, the writer cannot commit.
pub struct SpoolingWriter {
    writer: ObjectWriter,
    spool: Spool,
    /// The most bytes that follow the chunks sent so far, if the caller knows.
    left_bytes: Option<u64>,
    /// The bytes after the last chunk that was sent.
    tail: Option<Tail>,
    /// Whether a call of `append` has not completed, so that bytes may be missing.
    is_incomplete: bool,
}

enum Tail {
    Memory { buffer: Buffer, since: Time },
    File(SpoolFile),
}

impl Tail {
    fn len(&self) -> usize {
        match self {
            Self::Memory { buffer, .. } => buffer.bytes.len(),
            Self::File(file) => file.len(),
        }
    }
}

fn file_failed(error: &io::Error) -> ClientError {
    ClientError::refused(ErrorCode::Overloaded, format!("the upload's temporary file failed: {error}. Send it again"))
}

impl SpoolingWriter {
    /// Wraps a writer to which nothing was appended. `length` is the most that will be, if that is known.
    pub fn new(writer: ObjectWriter, spool: Spool, length: Option<u64>) -> Self {
        Self { writer, spool, left_bytes: length, tail: None, is_incomplete: false }
    }

    /// Appends bytes to the object.
    ///
    /// # Errors
    ///
    /// Those of [`ObjectWriter::append`], and `OVERLOADED` if neither memory nor a temporary file is available for 20 s.
    pub async fn append(&mut self, mut bytes: &[u8]) -> Result<(), ClientError> {
        self.check_complete()?;
        self.is_incomplete = true;
        let chunk_bytes = self.writer.chunk_bytes();
        while !bytes.is_empty() {
            if self.tail.as_ref().is_some_and(|tail| tail.len() == chunk_bytes) {
                let chunk = self.take_tail().await?;
                self.left_bytes = self.left_bytes.map(|left| left.saturating_sub(chunk_bytes as u64));
                Box::pin(self.writer.send_chunk(chunk)).await?;
            }
            let tail = match self.tail.take() {
                None => self.new_tail().await?,
                Some(Tail::Memory { buffer, since })
                    if Clock.now().since(since) > SLOW_AFTER && !Reservation::is_share_plentiful() =>
                {
                    Box::pin(self.move_to_file(buffer)).await?
                }
                Some(tail) => tail,
            };
            let (part, rest) = bytes.split_at(bytes.len().min(chunk_bytes - tail.len()));
            match self.tail.insert(tail) {
                Tail::Memory { buffer, .. } => buffer.bytes.extend_from_slice(part),
                Tail::File(file) => file.append(part.to_vec()).await.map_err(|error| file_failed(&error))?,
            }
            bytes = rest;
        }
        self.is_incomplete = false;
        Ok(())
    }

    /// Like [`ObjectWriter::stage`].
    pub async fn stage(mut self) -> Result<Staged, ClientError> {
        self.check_complete()?;
        let last = self.take_tail().await?;
        self.writer.stage_with(last).await
    }

    /// Like [`ObjectWriter::commit`].
    pub async fn commit(mut self, condition: Condition) -> Result<CasOutcome, ClientError> {
        self.check_complete()?;
        let last = self.take_tail().await?;
        self.writer.commit_with(last, condition).await
    }

    /// Like [`ObjectWriter::abort`].
    pub async fn abort(self) {
        self.writer.abort().await;
    }

    fn check_complete(&self) -> Result<(), ClientError> {
        if self.is_incomplete {
            return Err(ClientError::refused(
                ErrorCode::Incomplete,
                "an earlier append has failed. Write the object again",
            ));
        }
        Ok(())
    }

    fn tail_bytes_max(&self) -> usize {
        self.left_bytes.unwrap_or(u64::MAX).min(self.writer.chunk_bytes() as u64) as usize
    }

    fn try_memory(&self) -> Option<Tail> {
        let reservation = Reservation::default();
        reservation.try_set(self.tail_bytes_max()).then(|| {
            let bytes = Vec::with_capacity(if self.left_bytes.is_some() { self.tail_bytes_max() } else { 0 });
            Tail::Memory { buffer: Buffer::new(bytes, reservation, None), since: Clock.now() }
        })
    }

    async fn new_tail(&mut self) -> Result<Tail, ClientError> {
        match self.try_memory() {
            Some(tail) => Ok(tail),
            None => Box::pin(self.wait_for_tail()).await,
        }
    }

    async fn wait_for_tail(&mut self) -> Result<Tail, ClientError> {
        // This upload's own chunks in flight may hold the memory. The next chunk reports their errors.
        let _ = self.writer.flush().await;
        let deadline = Clock.now() + WAIT_MAX;
        loop {
            if let Some(tail) = self.try_memory() {
                return Ok(tail);
            }
            match self.spool.create(self.tail_bytes_max().max(1)).await {
                Ok(file) => return Ok(Tail::File(file)),
                Err(_) if Clock.now() < deadline => sleep(RETRY_EVERY).await,
                Err(error) => {
                    let text = format!(
                        "other transfers use all memory, and no temporary file can be created in {error}. Retry later, or give the \
                         process more memory or a directory on a disk"
                    );
                    return Err(ClientError::refused(ErrorCode::Overloaded, text));
                }
            }
        }
    }

    async fn move_to_file(&self, mut buffer: Buffer) -> Result<Tail, ClientError> {
        let Ok(mut file) = self.spool.create(self.tail_bytes_max().max(1)).await else {
            return Ok(Tail::Memory { buffer, since: Clock.now() });
        };
        file.append(std::mem::take(&mut buffer.bytes)).await.map_err(|error| file_failed(&error))?;
        Ok(Tail::File(file))
    }

    async fn take_tail(&mut self) -> Result<Bytes, ClientError> {
        match self.tail.take() {
            None => Ok(Bytes::new()),
            Some(Tail::Memory { buffer, .. }) => Ok(Bytes::from_owner(buffer)),
            Some(Tail::File(file)) => Box::pin(file.read()).await.map_err(|error| file_failed(&error)),
        }
    }
}

impl fmt::Debug for SpoolingWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SpoolingWriter").field("writer", &self.writer).finish_non_exhaustive()
    }
}
