//! Keeps the `whole` flag of each star's progress record off while the store file lacks hidden objects.

use std::collections::BTreeSet;

use star_core::{StarId, note::Note};

use crate::{layout::Geometry, memory::Memory, notes::Notes};

/// The stars that the server has recorded as complete.
#[derive(Debug, Default)]
pub(crate) struct CompleteStars(BTreeSet<StarId>);

impl CompleteStars {
    /// Writes a star's progress record. While objects are hidden, the file's `whole` flag stays off: a program without journal
    /// support must not treat the file as complete.
    pub(crate) fn write(&mut self, notes: Notes<'_>, star: StarId, note: &Note, has_hidden: bool) {
        if note.whole {
            self.0.insert(star);
        } else {
            self.0.remove(&star);
        }
        notes.write(star, &Note { whole: note.whole && !has_hidden, ..*note });
    }

    /// Returns what the server recorded of a star. The file's own flag is off while values are hidden.
    pub(crate) fn read(&self, notes: Notes<'_>, star: StarId) -> Option<Note> {
        let note = notes.read(star)?;
        Some(Note { whole: note.whole || self.0.contains(&star), ..note })
    }

    /// Sets the flag in the file for all stars that the server recorded as complete, also in an earlier incarnation.
    pub(crate) fn set_flags(&mut self, memory: &Memory, geometry: &Geometry, is_complete: bool) {
        let notes = Notes::new(memory, geometry);
        for star in (0..geometry.stars).map(StarId) {
            if let Some(note) = self.read(notes, star).filter(|note| note.whole) {
                self.0.insert(star);
                notes.write(star, &Note { whole: is_complete, ..note });
            }
        }
    }
}
