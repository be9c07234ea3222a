//! Delays the packets between two tap devices with VDE's `wirefilter`, which works on kernels without netem.

use std::{
    os::unix::process::CommandExt,
    process::{Child, Command, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process_group};
use star_cli::error::CliError;

const START_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The processes that connect two tap devices. Dropping it kills them, which removes the devices.
#[derive(Debug)]
pub(super) struct DelayedLink(Child);

impl DelayedLink {
    /// Creates the devices `from` and `to`. Only what is sent through `from` is delayed.
    pub(super) fn one_way(from: &str, to: &str, milliseconds: u16) -> Result<Self, CliError> {
        Self::start(from, to, &format!("LR{milliseconds}"))
    }

    /// Creates the devices `from` and `to`. Each direction takes half of the round trip.
    pub(super) fn both_ways(from: &str, to: &str, round_trip_ms: u16) -> Result<Self, CliError> {
        Self::start(from, to, &(f64::from(round_trip_ms) / 2.0).to_string())
    }

    #[allow(clippy::disallowed_methods, reason = "no server or load runs yet")]
    fn start(from: &str, to: &str, delay: &str) -> Result<Self, CliError> {
        let pipeline = format!("vde_plug tap://{from} = wirefilter -d {delay} = vde_plug tap://{to}");
        let mut command = Command::new("dpipe");
        command.args(pipeline.split(' ')).process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let link = Self(command.spawn().map_err(|error| failed(&format!("dpipe: {error}")))?);
        // Unlike /sys, this file is of the process's own network namespace.
        let devices = || std::fs::read_to_string("/proc/net/dev").unwrap_or_default();
        let exists = |device: &str| devices().lines().any(|line| line.split(':').next().map(str::trim) == Some(device));
        for _ in 0..START_TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
            if exists(from) && exists(to) {
                return Ok(link);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Err(failed("vde_plug has created no tap device"))
    }
}

impl Drop for DelayedLink {
    fn drop(&mut self) {
        // Both fail only if the processes have ended.
        let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
        let _ = self.0.wait();
    }
}

fn failed(cause: &str) -> CliError {
    CliError::new(format!("cannot delay the links: {cause}"))
        .hint("delays need root, /dev/net/tun, and the packages vdeplug and vde-wirefilter")
}
