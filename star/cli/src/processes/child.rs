//! One server's process.

use std::{net::ToSocketAddrs, process::Stdio};

use rustix::process::{Pid, Signal, kill_process};
use star_core::{Clock, Time, cluster::ServerInfo, logger, machine};
use tokio::process::ChildStdin;

use super::{Plan, ProcessState, Program};
use crate::{error::CliError, laboratory};

/// How many lines of a log are shown when something went wrong.
const TAIL_LINES: usize = 12;

#[derive(Debug)]
pub(super) struct Child {
    pub(super) info: ServerInfo,
    pub(super) program: Program,
    started: Time,
    /// This program killed it, so its end is no fault.
    is_killed: bool,
    /// The server stops when this is closed: so it does not outlive this program, however that ends.
    _life: Option<ChildStdin>,
}

impl Child {
    pub(super) fn start(plan: &Plan, info: &ServerInfo) -> Result<Self, CliError> {
        let failed =
            |error: std::io::Error| CliError::from(error).context(format!("cannot start server {}", info.name));
        let log = plan.log_directory.join(format!("{}.log", info.name));
        let program = laboratory::star().map_err(failed)?;
        let mut command = plan.host_of(info).command(program);
        command.args(["serve", "--name", &info.name, "--until-stdin-closes"]);
        command.args(plan.is_temporary.then_some("--temporary"));
        plan.configure(&mut command);
        if let Some(library) = &plan.preloaded {
            command.env("LD_PRELOAD", library);
        }
        // A server that starts again goes on in the log of its earlier life.
        command.env(logger::FILE_VARIABLE, &log).stdin(Stdio::piped());
        let mut program = Program::start(command, log).map_err(failed)?;
        let life = program.process().stdin.take();
        Ok(Self { info: info.clone(), program, started: Clock.now(), is_killed: false, _life: life })
    }

    pub(super) fn pid(&self) -> u32 {
        self.program.pid()
    }

    /// How the process ended, if it did.
    pub(super) fn ended(&mut self) -> Option<String> {
        self.program.ended().map(|status| status.to_string())
    }

    pub(super) fn state(&mut self) -> ProcessState {
        ProcessState { ended: self.ended(), info: self.info.clone(), pid: self.pid(), started: self.started }
    }

    /// Why the server cannot be used: its process ended.
    pub(super) fn failure(&self, how: &str) -> CliError {
        let name = &self.info.name;
        let tail = self.log_tail();
        match self.port_holder() {
            Some((port, holder)) => CliError::new(format!(
                "server {name} exited ({how}): port {port} is in use by {holder}; last lines of its log:\n{tail}"
            ))
            .hint("stop that process, or choose other ports with --base-port or [cluster] servers"),
            None => CliError::new(format!("server {name} exited ({how}); last lines of its log:\n{tail}")),
        }
    }

    /// Who has the port of this server, which has ended.
    fn port_holder(&self) -> Option<(u16, machine::Holder)> {
        let addr = self.info.addr.to_socket_addrs().ok()?.next()?;
        let is_taken = machine::is_free(addr).is_ok_and(|is_free| !is_free);
        if is_taken { Some((addr.port(), machine::holder(addr.port())?)) } else { None }
    }

    /// The last lines of the log, indented.
    pub(super) fn log_tail(&self) -> String {
        self.program.log_tail(TAIL_LINES)
    }

    /// Sends a signal, if the process has not ended.
    pub(super) fn signal(&mut self, signal: Signal) {
        if self.ended().is_none()
            && let Some(pid) = i32::try_from(self.pid()).ok().and_then(Pid::from_raw)
        {
            self.is_killed |= signal == Signal::KILL;
            // It was not waited for, so the number is still this process's; it may have ended, which the next look shows.
            let _ = kill_process(pid, signal);
        }
    }

    /// Ends the process at once, and waits until it is gone.
    pub(super) fn kill(&mut self) {
        self.is_killed |= self.ended().is_none();
        self.program.kill();
    }

    /// Waits until the process has ended, and kills it at the deadline. Returns what was wrong with its end.
    pub(super) async fn finish(&mut self, deadline: Time) -> Option<String> {
        let wait = deadline.since(Clock.now());
        let name = &self.info.name;
        match tokio::time::timeout(wait, self.program.process().wait()).await {
            Ok(Ok(status)) => {
                (!status.success() && !self.is_killed).then(|| format!("server {name} exited with {status}"))
            }
            Ok(Err(error)) => Some(format!("cannot wait for server {name}: {error}")),
            Err(_) => {
                self.program.kill();
                Some(format!("server {name} did not stop in time and was killed"))
            }
        }
    }
}
