//! Runs a child process, directly or inside a network namespace, with its output in a log file.

use std::{ffi::OsStr, fs::File, io, path::PathBuf, process::ExitStatus};

use star_core::logger;
use tokio::process::{Child, Command};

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

/// A child process with a log file. Dropping it kills the process.
#[derive(Debug)]
pub struct Program {
    process: Child,
    pid: u32,
    pub(super) log: PathBuf,
    ended: Option<ExitStatus>,
}

impl Program {
    /// Starts the command, and appends its stdout and stderr to the file `log`.
    pub fn start(mut command: Command, log: PathBuf) -> io::Result<Self> {
        let output: File = logger::open_file(&log)?;
        let process = command
            .stdout(output.try_clone()?)
            .stderr(output)
            // Ctrl-C must reach only the parent, which then shuts the child down gracefully.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()?;
        let pid = process.id().unwrap_or_default();
        Ok(Self { process, pid, log, ended: None })
    }

    /// Returns the process handle, to wait for the process or to write to its stdin.
    pub fn process(&mut self) -> &mut Child {
        &mut self.process
    }

    /// Returns the process id, even after the process has exited.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Returns the exit status, or `None` while the process runs.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        if self.ended.is_none() {
            self.ended = self.process.try_wait().ok().flatten();
        }
        self.ended
    }

    /// Sends SIGKILL, and waits until the process has exited.
    pub fn kill(&mut self) {
        // Killing fails only for a process that has exited.
        let _ = self.process.start_kill();
        while matches!(self.process.try_wait(), Ok(None)) {
            std::thread::yield_now();
        }
        self.ended();
    }

    /// Returns the last lines of the log, indented.
    pub fn log_tail(&self, lines: usize) -> String {
        logger::last_lines(&self.log, 0, lines).iter().flat_map(|line| ["  ", line.as_str(), "\n"]).collect()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        if self.ended().is_none() {
            self.kill();
        }
    }
}
