//! Stops one thread of a child process, as a debugger does.

use std::{fs, io, ptr::null_mut};

use libc::{c_void, pid_t};
use star_cli::error::CliError;

/// A thread that is stopped until this is dropped. Only the thread that has created this may drop it.
pub(super) struct StoppedThread(pid_t);

#[allow(unsafe_code, reason = "rustix has no wrapper for ptrace")]
impl StoppedThread {
    pub(super) fn new(pid: u32, name: &str) -> Result<Self, CliError> {
        let has_name =
            |task: &fs::DirEntry| fs::read_to_string(task.path().join("comm")).is_ok_and(|own| own.trim() == name);
        let task = fs::read_dir(format!("/proc/{pid}/task"))?.flatten().find(has_name);
        let id = task.and_then(|task| task.file_name().to_str()?.parse().ok());
        let thread = Self(id.ok_or_else(|| CliError::new(format!("process {pid} has no thread {name}")))?);
        // SAFETY: these calls get no pointer to any memory.
        let is_stopped = unsafe {
            libc::ptrace(libc::PTRACE_SEIZE, thread.0, null_mut::<c_void>(), null_mut::<c_void>()) == 0
                && libc::ptrace(libc::PTRACE_INTERRUPT, thread.0, null_mut::<c_void>(), null_mut::<c_void>()) == 0
                && libc::waitpid(thread.0, null_mut(), libc::__WALL) == thread.0
        };
        if is_stopped {
            return Ok(thread);
        }
        Err(CliError::new(format!("the fault `hang` cannot use ptrace: {}", io::Error::last_os_error())))
    }
}

#[allow(unsafe_code, reason = "rustix has no wrapper for ptrace")]
impl Drop for StoppedThread {
    fn drop(&mut self) {
        // SAFETY: these calls get no pointer to any memory.
        unsafe {
            if libc::ptrace(libc::PTRACE_DETACH, self.0, null_mut::<c_void>(), null_mut::<c_void>()) != 0 {
                // The process may have exited. It stays a zombie until its traced thread is reaped.
                libc::waitpid(self.0, null_mut(), libc::__WALL | libc::WNOHANG);
            }
        }
    }
}
