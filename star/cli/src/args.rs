//! What several commands take.

use std::{path::PathBuf, time::Duration};

use clap::{Args, ValueEnum};

use crate::error::CliError;

/// What every command takes.
#[derive(Clone, Debug, Args)]
pub struct GlobalArgs {
    /// Configuration file [default: `config.toml` in the current directory, if it exists]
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
    /// Print JSON, one value per line
    #[arg(long, global = true, help_heading = "Global options")]
    pub json: bool,
}

impl GlobalArgs {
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
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = humantime::parse_duration)]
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
