//! Starting processes that live on when this program has ended, and clearing up after those that were killed.

use std::{
    ffi::OsString,
    fs::{self, OpenOptions},
    io,
    net::SocketAddr,
    os::{
        fd::BorrowedFd,
        unix::{fs::OpenOptionsExt, process::CommandExt},
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, SystemTime},
};

use rustix::io::{FdFlags, fcntl_setfd};
use star_core::{
    durable_file, logger,
    machine::{holder, is_free, is_locked},
};

use crate::{
    error::ServiceError,
    process::Identity,
    record::{Directory, Process, remove_file},
};

/// Returns whether a port is free within a few seconds. A killed process keeps its sockets until its last thread has exited.
#[allow(clippy::disallowed_methods, reason = "a command waits for another process")]
fn becomes_free(addr: SocketAddr) -> io::Result<bool> {
    for _ in 0..60 {
        if is_free(addr)? {
            return Ok(true);
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(false)
}

/// How to start a process.
#[derive(Clone, Debug)]
pub(crate) struct Launch {
    /// Names the process in output, and its log.
    pub(crate) name: String,
    /// Where it will listen.
    pub(crate) addr: SocketAddr,
    /// Where else it will listen.
    pub(crate) also: Vec<SocketAddr>,
    pub(crate) program: PathBuf,
    pub(crate) args: Vec<OsString>,
    /// Environment variables of its own.
    pub(crate) variables: Vec<(&'static str, OsString)>,
    /// A file that it reads, and what is to be in it.
    pub(crate) configuration: Option<(PathBuf, String)>,
    /// Files that it leaves when it is killed.
    pub(crate) leaves: Vec<PathBuf>,
}

/// A process that this program started.
#[derive(Debug)]
pub(crate) struct Started {
    pub(crate) process: Process,
    pub(crate) child: Child,
}

impl Launch {
    /// A process with one address, and with neither variables nor files of its own.
    pub(crate) fn new(name: &str, addr: SocketAddr, program: PathBuf, args: Vec<OsString>) -> Self {
        let (also, variables, leaves) = (Vec::new(), Vec::new(), Vec::new());
        Self { name: name.to_owned(), addr, also, program, args, variables, configuration: None, leaves }
    }

    /// Fails if the process could not listen.
    pub(crate) fn check_port(&self) -> Result<(), ServiceError> {
        [self.addr].iter().chain(&self.also).try_for_each(|listens_at| {
            let (addr, port) = (listens_at.to_string(), listens_at.port());
            match becomes_free(*listens_at) {
                Ok(true) => Ok(()),
                Ok(false) => Err(ServiceError::BusyPort { name: self.name.clone(), addr, port, holder: holder(port) }),
                Err(error) => Err(ServiceError::Address { name: self.name.clone(), addr, reason: error.to_string() }),
            }
        })
    }

    /// Starts the process: in a process group of its own, so that a Ctrl-C meant for this program does not reach it, and
    /// with its output at the end of its log.
    pub(crate) fn spawn(self, directory: &Directory) -> Result<Started, ServiceError> {
        if let Some((path, text)) = &self.configuration {
            write_private(path, text).map_err(ServiceError::io("write", path))?;
        }
        let log = directory.log(&self.name);
        let output = logger::open_file(&log).map_err(ServiceError::io("write", &log))?;
        let log_from = output.metadata().map_or(0, |log| log.len());
        let errors = output.try_clone().map_err(ServiceError::io("write", &log))?;
        let child = Command::new(&self.program)
            .args(&self.args)
            .env("NO_COLOR", "1")
            .env(logger::FILE_VARIABLE, &log)
            .envs(self.variables)
            .stdin(Stdio::null())
            .stdout(output)
            .stderr(errors)
            .process_group(0)
            .spawn()
            .map_err(|error| {
                if self.configuration.is_some() {
                    remove_leavings(&self.leaves); // What was written just now.
                }
                ServiceError::io("start", &self.program)(error)
            })?;
        // A child stays in /proc until it is waited for, so it is there even if it has ended already.
        let identity = Identity::of(child.id()).unwrap_or(Identity { pid: child.id(), start_ticks: 0 });
        let process = Process {
            name: self.name,
            identity,
            addr: self.addr.to_string(),
            port: self.addr.port(),
            started_at: date(),
            log,
            log_from,
            leaves: self.leaves,
        };
        Ok(Started { process, child })
    }
}

/// Has no process that is started from now on inherit what the caller of this program has open: a lock would stay taken, and
/// whoever reads a pipe would wait for its end, as long as a server runs.
#[allow(unsafe_code, reason = "descriptors that this program did not open have no safe name")]
pub(crate) fn keep_descriptors_from_children() {
    let Ok(open) = fs::read_dir("/proc/self/fd") else { return };
    for number in open.flatten().filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok()) {
        if number > 2 {
            // SAFETY: nothing is read, written or closed, and the borrow ends with this statement.
            let descriptor = unsafe { BorrowedFd::borrow_raw(number) };
            // One that is closed by now needs nothing.
            let _ = fcntl_setfd(descriptor, FdFlags::CLOEXEC);
        }
    }
}

/// Removes what was made for a process that could not be started.
fn remove_leavings(leaves: &[PathBuf]) {
    for path in leaves {
        // The error of the start is what counts; a file that stays is written anew next time.
        let _ = remove_file(path);
        let _ = path.parent().map(fs::remove_dir);
    }
}

/// Removes what a process that was killed left behind, and the directories that are empty then.
///
/// The stores of servers stay where `keeps_stores`: when all servers have ended, nothing else holds the objects. Returns
/// whether one did.
pub(crate) fn sweep(process: &Process, keeps_stores: bool) -> Result<bool, ServiceError> {
    let mut kept = false;
    for path in &process.leaves {
        let mut unfinished = path.clone().into_os_string();
        unfinished.push(format!(".{}.tmp", process.identity.pid));
        remove_unused(Path::new(&unfinished))?;
        if keeps_stores && path.is_file() {
            kept = true;
        } else {
            remove_unused(path)?;
        }
    }
    Ok(kept)
}

/// Removes a store that no server has open, and the directories that are empty then.
pub(crate) fn remove_unused(path: &Path) -> Result<(), ServiceError> {
    if path.is_file() && !is_locked(path) {
        remove_file(path).map_err(ServiceError::io("remove", path))?;
    }
    // The mapped stores lie in <directory>/<cluster>/<server>. The system removes only directories that are empty.
    let _ = path.parent().map(fs::remove_dir);
    let _ = path.parent().and_then(Path::parent).map(fs::remove_dir);
    Ok(())
}

/// Removes the journal in a directory, unless a server writes it.
pub(crate) fn remove_unused_directory(path: &Path) -> Result<(), ServiceError> {
    if path.is_dir() && !is_locked(&path.join("lock")) {
        star_journal::remove(path).map_err(ServiceError::io("remove", path))?;
    }
    Ok(())
}

/// Writes a file that may hold a password.
pub(crate) fn write_private(path: &Path, text: &str) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let temporary = path.with_added_extension("new");
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    durable_file::write(file, text.as_bytes())?;
    durable_file::rename(&temporary, path)
}

#[allow(clippy::disallowed_methods, reason = "the date of a start is for people; nothing is measured with it")]
fn date() -> String {
    humantime::format_rfc3339_seconds(SystemTime::now()).to_string()
}
