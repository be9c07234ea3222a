//! Counts the system calls of other processes, with perf counters on the kernel's tracepoint `raw_syscalls:sys_enter`.

use std::{
    fs::{self, File},
    io::{self, Read},
    os::fd::FromRawFd,
    process::Command,
    sync::LazyLock,
};

const TRACEFS: &str = "/sys/kernel/tracing";
const PERF_TYPE_TRACEPOINT: u32 = 2;
const PERF_FLAG_FD_CLOEXEC: libc::c_ulong = 8;
/// The flag that includes threads that start later.
const INHERIT: u64 = 1 << 1;

/// The tracepoint's id. Where tracefs is not mounted, a child mounts it in a private namespace, which leaves the machine unchanged.
static TRACEPOINT: LazyLock<Option<u64>> = LazyLock::new(|| {
    let path = format!("{TRACEFS}/events/raw_syscalls/sys_enter/id");
    let text = fs::read(&path).or_else(|_| {
        let script = format!("mount -t tracefs none {TRACEFS} && cat {path}");
        Command::new("unshare").args(["--mount", "sh", "-c", &script]).output().map(|output| output.stdout)
    });
    String::from_utf8(text.ok()?).ok()?.trim().parse().ok()
});

/// The first version of the kernel's `struct perf_event_attr`.
#[derive(Default)]
#[repr(C)]
struct EventAttributes {
    kind: u32,
    size: u32,
    config: u64,
    sampling: [u64; 3],
    flags: u64,
    unused: [u64; 2],
}

/// A counter for each thread of some processes.
#[derive(Debug)]
pub(super) struct SystemCalls(Vec<File>);

impl SystemCalls {
    pub(super) fn open(pids: &[u32]) -> io::Result<Self> {
        let tracepoint = TRACEPOINT.ok_or_else(|| io::Error::other(format!("cannot read {TRACEFS}")))?;
        let mut counters = Vec::new();
        for pid in pids {
            let threads = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
            for thread in threads.filter_map(|thread| thread.file_name().to_str()?.parse().ok()) {
                match open_counter(tracepoint, thread) {
                    // The thread has ended after the listing.
                    Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {}
                    counter => counters.push(counter?),
                }
            }
        }
        Ok(Self(counters))
    }

    /// Returns the number of system calls since the counters were opened.
    pub(super) fn total(&self) -> Option<u64> {
        let read = |mut counter: &File| {
            let mut count = [0; 8];
            counter.read_exact(&mut count).ok().map(|()| u64::from_ne_bytes(count))
        };
        self.0.iter().map(read).sum()
    }
}

/// Returns why system calls cannot be counted on this machine, if so.
pub(in crate::compare) fn check() -> io::Result<()> {
    SystemCalls::open(&[std::process::id()]).map(drop)
}

#[allow(unsafe_code, reason = "perf_event_open has no safe wrapper")]
fn open_counter(tracepoint: u64, thread: libc::pid_t) -> io::Result<File> {
    const ANY_CPU: libc::c_int = -1;
    const NO_GROUP: libc::c_int = -1;
    let mut attributes = EventAttributes {
        kind: PERF_TYPE_TRACEPOINT,
        size: size_of::<EventAttributes>() as u32,
        config: tracepoint,
        flags: INHERIT,
        ..EventAttributes::default()
    };
    // SAFETY: the kernel accesses at most `size` bytes of the attributes.
    let descriptor = unsafe {
        libc::syscall(libc::SYS_perf_event_open, &raw mut attributes, thread, ANY_CPU, NO_GROUP, PERF_FLAG_FD_CLOEXEC)
    };
    if descriptor < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new, so nothing else owns it.
    Ok(unsafe { File::from_raw_fd(descriptor as i32) })
}
