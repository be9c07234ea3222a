//! Detects the format of a backup, and reads it. From format 3 on, it resynchronizes after damage.

use std::{collections::VecDeque, ops::Range};

use super::{
    FileValue, Input, MAGIC, NamedInput, ObjectHeader, Window,
    frame::{Body, EMPTY_FRAME_BYTES, Frame, Place, Shared},
    value::{BLOCK_BYTES, Block, Suffix, rest_of_block},
};
use crate::{
    Error, Flaw,
    migrate::{FORMAT_3, OldReader, has_old_magic},
};

/// An object in a backup.
#[derive(Debug)]
pub struct Record<'a> {
    /// Its key and description.
    pub header: ObjectHeader,
    /// Its value.
    pub value: FileValue<'a>,
    /// The bytes of the file that hold both, unless the value is that of an earlier object.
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

/// A reader of a backup of any format. From format 3 on, it continues after damage.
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
        // Frames decide before the magic does: one flipped bit turns a 3 into a 1 or a 2.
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
        let has_magic = magic == MAGIC || magic == FORMAT_3.0;
        match file_id {
            Some(file_id) => Ok(Self(Format::Frames(Box::new(Scanner::new(window, file_id, has_magic)?)))),
            None if has_magic => Err(Error::Truncated { name }),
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

pub(super) struct Scanner<'a> {
    window: Window<'a>,
    /// Where the next frame should begin.
    pub(super) position: u64,
    pub(super) origin: Option<super::Origin>,
    /// The file's id, the least offset of the next frame, and the number of the next record.
    next: Place,
    /// Whether the last frame shows that bytes were inserted or removed. Otherwise a frame counts only at its own offset.
    is_shifted: bool,
    /// Whether `position` is inside a damaged value, which is reported already.
    is_in_damage: bool,
    /// The numbers of the records whose frames are damaged, in ascending order, and how many of them no list of keys has named yet.
    lost: Vec<Range<u64>>,
    unnamed: u64,
    /// What the latest frame has shown.
    items: VecDeque<Item<'a>>,
    has_ended: bool,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(mut window: Window<'a>, file_id: u64, has_magic: bool) -> Result<Self, Error> {
        let last = window.size.saturating_sub(EMPTY_FRAME_BYTES as u64);
        let end = Frame::read(&mut window, last)?.filter(|frame| matches!(frame.body, Body::End));
        Ok(Self {
            window,
            position: if has_magic { MAGIC.len() as u64 } else { 0 },
            origin: None,
            next: Place { file_id, offset: 0, records: 0 },
            is_shifted: end.is_some_and(|end| end.place.file_id == file_id && end.place.offset != last),
            is_in_damage: false,
            lost: Vec::new(),
            unnamed: 0,
            items: VecDeque::new(),
            has_ended: false,
        })
    }

    pub(super) fn next(&mut self) -> Result<Option<Item<'a>>, Error> {
        while self.items.is_empty() && !self.has_ended {
            match self.find_frame()? {
                Some((start, frame)) => self.accept(start, frame)?,
                None => self.end(Some(Flaw::MissingEnd(self.position))),
            }
        }
        Ok(self.items.pop_front())
    }

    /// Returns the next intact frame of this file, with its position.
    fn find_frame(&mut self) -> Result<Option<(u64, Frame)>, Error> {
        let marker = self.next.file_id.to_le_bytes();
        let mut position = self.position;
        loop {
            let bytes = self.window.at_least(position, marker.len())?;
            if bytes.len() < marker.len() {
                return Ok(None);
            }
            let found = if bytes.starts_with(&marker) { Some(0) } else { memchr::memmem::find(bytes, &marker) };
            let Some(at) = found else {
                position += (bytes.len() - marker.len() + 1) as u64;
                continue;
            };
            position += at as u64;
            if let Some(frame) = Frame::read(&mut self.window, position)?
                && self.may_follow(frame.place, position)
            {
                return Ok(Some((position, frame)));
            }
            position += 1;
        }
    }

    fn may_follow(&self, place: Place, position: u64) -> bool {
        let is_later = place.offset >= self.next.offset && place.records >= self.next.records;
        is_later && (place.offset == position || self.is_shifted)
    }

    fn accept(&mut self, start: u64, Frame { place, body, length }: Frame) -> Result<(), Error> {
        if start > self.position && !self.is_in_damage {
            self.report(Flaw::DamagedBytes(self.position..start));
        }
        if place.records > self.next.records {
            self.lost.push(self.next.records..place.records);
            self.unnamed += place.records - self.next.records;
        }
        self.is_in_damage = false;
        self.position = start + length;
        self.next.offset = place.offset.saturating_add(length);
        self.next.records = place.records.saturating_add(body.is_record().into());
        match body {
            Body::Start(origin) => self.origin = origin,
            Body::Object(header) => self.read_value(start, place, header)?,
            Body::Reference(header, shared) => self.read_shared_value(start, place, header, shared)?,
            Body::Omitted { key, reason } => self.report(Flaw::Omitted { key, reason }),
            Body::Gap(reason) => self.report(Flaw::Gap(reason)),
            Body::Keys { first_record, keys } => self.name_lost_records(first_record, keys),
            Body::End => self.end((self.position < self.window.size).then_some(Flaw::TrailingData(self.position))),
        }
        Ok(())
    }

    fn read_value(&mut self, start: u64, place: Place, header: ObjectHeader) -> Result<(), Error> {
        let size = header.info.size;
        let suffix = Suffix::Checksum(place);
        let value = FileValue { file: self.window.file, start: self.position, size, suffix };
        let mut offset = 0;
        while offset < size {
            let length = rest_of_block(offset, size);
            let stored = self.window.exactly(self.position, length + suffix.bytes())?;
            let block = stored.map_or(Block::Damaged, |stored| suffix.check(stored, offset));
            if block == Block::Damaged {
                // The record may have been abandoned in this block, so the next frame can be anywhere after its start.
                self.is_in_damage = true;
                self.report(Flaw::DamagedRecord(header.key));
                return Ok(());
            }
            self.position += (length + suffix.bytes()) as u64;
            if block == Block::Abandoned {
                return Ok(());
            }
            offset += length as u64;
        }
        self.items.push_back(Item::Object(Record { header, value, range: start..self.position }));
        Ok(())
    }

    /// Verifies the value of a reference. If a copy of the file has shifted the reference, the value may have moved with it.
    fn read_shared_value(
        &mut self,
        start: u64,
        place: Place,
        header: ObjectHeader,
        shared: Shared,
    ) -> Result<(), Error> {
        let size = header.info.size;
        let suffix = Suffix::Checksum(Place { offset: shared.frame, ..place });
        let stored = size.saturating_add(size.div_ceil(BLOCK_BYTES) * suffix.bytes() as u64);
        let moved = self.is_shifted.then(|| shared.value.wrapping_add(start).wrapping_sub(place.offset));
        for position in moved.into_iter().chain([shared.value]).filter(|at| at.saturating_add(stored) <= start) {
            let value = FileValue { file: self.window.file, start: position, size, suffix };
            match (0..size).step_by(BLOCK_BYTES as usize).try_for_each(|offset| value.read_at(offset).map(drop)) {
                Err(Error::Changed { .. }) => continue,
                read => read?,
            }
            self.items.push_back(Item::Object(Record { header, value, range: start..self.position }));
            return Ok(());
        }
        self.report(Flaw::DamagedRecord(header.key));
        Ok(())
    }

    fn name_lost_records(&mut self, first_record: u64, keys: Vec<String>) {
        for (record, key) in (first_record..=u64::MAX).zip(keys) {
            let range = self.lost.get(self.lost.partition_point(|range| range.end <= record));
            if range.is_some_and(|range| range.contains(&record)) && !key.is_empty() {
                self.unnamed = self.unnamed.saturating_sub(1);
                self.report(Flaw::DamagedRecord(key));
            }
        }
    }

    fn end(&mut self, flaw: Option<Flaw>) {
        if self.unnamed > 0 {
            self.report(Flaw::UnnamedRecords(self.unnamed));
        }
        self.items.extend(flaw.map(Item::Flaw));
        self.has_ended = true;
    }

    fn report(&mut self, flaw: Flaw) {
        self.items.push_back(Item::Flaw(flaw));
    }
}
