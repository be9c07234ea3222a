//! Stores an [`Input`] as one object.

use indicatif::ProgressBar;
use star::{CasOutcome, Condition, StarClient, Version, WriteOptions};

use super::input::{Input, SHORT_STREAM_BYTES};
use crate::{error::CliError, interrupt::Interrupt};

/// One write. An interrupt or a failing input ends it before the commit, so the key stays as it was.
#[derive(Debug)]
pub(crate) struct Upload<'a> {
    pub(crate) client: &'a StarClient,
    pub(crate) key: &'a str,
    pub(crate) options: WriteOptions,
    pub(crate) condition: Condition,
    pub(crate) progress: &'a ProgressBar,
    pub(crate) interrupt: &'a Interrupt,
}

impl Upload<'_> {
    /// Stores the input as a plain value where possible, because that is the fastest to read.
    pub(crate) async fn store(self, mut input: Input) -> Result<CasOutcome, CliError> {
        if input.is_long() && self.condition != Condition::Always {
            let version = self.client.stat(self.key).await?.map_or(Version(0), |info| info.version);
            if !self.condition.holds(version) {
                return Ok(CasOutcome::Conflict(version));
            }
        }
        if !self.options.is_plain() {
            return Ok(self.stream(input).await?.0);
        }
        let limit = self.client.value_bytes_max() as u64;
        let buffer_max = match input.size() {
            Some(size) if size > limit => None,
            Some(size) if input.is_file() => return self.fill_room(input, size as usize).await,
            None => Some(limit.min(SHORT_STREAM_BYTES)),
            Some(_) => Some(limit),
        };
        if let Some(bytes_max) = buffer_max
            && let Some(value) = self.interrupt.guard(input.read_all(bytes_max)).await?
        {
            self.progress.inc(value.len() as u64);
            return Ok(self.client.write(self.key, value.into(), self.options.encoding, self.condition).await?);
        }
        Ok(self.stream(input).await?.0)
    }

    /// Stores the input with its options, in chunks if it is long. Also returns its length.
    pub(crate) async fn stream(self, mut input: Input) -> Result<(CasOutcome, u64), CliError> {
        let mut writer = self.client.writer(self.key, self.options);
        let mut length = 0;
        let copied = self.interrupt.guard(async {
            while let Some(piece) = input.next().await? {
                writer.append(&piece).await?;
                length += piece.len() as u64;
                self.progress.inc(piece.len() as u64);
            }
            Ok(())
        });
        match copied.await {
            Ok(()) => Ok((writer.commit(self.condition).await?, length)),
            // An abort would wait as long again for servers that are gone.
            Err(error) if error.client_error().is_some_and(star::ClientError::retry) => Err(error),
            Err(error) => {
                writer.abort().await;
                Err(error)
            }
        }
    }

    /// Reads a file into a room (write buffer), which lies in the store of a server on this machine if there is one.
    async fn fill_room(self, mut input: Input, length: usize) -> Result<CasOutcome, CliError> {
        let mut room = self.client.create(self.key, length).await?;
        let filled = self.interrupt.guard(async {
            let mut offset = 0;
            while let Some(piece) = input.next().await? {
                room.get_mut(offset..offset + piece.len()).ok_or_else(|| input.changed())?.copy_from_slice(&piece);
                offset += piece.len();
                self.progress.inc(piece.len() as u64);
            }
            if offset == length { Ok(()) } else { Err(input.changed()) }
        });
        filled.await?;
        Ok(room.seal_if(self.condition).await?)
    }
}
