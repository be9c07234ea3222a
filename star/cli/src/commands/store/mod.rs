//! `star store`: arguments and dispatch of the subcommands that inspect a server's memory-mapped store and journal (write-ahead log)
//! directly, without contacting the server or modifying the files.

pub(super) mod journal;
mod mapped;
mod salvage;

use std::{
    ffi::OsStr,
    fs,
    io::{BufWriter, Write},
    path::{Path, PathBuf},
};

use base64::{engine::general_purpose::STANDARD, write::EncoderWriter};
use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::json;
use star_backup::salvage::StoredObject;
use star_journal::JournalError;

use super::stat::JsonDetails;
use crate::{
    args::GlobalArgs,
    error::{CliError, CliResult, Exit},
    output, settings,
    value::JsonObject,
};

const EXAMPLES: &str = "\
Examples:
  star store stat                               show the cluster's stores and journals on this machine
  star store verify /dev/shm/star/star/a        verify all checksums; exit code 1 if anything is damaged
  star store verify .star/journal/star/a        verify the journal of a stopped server
  star store dump /dev/shm/star/star/a --json   print every object, like `star get --json`
  star store salvage .star/journal/star/* FILE  recover objects from damaged journals into a backup
A directory is read as a journal. Its server must be stopped, and cannot start until the command ends.
Reading a journal needs memory for its log and snapshots, but not for its value files.
A mapped store (a server's shared-memory file) can be inspected while its server runs. The output is that replica's local
state, which may be stale. Use `star get` for a linearizable read.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct StoreArgs {
    #[command(subcommand)]
    command: StoreCommand,
}

#[derive(Debug, Subcommand)]
enum StoreCommand {
    /// Show the usage, writer and lease of mapped stores, and the size of journals
    Stat(FilesArgs),
    /// Verify each object's index entry, key and checksum, or all records of a journal
    Verify(FilesArgs),
    /// Print every object: version, bytes and key; with --json also its value and attributes
    Dump(DumpArgs),
    /// Recover objects from the journals of stopped servers into a backup, and list what is missing
    Salvage(salvage::SalvageArgs),
}

#[derive(Debug, Args)]
struct FilesArgs {
    /// Mapped store files and journal directories [default: those of the configured cluster]
    files: Vec<PathBuf>,
}

#[derive(Debug, Args)]
struct DumpArgs {
    /// A mapped store file or a journal directory
    file: PathBuf,
    /// Only keys with this prefix
    #[arg(long, value_name = "TEXT", default_value = "")]
    prefix: String,
}

pub(crate) fn run(global: &GlobalArgs, args: &StoreArgs) -> CliResult {
    crate::output::set_ends_with_reader(matches!(args.command, StoreCommand::Dump(_)));
    match &args.command {
        StoreCommand::Stat(args) => for_each_file(global, args, mapped::stat, journal::stat),
        StoreCommand::Verify(args) => for_each_file(global, args, mapped::verify, journal::verify),
        StoreCommand::Dump(DumpArgs { file, prefix }) if file.is_dir() => journal::dump(global, file, prefix),
        StoreCommand::Dump(DumpArgs { file, prefix }) => mapped::dump(global, file, prefix),
        StoreCommand::Salvage(args) => salvage::run(global, args),
    }
}

/// Runs a command on each file. A file that cannot be opened does not stop the others.
fn for_each_file(
    global: &GlobalArgs,
    args: &FilesArgs,
    on_mapped: fn(&GlobalArgs, &Path) -> CliResult,
    on_journal: fn(&GlobalArgs, &journal::OfflineJournal) -> CliResult,
) -> CliResult {
    let is_named = !args.files.is_empty();
    let files = if is_named { args.files.clone() } else { files_of_cluster(global)? };
    let mut exit = Exit::Done;
    let mut last_error = None;
    for file in files {
        let result = if file.is_dir() {
            match journal::OfflineJournal::with_disks(&file, &super::disk::configured_disks(global)) {
                // A running server's journal is an error only if the user named it.
                Err(JournalError::InUse { .. }) if !is_named => journal::print_in_use(global, &file),
                opened => opened.map_err(journal::open_error).and_then(|journal| on_journal(global, &journal)),
            }
        } else {
            on_mapped(global, &file)
        };
        match result {
            Ok(Exit::Done) => {}
            Ok(other) => exit = other,
            Err(error) => {
                if let Some(earlier) = last_error.replace(error) {
                    earlier.report(global.json);
                }
            }
        }
    }
    last_error.map_or(Ok(exit), Err)
}

/// Lists the mapped stores and the journals of the configured cluster.
fn files_of_cluster(global: &GlobalArgs) -> Result<Vec<PathBuf>, CliError> {
    let config = settings::load(global)?;
    let entries = |directory: &Path| -> Vec<PathBuf> {
        let mut paths: Vec<_> =
            fs::read_dir(directory).into_iter().flatten().filter_map(|entry| Some(entry.ok()?.path())).collect();
        paths.sort_unstable();
        paths
    };
    let mut files: Vec<PathBuf> =
        settings::store_directories(&config).iter().flat_map(|directory| entries(directory)).collect();
    // Skips stores that are still being created.
    files.retain(|path| path.is_file() && path.extension().is_none_or(|extension| extension != "tmp"));
    files.sort_unstable();
    let journals = config.journal_directory().join(&config.cluster.name);
    // Includes the journals of additional write threads (`a.1`), and skips archived ones (`a.damaged-1`, `a.1.damaged-1`).
    let is_thread_number = |extension: &OsStr| extension.to_str().is_some_and(|text| text.parse::<usize>().is_ok());
    let is_journal = |path: &PathBuf| path.is_dir() && path.extension().is_none_or(is_thread_number);
    files.extend(entries(&journals).into_iter().filter(is_journal));
    if files.is_empty() {
        let stores = config.store.directory.join(&config.cluster.name);
        let message = format!("there is no store in {}, and no journal in {}", stores.display(), journals.display());
        return Err(CliError::new(message)
            .hint("name the file or directory to inspect, or the cluster's configuration with --config"));
    }
    Ok(files)
}

// Prints one object of `star store dump`.

/// A larger object is streamed as Base64, because only all its bytes show whether it is text.
const TEXT_BYTES_MAX: u64 = 64 << 20;

/// A JSON line: the fields of `star get --json`, and the object's description with the names of the JSON protocol.
#[derive(Serialize)]
struct Line<T> {
    #[serde(flatten)]
    object: T,
    #[serde(flatten)]
    details: JsonDetails,
}

fn line<T>(stored: &StoredObject<'_>, object: T) -> Line<T> {
    Line { object, details: stored.info.clone().into() }
}

fn print_object(global: &GlobalArgs, object: &StoredObject<'_>, is_uncommitted: bool) -> Result<(), CliError> {
    let key = object.key.as_str();
    let info = &object.info;
    if !global.json {
        return Ok(output::data_line(format!("{}\t{}\t{}", info.version.0, info.size, output::key_field(key)))?);
    }
    if info.size > TEXT_BYTES_MAX {
        return stream(&mut BufWriter::new(crate::atomic_file::SyncingFile::stdout()?), object, is_uncommitted);
    }
    let value = object.read_all().ok_or_else(|| unreadable(key))?;
    let fields = JsonObject::of_parts(key, &value, info.encoding, info.version);
    Ok(output::json_line(&line(object, if is_uncommitted { fields.uncommitted() } else { fields }))?)
}

fn stream(out: &mut impl Write, object: &StoredObject<'_>, is_uncommitted: bool) -> Result<(), CliError> {
    let key = object.key.as_str();
    let mut fields = json!({"status": "OK", "key": key, "version": object.info.version});
    if is_uncommitted {
        fields["committed"] = false.into();
    }
    let mut start = serde_json::to_string(&line(object, fields))?;
    // Reopens the JSON object for the last field.
    start.pop();
    write!(out, r#"{start},"value_b64":""#)?;
    let mut encoder = EncoderWriter::new(&mut *out, &STANDARD);
    for piece in object.pieces() {
        encoder.write_all(&piece.ok_or_else(|| unreadable(key))?)?;
    }
    let out = encoder.finish()?;
    out.write_all(b"\"}\n")?;
    Ok(out.flush()?)
}

fn unreadable(key: &str) -> CliError {
    CliError::new(format!("cannot read {key:?}: a part of it was deleted or evicted during the dump"))
        .hint("run the dump again, or stop the server and dump its journal")
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use star_backup::salvage::Chunks;
    use star_core::{
        Key, Version,
        object::{NewTrailer, ObjectInfo, Run},
        store::{Encoding, Modified, StoredEncoding},
    };

    use super::*;

    struct SameChunks;

    impl Chunks for SameChunks {
        fn stars(&self) -> u16 {
            1
        }

        fn chunk(&self, _: &Key) -> Option<Cow<'_, [u8]>> {
            Some(Cow::Borrowed(b"ab"))
        }
    }

    #[test]
    fn a_streamed_object_is_one_json_line() {
        let mut info = ObjectInfo::plain(Version(0), 4, Encoding::Raw);
        info.expires_ms = Some(7);
        let key = Key::new("k");
        let head = NewTrailer::new(info, vec![Run::new(1.into(), 4, 2)]).append_to(&[]);
        let object =
            StoredObject::new(&SameChunks, &key, (Version(3), Modified::NONE), StoredEncoding::Extended, head.into());
        let mut out = Vec::new();
        stream(&mut out, &object.expect("a trailer"), true).expect("all chunks exist");
        assert_eq!(
            serde_json::from_slice::<serde_json::Value>(&out).expect("JSON"),
            json!({"status": "OK", "key": "k", "version": 3, "committed": false, "expires_ms": 7, "value_b64": "YWJhYg=="})
        );
    }
}
