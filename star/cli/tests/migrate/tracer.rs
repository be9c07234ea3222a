//! Kills a process just before a chosen file operation, with `ptrace`.
//!
//! `strace --inject` counts the calls of each thread separately, and kills at the first thread that reaches the number. So it never
//! reaches a thread's early calls if another thread has made as many before. This tracer counts the calls of all threads together.
#![allow(unsafe_code, reason = "ptrace has no safe wrapper")]

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::{fs::FileExt, process::CommandExt},
    path::Path,
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
};

use libc::{c_int, c_long, pid_t};

const GET_SYSCALL_INFO: c_long = 0x420e;
const SYSCALL_ENTRY: u8 = 1;

/// The argument by which a system call names its file.
#[derive(Clone, Copy)]
enum Argument {
    Descriptor(usize),
    Path(usize),
    /// A path that the flags follow. The call counts only if it may create or truncate the file.
    Opened(usize),
}

/// The system calls that change or sync a file. Writes through a mapping are no calls, so `mmap` marks their start.
const CALLS: &[(c_long, &str, Argument)] = &[
    (libc::SYS_write, "write", Argument::Descriptor(0)),
    (libc::SYS_writev, "writev", Argument::Descriptor(0)),
    (libc::SYS_pwrite64, "pwrite", Argument::Descriptor(0)),
    (libc::SYS_pwritev, "pwritev", Argument::Descriptor(0)),
    (libc::SYS_pwritev2, "pwritev2", Argument::Descriptor(0)),
    (libc::SYS_copy_file_range, "copy_file_range", Argument::Descriptor(2)),
    (libc::SYS_ftruncate, "ftruncate", Argument::Descriptor(0)),
    (libc::SYS_fallocate, "fallocate", Argument::Descriptor(0)),
    (libc::SYS_fsync, "fsync", Argument::Descriptor(0)),
    (libc::SYS_fdatasync, "fdatasync", Argument::Descriptor(0)),
    (libc::SYS_syncfs, "syncfs", Argument::Descriptor(0)),
    (libc::SYS_fchmod, "fchmod", Argument::Descriptor(0)),
    (libc::SYS_mmap, "mmap", Argument::Descriptor(4)),
    (libc::SYS_openat, "create", Argument::Opened(1)),
    (libc::SYS_mkdirat, "mkdir", Argument::Path(1)),
    (libc::SYS_unlinkat, "unlink", Argument::Path(1)),
    (libc::SYS_linkat, "link", Argument::Path(3)),
    (libc::SYS_renameat, "rename", Argument::Path(3)),
    (libc::SYS_renameat2, "rename", Argument::Path(3)),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_open, "create", Argument::Opened(0)),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_mkdir, "mkdir", Argument::Path(0)),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_rmdir, "unlink", Argument::Path(0)),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_unlink, "unlink", Argument::Path(0)),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_rename, "rename", Argument::Path(1)),
];

/// One file operation of a process. Unlike a position among all operations, it does not depend on how threads interleave.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Operation {
    call: &'static str,
    /// The file's directory and the first letters of its name, because the rest may differ between runs.
    files: String,
    /// Counts this call on these files, from 1.
    number: u32,
}

