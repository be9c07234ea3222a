//! The streams of a [`BlockingClient`](super::BlockingClient), for objects of any size.

use std::{io, mem, ops::Range, sync::Arc, thread};

use bytes::Bytes;
use star_core::{
    message::{Condition, WriteOptions},
    object::ObjectInfo,
};
use star_objstore::OwnerProcess;
use tokio::sync::oneshot;

use super::Runtime;
use crate::{CasOutcome, ClientError, ObjectReader, ObjectWriter};

/// An async stream, and the thread that runs its tasks between calls: the transfers of chunks, and the renewals of its hold.
#[derive(Debug)]
struct Driven<T> {
    /// `None` only while it is dropped or consumed.
    stream: Option<T>,
    runtime: Arc<Runtime>,
    /// The thread ends when this is dropped.
    thread: Option<oneshot::Sender<()>>,
    home: OwnerProcess,
}

impl<T> Driven<T> {
    fn new(stream: T, runtime: &Arc<Runtime>) -> Self {
        Self { stream: Some(stream), runtime: Arc::clone(runtime), thread: None, home: OwnerProcess::current() }
    }

    fn start_thread(&mut self) -> Result<(), ClientError> {
        if self.thread.is_none() {
            let (stop, stopped) = oneshot::channel();
            let runtime = Arc::clone(&self.runtime);
            let run = move || drop(runtime.block_on(stopped));
            thread::Builder::new().name("star-stream".into()).spawn(run).map_err(ClientError::unexpected)?;
            self.thread = Some(stop);
        }
        Ok(())
    }

    fn stream(&self) -> &T {
        self.stream.as_ref().expect("the stream exists until it is consumed")
    }

    fn parts(&mut self) -> Result<(&Runtime, &mut Option<T>), ClientError> {
        if self.home.is_current() {
            return Ok((&self.runtime, &mut self.stream));
        }
        let text = "a stream cannot be used after a fork; open it again in the child process";
        Err(ClientError::refused(star_core::ErrorCode::BadRequest, text))
    }

    fn call<R>(&mut self, call: impl AsyncFnOnce(&mut T) -> Result<R, ClientError>) -> Result<R, ClientError> {
        let (runtime, stream) = self.parts()?;
        runtime.block_on(call(stream.as_mut().expect("the stream exists until it is consumed")))
    }

    fn consume<R>(mut self, call: impl AsyncFnOnce(T) -> R) -> Result<R, ClientError> {
        let (runtime, stream) = self.parts()?;
        Ok(runtime.block_on(call(stream.take().expect("the stream is consumed once"))))
    }
}

impl<T> Drop for Driven<T> {
    fn drop(&mut self) {
        if !self.home.is_current() {
            // They would wake the parent's runtime through its shared descriptors.
            mem::forget((self.stream.take(), self.thread.take(), Arc::clone(&self.runtime)));
        }
    }
}

/// Writes one object as a stream, from [`BlockingClient::writer`](super::BlockingClient::writer). See [`ObjectWriter`]: nothing is visible before [`Self::commit`].
#[derive(Debug)]
pub struct BlockingWriter(Driven<ObjectWriter>);

impl BlockingWriter {
    pub(super) fn new(writer: ObjectWriter, runtime: &Arc<Runtime>) -> Self {
        Self(Driven::new(writer, runtime))
    }

    /// Returns the options, which may change until the commit.
    pub fn options_mut(&mut self) -> &mut WriteOptions {
        self.0.stream.as_mut().expect("the stream exists until it is consumed").options_mut()
    }

    /// Appends bytes to the object.
    pub fn append(&mut self, bytes: &[u8]) -> Result<(), ClientError> {
        self.0.call(async |writer| writer.append(bytes).await)?;
        if self.0.stream().has_tasks() { self.0.start_thread() } else { Ok(()) }
    }

    /// Makes the written bytes the key's object if `condition` holds, in one atomic step.
    pub fn commit(self, condition: Condition) -> Result<CasOutcome, ClientError> {
        self.0.consume(async |writer| writer.commit(condition).await)?
    }

    /// Discards the written bytes, and waits until the servers know that.
    pub fn abort(self) {
        // In a forked child, the upload is the parent's.
        let _ = self.0.consume(async |writer| writer.abort().await);
    }
}

impl io::Write for BlockingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.append(bytes).map(|()| bytes.len()).map_err(io::Error::other)
    }

    /// Does nothing: only [`Self::commit`] stores the object.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads a range of one version of an object as a stream, from [`BlockingClient::reader`](super::BlockingClient::reader). See [`ObjectReader`].
#[derive(Debug)]
pub struct BlockingReader(Driven<ObjectReader>);

impl BlockingReader {
    pub(super) fn new(reader: ObjectReader, runtime: &Arc<Runtime>) -> Result<Self, ClientError> {
        let mut driven = Driven::new(reader, runtime);
        if driven.stream().has_tasks() {
            driven.start_thread()?;
        }
        Ok(Self(driven))
    }

    /// Returns the description of the whole object.
    pub fn info(&self) -> &ObjectInfo {
        self.0.stream().info()
    }

    /// Returns the offsets of the bytes that this reader yields.
    pub fn range(&self) -> Range<u64> {
        self.0.stream().range()
    }

    /// Returns the next bytes without copying them, or `None` at the end.
    pub fn next_bytes(&mut self) -> Result<Option<Bytes>, ClientError> {
        self.0.call(async |reader| reader.next_bytes().await)
    }

    /// Returns all remaining bytes in one buffer.
    pub fn read_all(self) -> Result<Bytes, ClientError> {
        self.0.consume(async |reader| reader.read_all().await)?
    }
}

impl io::Read for BlockingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = async |reader: &mut ObjectReader| Ok(tokio::io::AsyncReadExt::read(reader, buffer).await);
        self.0.call(read).map_err(io::Error::other)?
    }
}
