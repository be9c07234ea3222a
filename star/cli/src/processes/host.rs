//! Starts programs on this machine, either directly or inside a network namespace.

use std::ffi::OsStr;

use tokio::process::Command;

/// The network environment of a server: this machine, or a network namespace on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// The IP address that servers on this host listen on.
    pub ip: String,
    /// The command and arguments that precede a program to run it on this host. Empty to run it directly.
    pub launcher: Vec<String>,
}

impl Default for Host {
    /// Returns this machine, with the loopback address.
    fn default() -> Self {
        Self { ip: "127.0.0.1".to_owned(), launcher: Vec::new() }
    }
}

impl Host {
    /// Returns the `ip:port` address of a port on this host.
    pub fn addr(&self, port: u16) -> String {
        format!("{}:{port}", self.ip)
    }

    /// Builds a command that runs `program` on this host.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let Some((first, rest)) = self.launcher.split_first() else { return Command::new(program) };
        let mut command = Command::new(first);
        command.args(rest).arg(program);
        command
    }
}
