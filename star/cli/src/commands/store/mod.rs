//! `star store`: what is in the mapped files and the journals of servers. Asks no server, and changes nothing.

mod journal;
mod mapped;
mod salvage;

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use star_core::{Version, store::Encoding};
use star_objstore::journal::JournalError;

use crate::{
    args::GlobalArgs,
    error::{CliError, CliResult, Exit},
    output, settings,
    value::JsonObject,
};

const EXAMPLES: &str = "\
Examples:
  star store stat                               every store and journal of this machine's cluster
  star store verify /dev/shm/star/star/a        checksums of all objects; exit code 1 if something is damaged
  star store verify .star/journal/star/a        the journal of a server that is stopped
  star store dump /dev/shm/star/star/a --json   every object, as `star get --json` shows it
  star store salvage .star/journal/star/* FILE  a backup of what damaged journals still have
A FILE that is a directory is a journal. Its server must be stopped, and cannot start meanwhile. Reading a journal takes memory
for its log and snapshots, but not for its value files.
A mapped file can be looked at while its server runs. What it shows is what this server has: not the linearizable answer, which
`star get` gives.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct StoreArgs {
    #[command(subcommand)]
    command: StoreCommand,
}

#[derive(Debug, Subcommand)]
enum StoreCommand {
    /// How full stores are, who writes them, and what readers may do with them; how long journals are
    Stat(FilesArgs),
    /// Check every object: its place in the index, its key, its checksum; of a journal, everything
    Verify(FilesArgs),
    /// Print every object: version, bytes and key; with --json also its value
    Dump(DumpArgs),
    /// Write what stopped, possibly damaged journals still have as a backup, and list what is missing
    Salvage(salvage::SalvageArgs),
}

#[derive(Debug, Args)]
struct FilesArgs {
    /// Mapped files, and directories of journals [default: those of the configuration's cluster]
    files: Vec<PathBuf>,
}

#[derive(Debug, Args)]
struct DumpArgs {
    /// The mapped file, or the directory of the journal
    file: PathBuf,
    /// Only keys that begin with this
    #[arg(long, value_name = "TEXT", default_value = "")]
    prefix: String,
}

pub(crate) fn run(global: &GlobalArgs, args: &StoreArgs) -> CliResult {
    match &args.command {
        StoreCommand::Stat(args) => each(global, args, mapped::stat, journal::stat),
        StoreCommand::Verify(args) => each(global, args, mapped::verify, journal::verify),
        StoreCommand::Dump(DumpArgs { file, prefix }) if file.is_dir() => journal::dump(global, file, prefix),
        StoreCommand::Dump(DumpArgs { file, prefix }) => mapped::dump(global, file, prefix),
        StoreCommand::Salvage(args) => salvage::run(global, args),
    }
}

/// Looks at each file. One that is refused does not keep the others from being looked at.
fn each(
    global: &GlobalArgs,
    args: &FilesArgs,
    of_mapped: fn(&GlobalArgs, &Path) -> CliResult,
    of_journal: fn(&GlobalArgs, &journal::Opened) -> CliResult,
) -> CliResult {
    let is_named = !args.files.is_empty();
    let files = if is_named { args.files.clone() } else { files_of_cluster(global)? };
    let (mut exit, mut refused) = (Exit::Done, None);
    for file in files {
        let looked = if file.is_dir() {
            match journal::Opened::new(&file) {
                // Nobody has asked for the journal of this server, which runs.
                Err(JournalError::InUse { .. }) if !is_named => journal::tell_in_use(global, &file),
                opened => opened.map_err(journal::refused).and_then(|journal| of_journal(global, &journal)),
            }
        } else {
            of_mapped(global, &file)
        };
        match looked {
            Ok(Exit::Done) => {}
            Ok(other) => exit = other,
            Err(error) => {
                if let Some(earlier) = refused.replace(error) {
                    earlier.report(global.json);
                }
            }
        }
    }
    refused.map_or(Ok(exit), Err)
}

/// The mapped files and the journals of the configuration's cluster.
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
    // What is being made is not there yet.
    files.retain(|path| path.is_file() && path.extension().is_none_or(|extension| extension != "tmp"));
    files.sort_unstable();
    let journals = config.journal_directory().join(&config.cluster.name);
    // An archived journal has an extension, and no server's name has a dot.
    files.extend(entries(&journals).into_iter().filter(|path| path.is_dir() && path.extension().is_none()));
    if files.is_empty() {
        let stores = config.store.directory.join(&config.cluster.name);
        let message = format!("there is no store in {}, and no journal in {}", stores.display(), journals.display());
        return Err(CliError::new(message).hint(
            "name a file, or the directory and cluster with --set store.directory=… --set journal.directory=… --set \
             cluster.name=…",
        ));
    }
    Ok(files)
}

fn print_object(global: &GlobalArgs, key: &str, value: &[u8], encoding: Encoding, version: Version) -> io::Result<()> {
    if global.json {
        output::json_line(&JsonObject::of_parts(key, value, encoding, version))
    } else {
        output::data_line(format!("{}\t{}\t{}", version.0, value.len(), output::key_field(key)))
    }
}