/// Runs a command until it is about to make the operation `cut`, or until its first system call after `stop` is set. Then kills it.
///
/// Returns the operations on files below `directory`, with `cut` as the last if it was reached. Panics if the process ends by itself.
pub(super) fn trace(
    mut command: Command,
    directory: &Path,
    cut: Option<&Operation>,
    stop: &AtomicBool,
) -> Vec<Operation> {
    // SAFETY: The closure only makes a system call, which is allowed between `fork` and `exec`.
    unsafe { command.pre_exec(|| ptrace(libc::PTRACE_TRACEME.into(), 0, 0, 0)) };
    #[allow(clippy::zombie_processes, reason = "`next_event` collects it")]
    let process = command.spawn().expect("this test needs ptrace").id() as pid_t;
    next_event().expect("the process stops at its exec");
    let options = libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_TRACECLONE | libc::PTRACE_O_EXITKILL;
    ptrace(libc::PTRACE_SETOPTIONS.into(), process, 0, options as usize).unwrap();
    resume(process, 0);

    let mut operations = Vec::new();
    let mut counts = BTreeMap::new();
    loop {
        let (thread, status) = next_event().expect("the process runs");
        if !libc::WIFSTOPPED(status) {
            assert!(thread != process, "the process has ended by itself, with the wait status {status:#x}");
            continue;
        }
        let signal = libc::WSTOPSIG(status);
        let is_call = signal == libc::SIGTRAP | 0x80;
        if is_call && let Some((call, files)) = file_call(thread, directory) {
            let number = *counts.entry((call, files.clone())).and_modify(|count| *count += 1).or_insert(1);
            operations.push(Operation { call, files, number });
        }
        if stop.load(Ordering::Relaxed) || cut.is_some_and(|cut| operations.last() == Some(cut)) {
            break;
        }
        // Tracing causes these two signals when a thread starts.
        resume(thread, if is_call || [libc::SIGTRAP, libc::SIGSTOP].contains(&signal) { 0 } else { signal });
    }
    // The kernel skips the call of a thread that is killed at its entry.
    star_test_support::signal(process as u32, star_test_support::Signal::KILL);
    while next_event().is_some_and(|(thread, status)| thread != process || libc::WIFSTOPPED(status)) {}
    operations
}

fn ptrace(request: c_long, thread: pid_t, address: usize, data: usize) -> io::Result<()> {
    // SAFETY: Only `GET_SYSCALL_INFO` writes to this process, into a buffer whose length its caller passes.
    let result = unsafe { libc::syscall(libc::SYS_ptrace, request, c_long::from(thread), address, data) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Lets a thread run until it enters or leaves a system call.
fn resume(thread: pid_t, signal: c_int) {
    // The thread may have ended with its process.
    let _ = ptrace(libc::PTRACE_SYSCALL.into(), thread, 0, signal as usize);
}

/// Waits until a thread that the calling thread traces stops or ends. Returns its id and its wait status.
fn next_event() -> Option<(pid_t, c_int)> {
    let mut status = 0;
    // SAFETY: `status` is valid for the write.
    let thread = unsafe { libc::waitpid(-1, &raw mut status, libc::__WALL | libc::__WNOTHREAD) };
    (thread > 0).then_some((thread, status))
}

/// Returns the name of the call that a stopped thread is entering, and its files, if it is an operation below `directory`.
fn file_call(thread: pid_t, directory: &Path) -> Option<(&'static str, String)> {
    // A `struct ptrace_syscall_info`: the kind of stop, two pointers, the call's number, and its arguments.
    let mut info = [0_u64; 10];
    ptrace(GET_SYSCALL_INFO, thread, size_of_val(&info), info.as_mut_ptr().expose_provenance()).ok()?;
    let [kind, _, _, number, arguments @ ..] = info;
    let &(_, call, argument) =
        CALLS.iter().find(|(known, ..)| kind.to_ne_bytes()[0] == SYSCALL_ENTRY && *known as u64 == number)?;
    let path = match argument {
        Argument::Descriptor(at) => fs::read_link(format!("/proc/{thread}/fd/{}", arguments[at] as c_int)).ok()?,
        Argument::Opened(at) if arguments[at + 1] as c_int & (libc::O_CREAT | libc::O_TRUNC) == 0 => return None,
        Argument::Path(at) | Argument::Opened(at) => directory.join(read_text(thread, arguments[at])?),
    };
    let path = path.strip_prefix(directory).ok()?;
    if path.extension().is_some_and(|extension| extension == "log") {
        return None;
    }
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let letters = name.split(|letter: char| !letter.is_ascii_lowercase()).next()?;
    Some((call, path.with_file_name(format!("{letters}*")).display().to_string()))
}

/// Reads a C string from a stopped thread's memory.
fn read_text(thread: pid_t, address: u64) -> Option<String> {
    let mut bytes = [0; 1024];
    let length = File::open(format!("/proc/{thread}/mem")).ok()?.read_at(&mut bytes, address).ok()?;
    Some(String::from_utf8_lossy(bytes[..length].split(|byte| *byte == 0).next()?).into_owned())
}
