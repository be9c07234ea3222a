//! `star store salvage`: recovers objects from the journals (write-ahead logs and snapshots) of stopped servers into a backup file, and
//! lists what is missing.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    io::{self, BufWriter},
    path::{Path, PathBuf},
};

use clap::Args;
use serde_json::json;
use star::protocol::salvage::{Loss, Merged, Source};
use star_core::{key::Key, store::Object};
use star_objstore::journal::{Entry, Journal};

use super::journal::{OfflineJournal, digest_of, open_error};
use crate::{
    args::GlobalArgs,
    atomic_file::{self, AtomicFile},
    backup_file::Writer,
    error::{CliError, CliResult, Exit},
    output,
};

const EXAMPLES: &str = "\
Example:
  star store salvage .star/journal/star/* saved.bak    then, in a new cluster: star restore saved.bak
Name the journals of all servers: each fills gaps in the others, and a single one may lack later writes.
The servers must be stopped. The journals are not changed. The backup can include writes that were still in flight.
Where a write is missing, the backup may lack its key, have an older value, or have a deleted object.
Exit code 1: something is or may be missing. The backup is still written.";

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
    let journals = args.directories.iter().map(|path| OfflineJournal::new(path).map_err(open_error));
    let journals = journals.collect::<Result<Vec<_>, _>>()?;
    let stars = stars_of(&journals)?;
    let (mut report, mut sources) = (Report::default(), Vec::new());
    for opened in &journals {
        match opened.replay(stars) {
            Ok((node, recovered)) => sources.push(Source::new(opened.name(), node, recovered, opened.has_end())),
            Err(error) => report.skipped.push(error.to_string()),
        }
    }
    if sources.is_empty() {
        let error = CliError::new(format!("no journal can be replayed: {}", report.skipped.join("; ")));
        return Err(error.hint("add the journals of the cluster's other servers"));
    }
    let mut merged = Merged::of(&sources);
    let mut entries = Entries::new();
    for journal in journals.iter().map(OfflineJournal::journal) {
        for entry in journal.salvage().flat_map(|(_, _, entries)| entries) {
            merged.add_remnant(&entry.key, entry.version, entry.encoding, digest_of(&entry));
            entries.entry(entry.key.clone()).or_default().push((journal, entry));
        }
    }
    for journal in journals.iter().map(OfflineJournal::journal) {
        for entry in journal.objects().flat_map(|(_, entries)| entries).flatten() {
            if merged.objects.get(&entry.key).is_some_and(|found| found.value.is_err()) {
                entries.entry(entry.key.clone()).or_default().push((journal, entry));
            }
        }
    }
    write(&args.file, &merged, &entries, &mut report).map_err(|error| {
        CliError::new(format!("cannot write {}: {error}", args.file.display())).hint("name a file on a healthy disk")
    })?;
    report.losses = merged.losses;
    report.print(global, &args.file)?;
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

/// Returns the number of stars of the one cluster that the journals belong to.
fn stars_of(journals: &[OfflineJournal]) -> Result<u16, CliError> {
    let clusters = journals.iter().filter_map(|opened| opened.metadata().ok()?.cluster);
    let mut clusters: Vec<_> = clusters.map(|state| (state.cluster, state.stars.len() as u16)).collect();
    clusters.dedup();
    match &clusters[..] {
        [(_, stars)] => Ok(*stars),
        [] => Err(CliError::new("no journal has a readable record of its cluster")
            .hint("add the journals of the cluster's other servers")),
        [(first, _), (second, _), ..] => {
            Err(CliError::new(format!("the journals belong to different clusters: {first} and {second}"))
                .hint("name only those of one cluster; `star store stat DIR` shows the cluster"))
        }
    }
}

/// The snapshot entries that may hold each key's value.
type Entries<'j> = BTreeMap<Key, Vec<(&'j Journal, Entry<'j>)>>;

/// Writes the backup. It holds one value from the value files in memory at a time.
fn write(path: &Path, merged: &Merged<'_>, entries: &Entries<'_>, report: &mut Report) -> io::Result<()> {
    let mut writer = Writer::new(BufWriter::new(AtomicFile::create(path)?))?;
    for (key, found) in &merged.objects {
        let (version, encoding) = (found.version, found.encoding);
        let value = match found.value {
            Ok(value) => Some(Cow::Borrowed(value)),
            Err(digest) => merged.copy_of(key, *found, digest).map(Cow::Borrowed).or_else(|| {
                let same = entries.get(key)?.iter().filter(|(_, entry)| entry.version == version);
                let mut values = same.filter_map(|(journal, entry)| journal.value_of(entry).ok());
                values.find(|value| Object { value, encoding, version }.digest() == digest)
            }),
        };
        let Some(value) = value else {
            report.unreadable.push(key.as_str().to_owned());
            continue;
        };
        writer.add(key.as_str(), version, encoding, &value)?;
        report.objects += 1;
        report.value_bytes += value.len() as u64;
    }
    writer.finish()?.into_inner().map_err(io::IntoInnerError::into_error)?.finish()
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
        let (objects, bytes) = (output::objects(*objects), output::bytes(*value_bytes));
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

/// Returns whether the star's first writes are gone, and no usable snapshot replaces them.
fn lacks_snapshot(loss: &Loss) -> bool {
    loss.missing.first().is_some_and(|first| *first.start() == 1)
}

fn loss_json(loss: &Loss) -> serde_json::Value {
    json!({
        "star": loss.star.0,
        "missing": loss.missing.iter().map(|range| [*range.start(), *range.end()]).collect::<Vec<_>>(),
        "snapshot_lost": lacks_snapshot(loss),
        "end_unknown": loss.is_end_unknown,
        "base_uncertain": loss.is_base_uncertain,
    })
}

fn loss_lines(loss: &Loss) -> Vec<String> {
    let ranges = loss.missing.iter().map(|range| match (range.start(), range.end()) {
        (first, last) if first == last => format!("no journal has write {first}"),
        (first, last) => format!("no journal has writes {first} to {last}"),
    });
    let flags = [
        (lacks_snapshot(loss), "no journal has a usable snapshot or the start of the log"),
        (loss.is_end_unknown, "no journal proves where the log ended, so later writes may be missing"),
        (
            loss.is_base_uncertain,
            "the best copy is unfinished or predates the last restart, so objects may be outdated",
        ),
    ];
    let flags = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, text)| text.to_owned());
    ranges.chain(flags).map(|text| format!("star {}: {text}", loss.star.0)).collect()
}
