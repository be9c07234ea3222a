//! `star completions`: a script for a shell.

use std::io::{self, Write};

use clap::{Args, Command, CommandFactory};
use clap_complete::Shell;

use crate::{
    command_line::Cli,
    error::{CliResult, Exit},
    laboratory,
};

const EXAMPLES: &str = "\
Examples:
  star completions bash > ~/.local/share/bash-completion/completions/star
  star completions zsh  > ~/.zfunc/_star
  star completions fish > ~/.config/fish/completions/star.fish";

/// The arguments of `star completions`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct CompletionsArgs {
    /// The shell to generate completions for
    shell: Shell,
}

pub(crate) fn run(args: &CompletionsArgs) -> CliResult {
    // It knows what its own commands take.
    if laboratory::program().is_some() { laboratory::run() } else { args.print(|command| command) }
}

impl CompletionsArgs {
    /// Prints the script for the command line of `star`, with what is known better of some commands.
    pub fn print(&self, complete: impl FnOnce(Command) -> Command) -> CliResult {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut complete(Cli::command()), "star", &mut script);
        io::stdout().write_all(&script)?;
        Ok(Exit::Done)
    }
}
