//! Copies listed objects into a backup: small ones in batches, and large ones as streams.

use std::io::Write;

use indicatif::ProgressBar;
use star::{ClientError, ErrorCode, ListEntry, Object, ObjectInfo, ObjectReader, StarClient};
use star_core::object::CHUNK_BYTES;

use super::{Totals, sink::Sink};
use crate::{
    backup_file::is_plain,
    error::CliError,
    fetch::{self, Fetcher},
    output, value,
};

/// The maximum number of reads of a key that is listed but not found, or whose object is replaced.
const READ_ATTEMPTS: usize = 16;

pub(super) struct Copier<W> {
    client: StarClient,
    fetcher: Fetcher,
    sink: Sink<W>,
    totals: Totals,
    progress: ProgressBar,
    /// The error of the first damaged object.
    damage: Option<CliError>,
}

/// Returns whether an object probably has chunks, which a batch would make the server assemble.
fn is_streamed(entry: &ListEntry) -> bool {
    entry.object.as_ref().is_some_and(|info| info.size > CHUNK_BYTES as u64 && !is_plain(info))
}

impl<W: Write + Send + 'static> Copier<W> {
    pub(super) fn new(client: &StarClient, sink: Sink<W>) -> Self {
        let fetcher = Fetcher::new(client);
        let progress = value::waiting("reading", None);
        Self { client: client.clone(), fetcher, sink, totals: Totals::default(), progress, damage: None }
    }

    pub(super) async fn copy_page(&mut self, page: &[ListEntry]) -> Result<(), CliError> {
        for entries in page.chunk_by(|one, next| !is_streamed(one) && !is_streamed(next)) {
            match entries {
                [entry] if is_streamed(entry) => self.copy_one(&entry.key).await?,
                _ => self.copy_batches(entries).await?,
            }
        }
        Ok(())
    }

    /// Returns the totals and the output, unless an object was damaged.
    pub(super) fn finish(self) -> Result<(Totals, Sink<W>), CliError> {
        self.progress.finish_and_clear();
        self.damage.map_or(Ok((self.totals, self.sink)), Err)
    }

    async fn copy_batches(&mut self, entries: &[ListEntry]) -> Result<(), CliError> {
        let keys: Vec<&str> = entries.iter().map(|entry| entry.key.as_str()).collect();
        let mut done = 0;
        while let Some(first) = keys.get(done) {
            match self.fetcher.get_leading(&keys[done..]).await {
                Ok(found) => {
                    for (entry, object) in entries[done..].iter().zip(found) {
                        self.add(entry, object).await?;
                        done += 1;
                    }
                    self.show_progress(0);
                    continue;
                }
                Err(error) if fetch::needs_stream(&error) => self.copy_one(first).await?,
                Err(error) => self.read_failed(first, error)?,
            }
            done += 1;
        }
        Ok(())
    }

    /// Writes the result of a batch. The listed description applies only to the listed version.
    async fn add(&mut self, entry: &ListEntry, object: Option<Object>) -> Result<(), CliError> {
        let Some(Object { value, version, encoding }) = object else { return self.copy_one(&entry.key).await };
        let plain = ObjectInfo::plain(version, value.len() as u64, encoding);
        let info = entry.object.as_ref().unwrap_or(&plain);
        if info.version != version {
            return self.copy_one(&entry.key).await;
        }
        self.sink.begin(&entry.key, info).await?;
        self.sink.append(&value).await?;
        self.count(info.size);
        Ok(())
    }

    /// Copies a key's latest object, or confirms that the key was deleted.
    async fn copy_one(&mut self, key: &str) -> Result<(), CliError> {
        let mut was_replaced = false;
        for _ in 0..READ_ATTEMPTS {
            let read = match self.client.reader(key, ..).await {
                Ok(Some(reader)) => self.stream(key, reader, was_replaced).await?,
                Ok(None) if self.is_listed(key).await? => continue,
                Ok(None) => Ok(()),
                Err(error) => Err(error),
            };
            match read {
                Err(error) if error.has_code(ErrorCode::Replaced) => was_replaced = true,
                read => return read.or_else(|error| self.read_failed(key, error)),
            }
        }
        let (why, hint) = if was_replaced {
            (
                "it keeps being replaced, and the servers have no space to keep a version",
                "free some space, or pause its writer",
            )
        } else {
            ("the key is listed, but reads do not find it", "write or delete that key")
        };
        Err(CliError::new(format!("cannot back up {key:?}: {why}")).hint(hint))
    }

    async fn is_listed(&self, key: &str) -> Result<bool, ClientError> {
        Ok(self.client.list(key, None, 1).await?.keys.first().is_some_and(|first| first == key))
    }

    /// Writes one version of an object. If its read fails, abandons the record, and returns that error as the inner result.
    async fn stream(
        &mut self,
        key: &str,
        mut reader: ObjectReader,
        holds_now: bool,
    ) -> Result<Result<(), ClientError>, CliError> {
        if holds_now {
            // The read may succeed without a hold.
            let _ = reader.hold().await;
        }
        self.sink.begin(key, reader.info()).await?;
        let mut copied = 0;
        loop {
            match reader.next_bytes().await {
                Ok(Some(bytes)) => {
                    self.sink.append(&bytes).await?;
                    copied += bytes.len() as u64;
                    self.show_progress(copied);
                }
                Ok(None) => {
                    self.count(copied);
                    return Ok(Ok(()));
                }
                Err(error) => return self.sink.abandon().await.map(|()| Err(error)),
            }
        }
    }

    /// Fails, unless the object is damaged. The backup then fails at its end, so that it can list every damaged key.
    fn read_failed(&mut self, key: &str, error: ClientError) -> Result<(), CliError> {
        if !fetch::is_damaged(&error) {
            return Err(fetch::unreadable(key, error));
        }
        self.progress.suspend(|| output::note(format!("damaged: {}", output::key_field(key))));
        self.damage.get_or_insert_with(|| fetch::unreadable(key, error));
        Ok(())
    }

    fn count(&mut self, value_bytes: u64) {
        self.totals.objects += 1;
        self.totals.value_bytes += value_bytes;
    }

    fn show_progress(&self, unfinished_bytes: u64) {
        let totals = Totals { objects: self.totals.objects, value_bytes: self.totals.value_bytes + unfinished_bytes };
        self.progress.set_message(totals.summary(&self.sink.name));
    }
}
