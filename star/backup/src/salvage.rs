//! Reads the files of stopped servers, and recovers their objects. `star store` and `star restore` use it. It is not part of the API.

mod journal;
mod merge;
mod slices;
mod stored_object;

use std::{
    collections::BTreeSet,
    io::{self, Write},
};

use star::protocol::salvage::Loss;

pub use self::{
    journal::OfflineJournal,
    merge::{Journals, MergeError, Objects, add_losses, loss_json, loss_lines},
    stored_object::{Chunks, StoredObject},
};
use crate::file::Writer;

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
