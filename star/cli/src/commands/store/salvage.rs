//! `star store salvage`: recovers objects from the journals (write-ahead logs and snapshots) of stopped servers into a backup file, and
//! lists what is missing.

use std::{
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
};

use clap::Args;
use serde_json::json;
use star::protocol::salvage::Loss;
use star_backup::file::Writer;

use super::{
    merge::{Journals, Objects, add_losses, loss_json, loss_lines},
    stored_object::StoredObject,
};
use crate::{
    args::GlobalArgs,
    atomic_file::{self, AtomicFile},
    error::{CliError, CliResult, Exit},
    output,
};

const EXAMPLES: &str = "\
Example:
  star store salvage .star/journal/star/* saved.bak    then, in a new cluster: star restore saved.bak
Name the journals of all servers: each fills gaps in the others, and a single one may lack later writes.
The servers must be stopped. The journals are not changed. The backup can include writes that were still in flight.
Where a write is missing, the backup may lack its key, have an older value, or have a deleted object.
Exit code 1: something is or may be missing. The backup is still written, but it replaces no file.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct SalvageArgs {
    /// Journal directories of one cluster
    #[arg(value_name = "DIR", required = true)]
    directories: Vec<PathBuf>,
    /// The backup file to write
    file: PathBuf,
}

/// The totals of a salvage, and what it could not recover.
#[derive(Default)]
struct Report {
    objects: u64,
    value_bytes: u64,
    losses: Vec<Loss>,
    /// The keys whose values are unreadable in every journal.
    unreadable: Vec<String>,
    /// Why journals were skipped.
    skipped: Vec<String>,
}

pub(super) fn run(global: &GlobalArgs, args: &SalvageArgs) -> CliResult {
    check_target(args)?;
    let journals = Journals::open(&args.directories, &crate::commands::disk::configured_disks(global))?;
    let mut report = Report { skipped: journals.skipped.clone(), ..Report::default() };
    let other_file = write(&args.file, &journals, &mut report).map_err(|error| {
        CliError::new(format!("cannot write {}: {error}", args.file.display())).hint("name a file on a healthy disk")
    })?;
    if !report.is_complete() {
        journals.damage().for_each(output::note);
    }
    if other_file.is_some() {
        output::note(format!("{} is unchanged, because an incomplete backup replaces no file", args.file.display()));
    }
    report.print(global, other_file.as_ref().unwrap_or(&args.file))?;
    Ok(if report.is_complete() { Exit::Done } else { Exit::Error })
}

/// Refuses a target that would change a journal, or mix the backup with the report.
fn check_target(SalvageArgs { directories, file }: &SalvageArgs) -> Result<(), CliError> {
    let real = file.canonicalize().or_else(|_| std::path::absolute(file)).unwrap_or_default();
    let parent = real.parent().and_then(|parent| parent.canonicalize().ok());
    let is_inside = parent.is_some() && directories.iter().any(|directory| directory.canonicalize().ok() == parent);
    if is_inside || file.is_dir() || file == Path::new("-") || atomic_file::is_stdout(file) {
        let error = CliError::usage(format!("cannot write the backup to {}", file.display()));
        return Err(error.hint("the last argument must name a file outside the journals. Stdout gets the report"));
    }
    Ok(())
}

/// Writes the backup. It holds one value from the value files in memory at a time.
///
/// Returns the backup's name if that is not `path`.
fn write(path: &Path, journals: &Journals, report: &mut Report) -> io::Result<Option<PathBuf>> {
    let mut writer = Writer::new(BufWriter::new(AtomicFile::create(path)?))?;
    for slice in journals.slices() {
        let slice = slice.map_err(io::Error::other)?;
        add_all(&mut writer, &journals.merge(&slice), report)?;
    }
    for line in report.losses.iter().flat_map(loss_lines) {
        writer.gap(&format!("the salvaged journals were incomplete ({line})"))?;
    }
    for why in &report.skipped {
        writer.gap(&format!("a journal was skipped ({why})"))?;
    }
    let file = writer.finish()?.into_inner().map_err(io::IntoInnerError::into_error)?;
    if report.is_complete() { file.finish().map(|()| None) } else { file.finish_without_replacing("incomplete") }
}

fn add_all(writer: &mut Writer<impl Write>, objects: &Objects<'_>, report: &mut Report) -> io::Result<()> {
    add_losses(&mut report.losses, &objects.merged.losses);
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

impl Report {
    fn is_complete(&self) -> bool {
        self.losses.is_empty() && self.unreadable.is_empty() && self.skipped.is_empty()
    }

    fn print(&self, global: &GlobalArgs, file: &Path) -> io::Result<()> {
        let Self { objects, value_bytes, losses, unreadable, skipped } = self;
        let file = file.display().to_string();
        if global.json {
            return output::json_line(&json!({
                "status": if self.is_complete() { "OK" } else { "INCOMPLETE" },
                "file": file,
                "objects": objects,
                "value_bytes": value_bytes,
                "stars": losses.iter().map(loss_json).collect::<Vec<_>>(),
                "unreadable_keys": unreadable,
                "skipped_journals": skipped,
            }));
        }
        let objects = output::objects(*objects);
        let bytes = output::bytes(*value_bytes);
        output::line(format!("{file} has {objects}, {bytes} of values"))?;
        losses.iter().flat_map(loss_lines).try_for_each(output::line)?;
        for key in unreadable {
            output::line(format!("unreadable in every journal: {}", output::key_field(key)))?;
        }
        skipped.iter().try_for_each(|why| output::line(format!("journal skipped: {why}")))?;
        if self.is_complete() {
            return output::line("nothing is missing, except what an earlier --lose-objects discarded");
        }
        output::note("the backup may be incomplete: keep the journals, and add those of any other servers");
        Ok(())
    }
}
