//! Copies listed objects into a backup: small ones in batches, and large ones as streams.
//!
//! The file is written on another thread. A slow pipe must not block the runtime, whose tasks renew the holds of readers.

use std::io::{self, Write};

use star_client::{ClientError, ErrorCode, ListEntry, Object, ObjectInfo, ObjectReader, StarClient};
use star_core::{Clock, object::CHUNK_BYTES, planted::is_planted};
use star_s3::restore::version_of_content;
use tokio::task::{JoinHandle, spawn_blocking};

use super::{Event, Summary, is_listed};
use crate::{
    Error, Flaw,
    fetch::{self, Fetcher},
    file::{Origin, Writer},
};

/// The maximum number of reads of a key that is listed but not found, or whose object is replaced.
pub(crate) const READ_ATTEMPTS: usize = 16;

pub(super) struct Copier<'a, W> {
    client: StarClient,
    fetcher: Fetcher,
    sink: Sink<W>,
    pub(super) summary: Summary,
    /// The number of stars, if some are not served.
    pub(super) star_count: Option<u16>,
    on_event: &'a mut dyn FnMut(Event<'_>),
}

/// Returns whether an object may have chunks, which a batch would make the server assemble.
fn is_streamed(entry: &ListEntry) -> bool {
    entry.object.as_ref().is_some_and(|info| info.size > CHUNK_BYTES as u64)
}

/// Says why no attempt has read an object.
pub(crate) fn unread_reason(was_replaced: bool) -> &'static str {
    if was_replaced {
        "it kept being replaced, and the servers had no space to keep a version. Free some space, or pause its writer"
    } else {
        "the key was listed, but reads did not find it. Write or delete that key"
    }
}

/// Says that an object is damaged, and which version it belongs to.
pub(crate) async fn damage_reason(client: &StarClient, key: &str) -> String {
    // The records of the version may be damaged too.
    match Box::pin(version_of_content(client, key)).await {
        Ok(Some(id)) => format!("{}. Its version id is {id}", Flaw::DAMAGED),
        _ => Flaw::DAMAGED.to_owned(),
    }
}

impl<'a, W: Write + Send + 'static> Copier<'a, W> {
    pub(super) fn new(client: &StarClient, sink: Sink<W>, on_event: &'a mut dyn FnMut(Event<'_>)) -> Self {
        Self {
            client: client.clone(),
            fetcher: Fetcher::new(client),
            sink,
            summary: Summary::default(),
            star_count: None,
            on_event,
        }
    }

    pub(super) async fn copy_page(&mut self, page: &[ListEntry]) -> Result<(), Error> {
        for entries in page.chunk_by(|one, next| !is_streamed(one) && !is_streamed(next)) {
            match entries {
                [entry] if is_streamed(entry) => self.copy_one(&entry.key).await?,
                _ => self.copy_batches(entries).await?,
            }
        }
        Ok(())
    }

    /// Records that objects with unknown keys may be missing.
    pub(super) async fn add_gap(&mut self, reason: String) -> Result<(), Error> {
        self.sink.write(|writer| writer.gap(&reason)).await?;
        self.summary.gaps += 1;
        (self.on_event)(Event::Flaw(&Flaw::Gap(reason)));
        Ok(())
    }

    /// Writes the end of the backup, and returns the output.
    pub(super) async fn finish(self) -> Result<(Summary, W), Error> {
        Ok((self.summary, self.sink.finish().await?))
    }

    async fn copy_batches(&mut self, entries: &[ListEntry]) -> Result<(), Error> {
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
                Err(error) => self.read_failed(first, error).await?,
            }
            done += 1;
        }
        Ok(())
    }

    /// Writes the result of a batch. The listed description applies only to the listed version.
    async fn add(&mut self, entry: &ListEntry, object: Option<Object>) -> Result<(), Error> {
        let Some(Object { value, version, .. }) = object else { return self.copy_one(&entry.key).await };
        let Some(info) = entry.object.as_ref().filter(|info| info.version == version) else {
            return self.copy_one(&entry.key).await;
        };
        if self.refer(&entry.key, info).await? {
            return Ok(());
        }
        self.sink.write(|writer| writer.begin(&entry.key, info)).await?;
        self.sink.append(&value).await?;
        self.count(info.size);
        Ok(())
    }

    /// Saves the content of a current version without its bytes, if the file has those already. Returns whether it has.
    async fn refer(&mut self, key: &str, info: &ObjectInfo) -> Result<bool, Error> {
        let is_saved = self.sink.write(|writer| writer.refer(key, info)).await?;
        self.summary.objects += u64::from(is_saved);
        Ok(is_saved)
    }

    /// Copies a key's latest object, or confirms that the key was deleted.
    async fn copy_one(&mut self, key: &str) -> Result<(), Error> {
        let mut was_replaced = false;
        for _ in 0..READ_ATTEMPTS {
            let read = match self.client.reader(key, ..).await {
                Ok(Some(reader)) => self.stream(key, reader, was_replaced).await?,
                Ok(None) if is_listed(&self.client, key, self.star_count).await? => continue,
                Ok(None) => Ok(()),
                Err(error) => Err(error),
            };
            match read {
                Err(error) if error.has_code(ErrorCode::Replaced) => was_replaced = true,
                Err(error) => return self.read_failed(key, error).await,
                Ok(()) => return Ok(()),
            }
        }
        self.omit(key, unread_reason(was_replaced)).await
    }

    /// Writes one version of an object. If its read fails, abandons the record, and returns that error as the inner result.
    async fn stream(
        &mut self,
        key: &str,
        mut reader: ObjectReader,
        holds_now: bool,
    ) -> Result<Result<(), ClientError>, Error> {
        // A large content shares its chunks with its copy, so the read of that has found any damage.
        if self.refer(key, reader.info()).await? {
            return Ok(Ok(()));
        }
        if holds_now {
            // The read may succeed without a hold.
            let _ = reader.hold().await;
        }
        self.sink.write(|writer| writer.begin(key, reader.info())).await?;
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
                Err(error) => return self.sink.write(Writer::abandon).await.map(|()| Err(error)),
            }
        }
    }

    /// Omits a damaged object. Any other error concerns more than this key, and ends the run.
    async fn read_failed(&mut self, key: &str, error: ClientError) -> Result<(), Error> {
        if !fetch::is_damaged(&error) || is_planted("backup-stops-at-damage") {
            return Err(Error::ReadObject { key: key.to_owned(), error });
        }
        let reason = damage_reason(&self.client, key).await;
        self.omit(key, &reason).await
    }

    async fn omit(&mut self, key: &str, reason: &str) -> Result<(), Error> {
        self.sink.write(|writer| writer.omit(key, reason)).await?;
        self.summary.omitted += 1;
        (self.on_event)(Event::Flaw(&Flaw::Omitted { key: key.to_owned(), reason: reason.to_owned() }));
        Ok(())
    }

    fn count(&mut self, value_bytes: u64) {
        self.summary.objects += 1;
        self.summary.value_bytes += value_bytes;
    }

    fn show_progress(&mut self, unfinished_bytes: u64) {
        let value_bytes = self.summary.value_bytes + unfinished_bytes;
        (self.on_event)(Event::Progress(Summary { value_bytes, ..self.summary }));
    }
}

