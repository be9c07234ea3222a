//! Keeps the `whole` flag of each star's progress record off while the store file lacks hidden objects.

use compact_str::CompactString;
use star_core::{Key, StarId, note::Note};
use tracing::warn;

use crate::{notes::Notes, writer::MappedStore};

impl MappedStore {
    /// Unhides all objects, so that a restart can recover from the store file. Returns false if any value is evicted.
    pub(in crate::writer) fn try_unhide_all(&mut self) -> bool {
        if self.tiering.has_evicted() || !self.cold.is_unused() {
            warn!(
                "the cluster has a server without a journal, but this server has evicted keys or values, so it still relies on its own journal. \
                 Set [journal] sync = \"always\" on the other server"
            );
            return false;
        }
        if self.tiering.has_hidden() {
            let keys: Vec<CompactString> = self.keys.iter().flatten().cloned().collect();
            for key in &keys {
                self.fetch_if_evicted(&Key::new(key.as_str()), true);
            }
        }
        self.set_complete_flags(true);
        true
    }

    /// Writes a star's progress record. While objects are hidden, the file's `whole` flag stays off: a program without journal
    /// support must not treat the file as complete.
    pub(in crate::writer) fn write_progress_record(&mut self, star: StarId, note: &Note) {
        if note.whole {
            self.tiering.complete_stars.insert(star);
        } else {
            self.tiering.complete_stars.remove(&star);
        }
        let whole = note.whole && !self.tiering.has_hidden();
        Notes::new(&self.memory, &self.geometry).write(star, &Note { whole, ..*note });
    }

    /// Returns what the server recorded of a star. The file's own flag is off while values are hidden.
    pub(in crate::writer) fn read_progress_record(&self, star: StarId) -> Option<Note> {
        let note = Notes::new(&self.memory, &self.geometry).read(star)?;
        Some(Note { whole: note.whole || self.tiering.complete_stars.contains(&star), ..note })
    }

    /// Sets the flag in the file for all stars that the server recorded as complete, also in an earlier incarnation.
    pub(super) fn set_complete_flags(&mut self, is_complete: bool) {
        for star in (0..self.geometry.stars).map(StarId) {
            if let Some(note) = self.read_progress_record(star).filter(|note| note.whole) {
                self.tiering.complete_stars.insert(star);
                Notes::new(&self.memory, &self.geometry).write(star, &Note { whole: is_complete, ..note });
            }
        }
    }
}
