//! Writes a backup on another thread. A slow pipe must not block the runtime, whose tasks renew the holds of readers.

use std::io::{self, Write};

use star_core::Clock;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::{
    Error,
    file::{Origin, Writer},
};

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
    pub(super) async fn write(
        &mut self,
        add: impl FnOnce(&mut Writer<Vec<u8>>) -> io::Result<()>,
    ) -> Result<(), Error> {
        let failed = |error: io::Error| unwritable(&self.name, error);
        add(&mut self.writer).map_err(failed)?;
        if self.writer.get_mut().len() >= BUFFER_BYTES {
            let (out, empty) = (&mut self.writing).await.unwrap_or_else(|error| Err(error.into())).map_err(failed)?;
            self.writing = start_write(out, std::mem::replace(self.writer.get_mut(), empty));
        }
        Ok(())
    }
}