const BUFFER_BYTES: usize = 1 << 20;

/// The output of a backup. One buffer is filled while the other is written.
pub(super) struct Sink<W> {
    /// The output's name in messages.
    name: String,
    writer: Writer<Vec<u8>>,
    /// The write in flight. It returns the output and its emptied buffer.
    writing: JoinHandle<io::Result<(W, Vec<u8>)>>,
}

fn unwritable(name: &str, error: io::Error) -> Error {
    Error::Write { name: name.to_owned(), error }
}

fn start_write<W: Write + Send + 'static>(mut out: W, mut buffer: Vec<u8>) -> JoinHandle<io::Result<(W, Vec<u8>)>> {
    spawn_blocking(move || {
        out.write_all(&buffer)?;
        out.flush()?;
        buffer.clear();
        Ok((out, buffer))
    })
}

impl<W: Write + Send + 'static> Sink<W> {
    pub(super) fn new(out: W, name: &str, cluster: &str, is_open: bool) -> Result<Self, Error> {
        let origin = Origin { started_ms: Clock.unix_ms(), is_open, cluster: Some(Origin::hash_of(cluster)) };
        let writer = Writer::with_origin(Vec::new(), origin).map_err(|error| unwritable(name, error))?;
        Ok(Self { name: name.to_owned(), writer, writing: start_write(out, Vec::new()) })
    }

    pub(super) async fn append(&mut self, bytes: &[u8]) -> Result<(), Error> {
        for piece in bytes.chunks(BUFFER_BYTES) {
            self.write(|writer| writer.append(piece)).await?;
        }
        Ok(())
    }

    /// Writes the end of the backup, and returns the output.
    pub(super) async fn finish(self) -> Result<W, Error> {
        let Self { name, writer, writing } = self;
        let finish = async {
            let (out, _) = writing.await??;
            start_write(out, writer.finish()?).await?
        };
        finish.await.map(|(out, _)| out).map_err(|error: io::Error| unwritable(&name, error))
    }

    /// Adds a record, or a part of one that is no larger than the buffer.
    pub(super) async fn write<T>(
        &mut self,
        add: impl FnOnce(&mut Writer<Vec<u8>>) -> io::Result<T>,
    ) -> Result<T, Error> {
        let failed = |error: io::Error| unwritable(&self.name, error);
        let added = add(&mut self.writer).map_err(failed)?;
        if self.writer.get_mut().len() >= BUFFER_BYTES {
            let (out, empty) = (&mut self.writing).await.unwrap_or_else(|error| Err(error.into())).map_err(failed)?;
            self.writing = start_write(out, std::mem::replace(self.writer.get_mut(), empty));
        }
        Ok(added)
    }
}
