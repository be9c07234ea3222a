//! Reads the files of stopped servers, and recovers their objects. `star store` and `star restore` use it. It is not part of the API.

mod journal;
mod merge;

use std::{
    borrow::Cow,
    collections::BTreeSet,
    io::{self, Write},
};

use bytes::Bytes;
use star::protocol::salvage::Loss;
use star_core::{
    Key, Version,
    object::{ChunkRanges, ObjectInfo, Run, Trailer},
    store::{Header, Modified, StoredEncoding},
};
use star_objstore::Lookup;

pub use self::{
    journal::OfflineJournal,
    merge::{Journals, MergeError, Objects, add_losses, loss_json, loss_lines},
};
use crate::{Error, file::Writer, restore};

/// The totals of a salvage, and what it could not recover.
#[derive(Default)]
pub struct Report {
    /// The number of objects written.
    pub objects: u64,
    /// The total length of their values.
    pub value_bytes: u64,
    /// The writes that no journal has, by star.
    pub losses: Vec<Loss>,
    /// The keys whose values are unreadable in every journal.
    pub unreadable: Vec<String>,
    /// Why journals were skipped.
    pub skipped: Vec<String>,
    /// The members whose journals were not given. They may have continued alone.
    pub other_members: BTreeSet<String>,
}

impl Report {
    /// Returns whether nothing was lost, unreadable or skipped.
    pub fn is_complete(&self) -> bool {
        self.losses.is_empty() && self.unreadable.is_empty() && self.skipped.is_empty()
    }
}

/// Writes the objects of journals into a backup. It holds one value from the value files in memory at a time.
pub fn write(journals: &Journals, writer: &mut Writer<impl Write>) -> io::Result<Report> {
    let mut report = Report { skipped: journals.skipped.clone(), ..Report::default() };
    for slice in journals.slices() {
        let slice = slice.map_err(io::Error::other)?;
        add_all(writer, &journals.merge(&slice), &mut report)?;
    }
    for line in report.losses.iter().flat_map(loss_lines) {
        writer.gap(&format!("the salvaged journals were incomplete ({line})"))?;
    }
    for why in &report.skipped {
        writer.gap(&format!("a journal was skipped ({why})"))?;
    }
    Ok(report)
}

fn add_all(writer: &mut Writer<impl Write>, objects: &Objects<'_>, report: &mut Report) -> io::Result<()> {
    add_losses(&mut report.losses, &objects.merged.losses);
    report.other_members.clone_from(&objects.merged.other_members);
    for (key, object) in objects.iter() {
        match object {
            Some(object) if add(writer, &object)? => {
                report.objects += 1;
                report.value_bytes += object.info.size;
            }
            _ => {
                writer.omit(key.as_str(), "no journal had a readable value")?;
                report.unreadable.push(key.as_str().to_owned());
            }
        }
    }
    Ok(())
}

/// Writes an object. Returns false if one of its chunks is unreadable.
fn add(writer: &mut Writer<impl Write>, object: &StoredObject<'_>) -> io::Result<bool> {
    writer.begin(object.key.as_str(), &object.info)?;
    for piece in object.pieces() {
        let Some(piece) = piece else { return writer.abandon().map(|()| false) };
        writer.append(&piece)?;
    }
    Ok(true)
}

/// Files that hold chunks.
pub trait Chunks {
    /// Returns the number of stars of the cluster.
    fn stars(&self) -> u16;

    /// Reads the chunk with this internal key; `None` if it is missing or damaged.
    fn chunk(&self, key: &Key) -> Option<Cow<'_, [u8]>>;
}

impl Chunks for Lookup<'_> {
    fn stars(&self) -> u16 {
        Lookup::stars(self)
    }

    fn chunk(&self, key: &Key) -> Option<Cow<'_, [u8]>> {
        self.get(key).filter(|found| !found.is_evicted).map(|found| Cow::Owned(found.value))
    }
}

/// An object as its user wrote it.
pub struct StoredObject<'s> {
    /// Its key.
    pub key: &'s Key,
    /// Its version, size, times and attributes.
    pub info: ObjectInfo,
    /// The value under its own key.
    value: Cow<'s, [u8]>,
    runs: Vec<Run>,
    chunks: &'s dyn Chunks,
}

impl<'s> StoredObject<'s> {
    /// Describes the object with this stored value. Returns `None` if the value lacks the trailer that its encoding announces.
    pub fn new(
        chunks: &'s dyn Chunks,
        key: &'s Key,
        (version, modified): (Version, Modified),
        encoding: StoredEncoding,
        value: Cow<'s, [u8]>,
    ) -> Option<Self> {
        let header = Header::new(version, encoding, value.len(), &value).with_time(modified);
        let runs = if encoding.plain().is_some() { Vec::new() } else { header.trailer.map(Trailer::runs)? };
        let info = header.info();
        Some(Self { key, info, value, runs, chunks })
    }

    /// Reads from `offset` to the end of the value or chunk that holds it; `None` if that is unreadable.
    fn piece_at(&self, offset: u64) -> Option<Cow<'_, [u8]>> {
        if self.runs.is_empty() {
            return self.value.get(offset as usize..self.info.size as usize).map(Cow::Borrowed);
        }
        let part = ChunkRanges::new(self.runs.clone(), offset..self.info.size).next()?;
        let stars = self.chunks.stars();
        let chunk = self.chunks.chunk(&part.run.chunk_key(part.index, self.key.star(stars), stars));
        let chunk = chunk.filter(|chunk| chunk.len() == part.chunk_bytes)?;
        Some(if part.range.len() == chunk.len() { chunk } else { Cow::Owned(chunk[part.range].to_vec()) })
    }

    /// Iterates over its bytes. An unreadable piece is `None`, and is the last.
    pub fn pieces(&self) -> impl Iterator<Item = Option<Cow<'_, [u8]>>> {
        let mut offset = 0;
        std::iter::from_fn(move || {
            let piece = (offset < self.info.size).then(|| self.piece_at(offset))?;
            offset = piece.as_ref().map_or(u64::MAX, |piece| offset + piece.len() as u64);
            Some(piece)
        })
    }

    /// Reads all its chunks, and returns whether they are intact.
    pub fn is_complete(&self) -> bool {
        self.pieces().all(|piece| piece.is_some())
    }

    /// Returns all its bytes in one buffer; `None` if some are unreadable.
    pub fn read_all(&self) -> Option<Vec<u8>> {
        let mut all = Vec::with_capacity(self.info.size as usize);
        for piece in self.pieces() {
            all.extend_from_slice(&piece?);
        }
        Some(all)
    }
}

impl restore::Value for StoredObject<'_> {
    fn read_at(&self, offset: u64) -> Result<Bytes, Error> {
        Ok(self.piece_at(offset).ok_or(Error::UnreadableValue)?.into_owned().into())
    }
}
