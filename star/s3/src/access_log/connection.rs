//! Delays a request's line until the kernel has its whole response. hyper drops a body while its last piece, of several MiB, is unsent.

use std::{
    cell::RefCell,
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::Record;

/// The records of a connection's responses that are not sent yet. If it is dropped, they are logged as cut off.
#[derive(Default)]
pub(crate) struct Unsent(RefCell<Vec<Record>>);

impl Unsent {
    pub(crate) fn add(&self, record: Record) {
        if record.has_log() {
            record.update_details(|details| details.awaits_flush = true);
            self.0.borrow_mut().push(record);
        }
    }

    /// Wraps the connection's stream. hyper flushes that whenever its own buffer is empty.
    pub(crate) fn watch<S>(&self, stream: S) -> Watched<'_, S> {
        Watched { stream, unsent: self }
    }

    fn remove_complete(&self) {
        self.0.borrow_mut().retain(|record| {
            let mut is_sent = false;
            record.update_details(|details| {
                is_sent = details.is_complete;
                details.awaits_flush = !is_sent;
            });
            !is_sent
        });
    }
}

pub(crate) struct Watched<'a, S> {
    stream: S,
    unsent: &'a Unsent,
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<'_, S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<'_, S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        self.unsent.remove_complete();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
