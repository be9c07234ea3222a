//! Reads one version of an object into a file or a pipe.

use std::{
    fs::File,
    io::{self, Write},
    ops::Range,
    os::unix::fs::FileExt,
    path::Path,
    sync::Arc,
    time::SystemTime,
};

use bytes::Bytes;
use indicatif::ProgressBar;
use star::{ByteRange, ClientError, ObjectInfo, ObjectReader, StarClient};

use super::blocking;
use crate::{
    atomic_file::{AtomicFile, SyncingFile},
    error::CliError,
    interrupt::Interrupt,
    output,
};

/// The most bytes that a command holds in memory as a whole, unless the servers accept longer values.
const MEMORY_BYTES: u64 = 64 << 20;

/// An open read of a range of an object.
#[derive(Debug)]
pub(crate) struct Download {
    info: ObjectInfo,
    range: Range<u64>,
    memory_bytes: u64,
    source: Source,
}

#[derive(Debug)]
enum Source {
    /// A copy from the mapped store; `None` once it was returned.
    Mapped(Option<Bytes>),
    Reader(Box<ObjectReader>),
}

impl Download {
    /// Opens a range of an object. Returns `None` if the key has no object.
    pub(crate) async fn open(client: &StarClient, key: &str, range: ByteRange) -> Result<Option<Self>, ClientError> {
        let Some(reader) = client.reader(key, range).await? else { return Ok(None) };
        let info = reader.info().clone();
        let range = reader.range();
        Ok(Some(Self { info, range, memory_bytes: memory_bytes(client), source: Source::Reader(Box::new(reader)) }))
    }

    /// Like [`Self::open`], but tries the mapped store first. The result may lack the object's times and attributes.
    pub(crate) async fn open_bytes(
        client: &StarClient,
        key: &str,
        range: ByteRange,
    ) -> Result<Option<Self>, ClientError> {
        let memory_bytes = memory_bytes(client);
        match client.try_get_ref(key) {
            Some(None) => return Ok(None),
            Some(Some(object)) if object.len() as u64 <= memory_bytes => {
                let info = ObjectInfo::plain(object.version(), object.len() as u64, object.encoding());
                let range = range.within(info.size);
                // A copy, because a slow pipe would keep the object pinned.
                let bytes = Bytes::copy_from_slice(&object[range.start as usize..range.end as usize]);
                return Ok(Some(Self { info, range, memory_bytes, source: Source::Mapped(Some(bytes)) }));
            }
            _ => {}
        }
        Self::open(client, key, range).await
    }

    /// Returns the description of the whole object.
    pub(crate) fn info(&self) -> &ObjectInfo {
        &self.info
    }

    pub(crate) fn offset(&self) -> u64 {
        self.range.start
    }

    pub(crate) fn length(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// Returns whether [`Self::read_all`] takes an acceptable amount of memory.
    pub(crate) fn fits_memory(&self) -> bool {
        self.length() <= self.memory_bytes
    }

    pub(crate) async fn read_all(self) -> Result<Bytes, ClientError> {
        match self.source {
            Source::Mapped(bytes) => Ok(bytes.unwrap_or_default()),
            Source::Reader(reader) => reader.read_all().await,
        }
    }

    async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        match &mut self.source {
            Source::Mapped(bytes) => Ok(bytes.take()),
            Source::Reader(reader) => reader.next_bytes().await,
        }
    }

    /// Writes all bytes to `out`, and returns it. Errors call it `name`.
    pub(crate) async fn write_to<W: Write + Send + 'static>(
        &mut self,
        mut out: W,
        name: &str,
        progress: &ProgressBar,
    ) -> Result<W, CliError> {
        while let Some(bytes) = self.next().await? {
            let length = bytes.len() as u64;
            let written = blocking(move || out.write_all(&bytes).map(|()| out)).await;
            out = written.map_err(|error| CliError::from(error).context(format!("cannot write {name}")))?;
            progress.inc(length);
        }
        Ok(out)
    }

    /// Writes all bytes to a path that the user has named. An existing file stays as it was if that fails.
    pub(crate) async fn save(
        &mut self,
        path: &Path,
        modified: Option<SystemTime>,
        progress: &ProgressBar,
        interrupt: &Interrupt,
    ) -> Result<(), CliError> {
        let name = output::printable(&path.to_string_lossy());
        let path = path.to_owned();
        let failed = |error: io::Error| CliError::from(error).context(format!("cannot write {name}"));
        let written = interrupt.guard(async {
            let target = blocking(move || AtomicFile::create_with_mode(&path, 0o666)).await.map_err(failed)?;
            self.write_to(SyncingFile::new(target.file().try_clone().map_err(failed)?), &name, progress).await?;
            Ok(target)
        });
        let target = written.await?;
        let finished = blocking(move || {
            if let Some(modified) = modified.filter(|_| target.is_regular()) {
                target.file().set_modified(modified)?;
            }
            target.finish()
        });
        finished.await.map_err(failed)
    }

    /// Returns whether a file has exactly these bytes.
    pub(crate) async fn equals(mut self, file: File) -> Result<bool, CliError> {
        let file = Arc::new(file);
        let mut offset = 0;
        while let Some(bytes) = self.next().await? {
            let file = Arc::clone(&file);
            let length = bytes.len();
            let compared = blocking(move || {
                let mut own = vec![0; length];
                file.read_exact_at(&mut own, offset).map(|()| own == bytes)
            });
            match compared.await {
                Ok(true) => offset += length as u64,
                Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error.into()),
                _ => return Ok(false),
            }
        }
        Ok(file.metadata()?.len() == offset)
    }
}

fn memory_bytes(client: &StarClient) -> u64 {
    MEMORY_BYTES.max(client.value_bytes_max() as u64)
}
