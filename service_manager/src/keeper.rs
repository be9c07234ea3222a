//! Starts Redis again where it gave up. With `appendfsync always` Redis ends when it cannot write to its disk, also if the
//! disk is full only for a moment.
//!
//! The keeper runs beside Redis for as long as the service does, and stands for it: it hands on SIGTERM, and takes Redis with
//! it when it is killed.

use std::{io, os::unix::process::ExitStatusExt, path::Path, process::ExitStatus, time::Duration};

use rustix::process::{Signal, set_parent_process_death_signal};
use star_core::signals::Signals;
use tokio::process::{Child, Command};

use crate::{error::ServiceError, process::Identity, redis, report::say, settings::Settings};

/// How often it is looked whether Redis serves.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The pauses before it is started again: twice as long each time, up to the second.
const PAUSES: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(8)];

/// How often Redis is started without ever being seen to serve: it may have served for an instant.
const TRIES: u32 = 2;

/// Runs Redis until it is stopped, is killed, or never serves. Ends as Redis did.
pub(crate) async fn keep_redis(settings: &Settings, configuration: &Path) -> Result<u8, ServiceError> {
    let mut signals = Signals::new().map_err(ServiceError::io("listen for", "signals"))?;
    let (mut tries, mut has_served, mut pause) = (0, false, PAUSES[0]);
    loop {
        tries += 1;
        let mut redis = spawn(Command::new(redis::PROGRAM).arg(configuration))
            .map_err(ServiceError::io("start", redis::PROGRAM))?;
        let status = tokio::select! {
            status = redis.wait() => status,
            () = serves(settings) => {
                (has_served, pause) = (true, PAUSES[0]);
                tokio::select! {
                    status = redis.wait() => status,
                    () = signals.next() => return stop(redis).await.map_err(ServiceError::io("stop", redis::PROGRAM)),
                }
            }
            () = signals.next() => return stop(redis).await.map_err(ServiceError::io("stop", redis::PROGRAM)),
        };
        let status = status.map_err(ServiceError::io("wait for", redis::PROGRAM))?;
        // One that was told to end has no error, and one that was killed no exit code.
        if !has_served && tries >= TRIES || matches!(status.code(), None | Some(0)) {
            return Ok(code(status));
        }
        say(format!("redis exited ({status}), possibly because its disk is full; restarting it in {pause:?}"));
        tokio::select! {
            () = tokio::time::sleep(pause) => pause = (pause * 2).min(PAUSES[1]),
            () = signals.next() => return Ok(0),
        }
    }
}

/// Starts a child that the kernel kills when this process ends.
#[allow(unsafe_code, reason = "nothing else has the kernel end a program with the one that started it")]
pub(crate) fn spawn(command: &mut Command) -> io::Result<Child> {
    // SAFETY: between fork and exec only one system call is made.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
    command.spawn()
}

/// Waits until Redis has read its data and answers.
async fn serves(settings: &Settings) {
    while redis::health(settings).await.is_err() {
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Sends SIGTERM to a child, and returns its exit code.
pub(crate) async fn stop(mut child: Child) -> io::Result<u8> {
    if let Some(process) = child.id().and_then(Identity::of) {
        process.signal(Signal::TERM)?;
    }
    child.wait().await.map(code)
}

/// Of one that was killed it is that of a shell.
pub(crate) fn code(status: ExitStatus) -> u8 {
    let signal = || 128 + status.signal().unwrap_or_default();
    u8::try_from(status.code().unwrap_or_else(signal)).unwrap_or(u8::MAX)
}
