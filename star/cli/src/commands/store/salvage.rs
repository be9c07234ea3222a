//! `star store salvage`: recovers objects from the journals (write-ahead logs and snapshots) of stopped servers into a backup file, and
//! lists what is missing.

use std::{
    io::{self, BufWriter},
    path::{Path, PathBuf},
};

use clap::Args;
use serde_json::json;
use star_backup::{
    file::Writer,
    salvage::{self, Journals, Report, loss_json, loss_lines},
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
    /// Replace an existing file, although it may have objects that the journals lack
    #[arg(long)]
    replace: bool,
}

pub(super) fn run(global: &GlobalArgs, args: &SalvageArgs) -> CliResult {
    check_target(args)?;
    let journals = super::journal::open_all(global, &args.directories)?;
    let (report, other_file) = write(args, &journals).map_err(|error| {
        CliError::new(format!("cannot write {}: {error}", args.file.display()))
            .hint("name a new file on a healthy disk")
    })?;
    if !report.is_complete() {
        journals.damage().for_each(output::note);
    }
    if other_file.is_some() {
        output::note(format!("{} is unchanged, because an incomplete backup replaces no file", args.file.display()));
    }
    print(global, &report, other_file.as_ref().unwrap_or(&args.file))?;
    Ok(if report.is_complete() { Exit::Done } else { Exit::Error })
}

/// Refuses a target that would change a journal, or mix the backup with the report.
fn check_target(SalvageArgs { directories, file, .. }: &SalvageArgs) -> Result<(), CliError> {
    let real = file.canonicalize().or_else(|_| std::path::absolute(file)).unwrap_or_default();
    let parent = real.parent().and_then(|parent| parent.canonicalize().ok());
    let is_inside = parent.is_some() && directories.iter().any(|directory| directory.canonicalize().ok() == parent);
    if is_inside || file.is_dir() || file == Path::new("-") || atomic_file::is_stdout(file) {
        let error = CliError::usage(format!("cannot write the backup to {}", file.display()));
        return Err(error.hint("the last argument must name a file outside the journals. Stdout gets the report"));
    }
    Ok(())
}

/// Writes the backup. Also returns its name if that is not the given one.
fn write(args: &SalvageArgs, journals: &Journals) -> io::Result<(Report, Option<PathBuf>)> {
    let mut writer = Writer::new(BufWriter::new(AtomicFile::create(&args.file)?))?;
    let report = salvage::write(journals, &mut writer)?;
    let file = writer.finish()?.into_inner().map_err(io::IntoInnerError::into_error)?;
    if report.is_complete() && !args.replace && file.is_regular() && atomic_file::has_content(&args.file) {
        return Err(io::Error::other("the file exists, and only --replace gives it up"));
    }
    let other =
        if report.is_complete() { file.finish().map(|()| None) } else { file.finish_without_replacing("incomplete") };
    Ok((report, other?))
}

fn print(global: &GlobalArgs, report: &Report, file: &Path) -> io::Result<()> {
    let Report { objects, value_bytes, losses, unreadable, skipped, other_members } = report;
    let file = file.display().to_string();
    if global.json {
        return output::json_line(&json!({
            "status": if report.is_complete() { "OK" } else { "INCOMPLETE" },
            "file": file,
            "objects": objects,
            "value_bytes": value_bytes,
            "stars": losses.iter().map(loss_json).collect::<Vec<_>>(),
            "unreadable_keys": unreadable,
            "skipped_journals": skipped,
            "other_members": other_members,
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
    if !other_members.is_empty() {
        let names: Vec<&str> = other_members.iter().map(String::as_str).collect();
        let advice = "If their journals still exist, name all journals in one salvage";
        output::line(format!("other servers may have later writes: {}. {advice}", names.join(", ")))?;
    }
    if !report.is_complete() {
        output::note("the backup may be incomplete: keep the journals, and add those of any other servers");
    } else if other_members.is_empty() {
        output::line("nothing is missing, except what an earlier --lose-objects discarded")?;
    }
    Ok(())
}
