//! `star man`: writes the manual pages.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use clap::{Args, Command, CommandFactory};
use clap_mangen::{
    Man,
    roff::{Roff, bold, roman},
};

use crate::{
    command_line::Cli,
    error::{CliError, CliResult, Exit},
    help, laboratory,
};

const EXAMPLES: &str = "\
Examples:
  star man ~/.local/share/man/man1    then read them with `man star` or `man star-serve`";

/// The arguments of `star man`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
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
        let mut command = help::in_group_order(complete(Cli::command())).disable_help_subcommand(true);
        command.build();
        let written = fs::create_dir_all(&self.directory).and_then(|()| write_pages(&command, &self.directory));
        written
            .map_err(|error| CliError::from(error).context(format!("cannot write to {}", self.directory.display())))?;
        Ok(Exit::Done)
    }
}

fn write_pages(command: &Command, directory: &Path) -> io::Result<()> {
    let man = Man::new(command.clone()).source(format!("Star {}", star_core::VERSION));
    let mut page = Vec::new();
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    // The library's own synopsis omits the values of options, and it fills the examples into one paragraph.
    section("SYNOPSIS", command.clone().render_usage().to_string().trim_start_matches("Usage:"))
        .to_writer(&mut page)?;
    man.render_description_section(&mut page)?;
    man.render_options_section(&mut page)?;
    if command.has_subcommands() {
        man.render_subcommands_section(&mut page)?;
    }
    if let Some(notes) = command.get_after_help() {
        section("USAGE", &notes.to_string()).to_writer(&mut page)?;
    }
    fs::write(directory.join(man.get_filename()), page)?;
    command.get_subcommands().filter(|sub| !sub.is_hide_set()).try_for_each(|sub| write_pages(sub, directory))
}

/// Converts help text. An indented line is an example or a term, and two spaces separate it from its explanation.
fn section(title: &str, text: &str) -> Roff {
    let mut roff = Roff::new();
    let mut is_in_list = false;
    roff.control("SH", [title]).control("na", []).control("nh", []);
    for line in text.lines().filter(|line| !line.is_empty()) {
        let was_in_list = std::mem::replace(&mut is_in_list, line.starts_with(' '));
        match line.trim().split_once("  ") {
            Some((term, meaning)) if is_in_list && !meaning.trim().contains("  ") => {
                roff.control("TP", []).text([bold(term)]).text([roman(meaning.trim())])
            }
            _ if is_in_list => roff.control("PP", []).text([bold(line.trim())]),
            _ if was_in_list => roff.control("PP", []).text([roman(line)]),
            _ => roff.text([roman(line)]),
        };
    }
    roff
}
