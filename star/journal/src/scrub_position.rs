//! Keeps the position of the scrubber among the values across restarts. A pass over a large disk takes weeks.
//!
//! The file holds one key, and is absent between passes. Any content is harmless: it only decides where the next pass begins.

use std::io;

use parking_lot::Mutex;
use star_core::Key;

use crate::directory::{Directory, Name};

/// A longer file is not a position.
const FILE_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug)]
pub(crate) struct ScrubPosition(Mutex<State>);

#[derive(Debug)]
struct State {
    current: Option<Key>,
    saved: Option<Key>,
}

impl ScrubPosition {
    pub(crate) fn load(directory: &Directory) -> Self {
        let stat = directory.fs.stat(&directory.path_of(Name::ScrubPosition));
        let is_plausible = stat.is_ok_and(|stat| (1..=FILE_BYTES_MAX).contains(&stat.bytes));
        let text = is_plausible.then(|| directory.read_text(Name::ScrubPosition).ok().flatten()).flatten();
        let saved = text.map(|text| Key::new(text.as_str()));
        Self(Mutex::new(State { current: saved.clone(), saved }))
    }

    pub(crate) fn get(&self) -> Option<Key> {
        self.0.lock().current.clone()
    }

    pub(crate) fn set(&self, last_checked: Option<Key>) {
        self.0.lock().current = last_checked;
    }

    /// Writes the position if it has changed. After a crash the file has this position or the previous one.
    pub(crate) fn save(&self, directory: &Directory) -> io::Result<()> {
        let current = self.get();
        if current == self.0.lock().saved {
            return Ok(());
        }
        if let Some(key) = &current {
            directory.replace_file(Name::ScrubPosition, key.as_str().as_bytes())?;
        } else {
            directory.remove(&directory.path_of(Name::ScrubPosition))?;
        }
        self.0.lock().saved = current;
        Ok(())
    }
}
