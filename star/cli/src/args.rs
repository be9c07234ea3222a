//! What several commands take.

use std::{any::TypeId, env, ffi::OsString, path::PathBuf, time::Duration};

use clap::{
    Arg, ArgMatches, Args, Command, Parser, ValueEnum,
    builder::{PathBufValueParser, TypedValueParser},
};
use star_core::{config::expand_home, damage::shell_quoted};

use crate::error::CliError;

/// What every command takes.
#[derive(Clone, Debug, Args)]
pub struct GlobalArgs {
    /// Configuration file [default: `$STAR_CONFIG`, `./config.toml` or `/etc/star/config.toml`]
    #[arg(long, global = true, value_name = "FILE", help_heading = "Global options")]
    pub config: Option<PathBuf>,
    /// Override one setting of the file and the environment; can be repeated
    #[arg(
        long = "set",
        id = "overrides",
        global = true,
        value_name = "SECTION.KEY=VALUE",
        value_parser = override_of,
        help_heading = "Global options"
    )]
    pub overrides: Vec<(String, String)>,
    /// Addresses of a running cluster; one reachable server is enough [default: the configured servers]
    #[arg(long, global = true, value_name = "HOST:PORT,…", value_delimiter = ',', help_heading = "Global options")]
    pub connect: Vec<String>,
    /// The client's key file, from `star keys add` [default: `$STAR_KEY_FILE`, or the key folder if it is readable]
    #[arg(long, global = true, value_name = "FILE", help_heading = "Global options")]
    pub key_file: Option<PathBuf>,
    /// Print JSON, one value per line
    #[arg(long, global = true, help_heading = "Global options")]
    pub json: bool,
}

impl GlobalArgs {
    /// Returns the flags with which a printed command acts on the same cluster, each after a space.
    pub(crate) fn cluster_flags(&self) -> String {
        let path = |flag, path: Option<&PathBuf>| path.map(|path| (flag, path.to_string_lossy().into_owned()));
        let connect = (!self.connect.is_empty()).then(|| ("connect", self.connect.join(",")));
        // The other settings may have a password.
        let selecting =
            self.overrides.iter().filter(|(key, _)| key.starts_with("cluster.") || key == "client.key_file");
        let overrides = selecting.map(|(key, value)| ("set", format!("{key}={value}")));
        let flags = [path("config", self.config.as_ref()), connect, path("key-file", self.key_file.as_ref())];
        let flags = flags.into_iter().flatten().chain(overrides);
        flags.map(|(flag, value)| format!(" --{flag} {}", shell_quoted(&value))).collect::<Vec<_>>().concat()
    }

    /// Fails if `--connect` was given to `star COMMAND`, which cannot use it. `reason` completes the words "because it".
    pub fn refuse_connect(&self, command: &str, reason: &str) -> Result<(), CliError> {
        if self.connect.is_empty() {
            return Ok(());
        }
        Err(CliError::usage(format!("`star {command}` does not take --connect, because it {reason}"))
            .hint("omit --connect"))
    }
}

/// How to reach the servers.
#[derive(Clone, Debug, Args)]
pub struct ConnectArgs {
    /// How long to retry before failing
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = star_core::config::units::parse_duration)]
    pub timeout: Duration,
    /// How to read objects: from a local server's shared memory, or over TCP
    #[arg(long, value_name = "WAY", default_value = "auto")]
    pub transport: TransportArg,
}

/// Which way reads go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum TransportArg {
    /// Shared memory of a server on this machine if possible, otherwise TCP
    Auto,
    /// Always TCP
    Tcp,
    /// Shared memory; fail if no mapped store is available on this machine
    Shm,
}

impl From<TransportArg> for star::Transport {
    fn from(way: TransportArg) -> Self {
        match way {
            TransportArg::Auto => Self::Auto,
            TransportArg::Tcp => Self::Tcp,
            TransportArg::Shm => Self::Shm,
        }
    }
}

/// Parses this program's command line, and expands `~` in every path. A shell leaves it in `--flag=~/file` and in quotes.
pub fn parse<T: Parser>() -> T {
    parse_with(|command| command)
}

/// Parses the command line like [`parse`], after `adjust` has changed its definition.
pub(crate) fn parse_with<T: Parser>(adjust: impl FnOnce(Command) -> Command) -> T {
    let mut command = adjust(expanding_home(T::command()));
    let first = command.get_matches_mut();
    let matches = with_all_overrides(&mut command, env::args_os().collect(), &first).unwrap_or(first);
    T::from_arg_matches(&matches).unwrap_or_else(|error| error.format(&mut command).exit())
}

/// clap drops each `--set` before a subcommand if another follows it. This moves those behind it, and parses again.
fn with_all_overrides(command: &mut Command, mut words: Vec<OsString>, first: &ArgMatches) -> Option<ArgMatches> {
    let count = |matches: &ArgMatches| Some(matches.try_get_raw("overrides").ok()??.len());
    let options = words.iter().enumerate().take_while(|(_, word)| *word != "--");
    let starts: Vec<usize> = options
        .filter(|(_, word)| *word == "--set" || word.as_encoded_bytes().starts_with(b"--set="))
        .map(|(index, _)| index)
        .collect();
    let dropped = starts.len().checked_sub(count(first)?).filter(|dropped| *dropped > 0)?;
    let mut target = *starts.get(dropped)?;
    for &start in starts[..dropped].iter().rev() {
        let length = if words[start] == "--set" { 2 } else { 1 };
        words.get_mut(start..target).filter(|range| range.len() >= length)?.rotate_left(length);
        target -= length;
    }
    command.try_get_matches_from_mut(words).ok().filter(|matches| count(matches) == Some(starts.len()))
}

fn expanding_home(command: Command) -> Command {
    let expanding = |arg: Arg| {
        let is_path = arg.get_value_parser().type_id() == TypeId::of::<PathBuf>();
        if is_path { arg.value_parser(PathBufValueParser::new().map(expand_home)) } else { arg }
    };
    command.mut_args(expanding).mut_subcommands(expanding_home)
}

/// `section.key=value`.
fn override_of(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((path, value)) if path.trim().contains('.') => Ok((path.trim().to_owned(), value.trim().to_owned())),
        _ => Err("expected section.key=value, for example log.level=debug".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overrides_name_a_section_and_a_key() {
        assert_eq!(override_of("log.level = debug"), Ok(("log.level".to_owned(), "debug".to_owned())));
        assert!(override_of("level=debug").is_err());
        assert!(override_of("log.level").is_err());
    }
}
