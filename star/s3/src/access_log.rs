//! The access log, with one JSON line for each request, and the requests that the ordinary log always names.
//!
//! A request only appends its line to a bounded buffer. One thread writes that in batches, so no request waits for the output.

pub(crate) mod audit;
mod entry;
mod output;
mod record;

use std::{io, mem, path::Path, sync::Arc, thread, time::Duration};

use parking_lot::{Condvar, Mutex};
use tracing::warn;

use self::output::Output;
pub(crate) use self::record::{Record, Unsent};

/// A buffer of this size takes no further line.
const BUFFER_BYTES_MAX: usize = 4 << 20;
/// The writer waits until so many bytes have gathered, or for [`BATCH_DELAY`].
const BATCH_BYTES: usize = 256 << 10;
const BATCH_DELAY: Duration = Duration::from_millis(200);
const RETRY_AFTER: Duration = Duration::from_millis(500);
const CLOSE_WITHIN: Duration = Duration::from_secs(2);

/// An open access log, for [`crate::Settings::access_log`]. Dropping it closes it.
#[derive(Debug)]
pub struct AccessLog(Arc<Queue>);

#[derive(Debug)]
struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    buffer: Vec<u8>,
    /// The lines that the buffer has ever taken, and those of them whose batch is written.
    accepted_lines: u64,
    written_lines: u64,
    dropped_lines: u64,
    /// The dropped lines that the log itself does not mention yet.
    unreported_lines: u64,
    /// Set until [`AccessLog::release_stdout`].
    is_held: bool,
    is_closed: bool,
    has_writer_ended: bool,
}

impl AccessLog {
    /// Opens a file or a FIFO. `-` is stdout, which gets no line before [`Self::release_stdout`].
    pub fn open(path: &Path) -> io::Result<Self> {
        let is_stdout = path.as_os_str() == "-";
        let output = if is_stdout { Output::stdout() } else { Output::open(path) }?;
        let state = Mutex::new(State { is_held: is_stdout, ..State::default() });
        let queue = Arc::new(Queue { state, changed: Condvar::new() });
        let writer = Arc::clone(&queue);
        thread::Builder::new().name("s3-access-log".to_owned()).spawn(move || {
            writer.write_until_closed(output);
            writer.update(|state| state.has_writer_ended = true);
        })?;
        Ok(Self(queue))
    }

    /// Reports that the program has printed its own output. That must come first, and must not find the pipe full.
    pub fn release_stdout(&self) {
        self.0.update(|state| state.is_held = false);
    }

    /// Returns the number of lines that did not fit into the buffer.
    pub fn dropped_lines(&self) -> u64 {
        self.0.state.lock().dropped_lines
    }

    /// Writes the pending lines, and ends the writer. It waits at most 2 s.
    pub fn close(&self) {
        let mut state = self.0.state.lock();
        if mem::replace(&mut state.is_closed, true) {
            return;
        }
        self.0.changed.notify_all();
        self.0.changed.wait_while_for(&mut state, |state| !state.has_writer_ended, CLOSE_WITHIN);
        let count = state.accepted_lines - state.written_lines;
        drop(state);
        if count > 0 {
            warn!(count, "the access log may lack its last lines, because its output was slow or failed");
        }
    }

    fn push(&self, line: &[u8]) {
        let mut state = self.0.state.lock();
        let before = state.buffer.len();
        if before >= BUFFER_BYTES_MAX {
            state.dropped_lines += 1;
            state.unreported_lines += 1;
            let total = state.dropped_lines;
            drop(state);
            // The writer may be blocked, so it cannot warn. The logger limits repeated warnings.
            warn!(total, "the access log drops lines, because its output is slow or fails. Check its disk or reader");
            return;
        }
        state.buffer.extend_from_slice(line);
        state.accepted_lines += 1;
        drop(state);
        if before == 0 || (before < BATCH_BYTES && before + line.len() >= BATCH_BYTES) {
            self.0.changed.notify_all();
        }
    }
}

impl Drop for AccessLog {
    fn drop(&mut self) {
        self.close();
    }
}

impl Queue {
    fn update(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock());
        self.changed.notify_all();
    }

    fn write_until_closed(&self, mut output: Output) {
        let mut batch = Vec::new();
        loop {
            let mut state = self.state.lock();
            self.changed.wait_while(&mut state, |state| (state.is_held || state.buffer.is_empty()) && !state.is_closed);
            let is_gathering = |state: &mut State| state.buffer.len() < BATCH_BYTES && !state.is_closed;
            self.changed.wait_while_for(&mut state, is_gathering, BATCH_DELAY);
            mem::swap(&mut state.buffer, &mut batch);
            let unreported_lines = mem::take(&mut state.unreported_lines);
            let accepted_lines = state.accepted_lines;
            let is_last = state.is_closed;
            drop(state);

            // They were dropped after the lines of this batch had filled the buffer.
            if unreported_lines > 0 {
                batch.extend(entry::dropped_line(unreported_lines));
            }
            if !self.write_with_retries(&mut output, &batch) {
                return;
            }
            self.state.lock().written_lines = accepted_lines;
            if is_last {
                return;
            }
            batch.clear();
            batch.shrink_to(2 * BATCH_BYTES);
        }
    }

    /// Returns `false` if the log was closed while its output failed.
    fn write_with_retries(&self, output: &mut Output, mut lines: &[u8]) -> bool {
        while !lines.is_empty() {
            let Err(error) = output.write(&mut lines) else { break };
            warn!(%error, "cannot write the access log; the gateway keeps trying");
            let mut state = self.state.lock();
            if state.is_closed {
                return false;
            }
            self.changed.wait_while_for(&mut state, |state| !state.is_closed, RETRY_AFTER);
        }
        true
    }
}
