//! `star man`: writes the manual pages.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use clap::{Args, Command, CommandFactory};
use clap_mangen::{
    Man,
    roff::{Roff, roman},
};

use crate::{
    command_line::Cli,
    error::{CliError, CliResult, Exit},
    laboratory,
};

const EXAMPLES: &str = "\
Examples:
  star man ~/.local/share/man/man1    then read them with `man star` or `man star-serve`";

/// The arguments of `star man`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
#[non_exhaustive]
pub struct ManArgs {
    /// The directory for the pages (created if missing)
    directory: PathBuf,
}

pub(crate) fn run(args: &ManArgs) -> CliResult {
    // Only `star-lab` has the flags of its commands.
    if laboratory::program().is_some() { laboratory::run() } else { args.write(|command| command) }
}

impl ManArgs {
    /// Writes one page for each command of `star`. `complete` may add to their definitions.
    pub fn write(&self, complete: impl FnOnce(Command) -> Command) -> CliResult {
        let mut command = complete(Cli::command()).disable_help_subcommand(true);
        command.build();
        let written = fs::create_dir_all(&self.directory).and_then(|()| write_pages(&command, &self.directory));
        written
            .map_err(|error| CliError::from(error).context(format!("cannot write to {}", self.directory.display())))?;
        Ok(Exit::Done)
    }
}

fn write_pages(command: &Command, directory: &Path) -> io::Result<()> {
    let man = Man::new(command.clone().after_help(None::<&str>)).source(format!("Star {}", star_core::VERSION));
    let mut page = Vec::new();
    man.render(&mut page)?;
    // The library would fill the examples into one paragraph.
    if let Some(notes) = command.get_after_help() {
        Roff::new()
            .control("SH", ["NOTES"])
            .control("nf", [])
            .text([roman(notes.to_string())])
            .control("fi", [])
            .to_writer(&mut page)?;
    }
    fs::write(directory.join(man.get_filename()), page)?;
    command.get_subcommands().filter(|sub| !sub.is_hide_set()).try_for_each(|sub| write_pages(sub, directory))
}
