//! Detects the format of a backup, and reads it.

use std::ops::Range;

use super::{
    FileValue, Input, MAGIC, ObjectHeader,
    frame::{EMPTY_FRAME_BYTES, Frame},
    input::{NamedInput, Window},
    scanner::Scanner,
};
use crate::{
    Error, Flaw,
    migrate::{OldReader, has_old_magic},
};

/// An object in a backup.
#[derive(Debug)]
pub struct Record<'a> {
    /// Its key and description.
    pub header: ObjectHeader,
    /// Its value.
    pub value: FileValue<'a>,
    /// The bytes of the file that hold both.
    pub range: Range<u64>,
}

/// What a [`Reader`] finds.
#[derive(Debug)]
pub enum Item<'a> {
    /// An intact object. In formats 1 and 2, only the end of the file shows that it is intact.
    Object(Record<'a>),
    /// Something is missing or damaged.
    Flaw(Flaw),
}

/// A reader of a backup of any format. In format 3, it continues after damage.
pub struct Reader<'a>(Format<'a>);

enum Format<'a> {
    Old(Box<OldReader<'a>>),
    Frames(Box<Scanner<'a>>),
}

impl<'a> Reader<'a> {
    /// Opens a backup. `name` is the file's name in errors.
    pub fn new(input: &'a dyn Input, name: &'a str) -> Result<Self, Error> {
        Self::open(input, name, true)
    }

    /// Opens a backup, but fails at once with [`Error::NotABackup`] if neither its start nor its end is that of one.
    pub fn without_search(input: &'a dyn Input, name: &'a str) -> Result<Self, Error> {
        Self::open(input, name, false)
    }

    fn open(input: &'a dyn Input, name: &'a str, searches: bool) -> Result<Self, Error> {
        let mut window = Window::new(NamedInput { input, name })?;
        let magic = window.exactly(0, MAGIC.len())?.unwrap_or_default().to_vec();
        // Frames decide before the magic does: one flipped bit turns its 3 into a 1 or a 2.
        let mut file_id = file_id_at(&mut window, MAGIC.len() as u64)?;
        if file_id.is_none() {
            let last = window.size.saturating_sub(EMPTY_FRAME_BYTES as u64);
            file_id = file_id_at(&mut window, last)?;
        }
        if file_id.is_none() {
            if has_old_magic(&magic) {
                return Ok(Self(Format::Old(Box::new(OldReader::new(window)?))));
            }
            if searches || magic.starts_with(&MAGIC[..7]) {
                file_id = search_file_id(&mut window)?;
            }
        }
        let name = name.to_owned();
        match file_id {
            Some(file_id) => Ok(Self(Format::Frames(Box::new(Scanner::new(window, file_id, magic == MAGIC)?)))),
            None if magic == MAGIC => Err(Error::Truncated { name }),
            None if magic.starts_with(&MAGIC[..7]) => Err(Error::NewerFormat { name }),
            None => Err(Error::NotABackup { name }),
        }
    }

    /// Returns the next object or flaw; `None` at the end. It reads and verifies the object's whole value.
    pub fn next_item(&mut self) -> Result<Option<Item<'a>>, Error> {
        match &mut self.0 {
            Format::Old(reader) => Ok(reader.next()?.map(Item::Object)),
            Format::Frames(scanner) => scanner.next(),
        }
    }

    /// Returns what the backup is of, if the frames so far have said that.
    pub(crate) fn origin(&self) -> Option<super::Origin> {
        match &self.0 {
            Format::Old(_) => None,
            Format::Frames(scanner) => scanner.origin,
        }
    }

    /// Skips to the start of a later record. Afterwards, flaws and the check at the end are meaningless.
    pub(crate) fn skip_to(&mut self, position: u64) {
        match &mut self.0 {
            Format::Old(reader) => reader.position = position,
            Format::Frames(scanner) => scanner.position = position,
        }
    }
}

/// Returns the file id of the frame at `position`, if it was written for that position. A backup inside a value was not.
fn file_id_at(window: &mut Window<'_>, position: u64) -> Result<Option<u64>, Error> {
    let place = Frame::read(window, position)?.map(|frame| frame.place);
    Ok(place.filter(|place| place.offset == position).map(|place| place.file_id))
}

/// Searches the whole file for a frame that was written for its position.
fn search_file_id(window: &mut Window<'_>) -> Result<Option<u64>, Error> {
    let mut position = 0;
    loop {
        // The offset follows the file id.
        let bytes = window.at_least(position + 8, 8)?;
        if bytes.len() < 8 {
            return Ok(None);
        }
        let Some(at) = bytes.windows(8).zip(position..).position(|(word, at)| word == at.to_le_bytes()) else {
            position += bytes.len() as u64 - 7;
            continue;
        };
        position += at as u64;
        if let Some(file_id) = file_id_at(window, position)? {
            return Ok(Some(file_id));
        }
        position += 1;
    }
}
