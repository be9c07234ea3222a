//! Requests a short scheduler time slice, so that a reader thread runs sooner on a shared CPU.

use tracing::debug;

/// The shortest slice that Linux accepts.
const SLICE_NS: u64 = 100_000;

const NORMAL: [u32; 2] = [libc::SCHED_OTHER as u32, libc::SCHED_BATCH as u32];

/// Shortens the current thread's time slice. When it wakes up, it then preempts threads with longer slices. Its share of the CPU stays
/// the same. Linux before 6.12 ignores this.
pub(crate) fn shorten() {
    // Leave any other policy, such as a real-time one, as the operator set it.
    let Some(mut attributes) = attributes().filter(|attributes| NORMAL.contains(&attributes.sched_policy)) else {
        return;
    };
    attributes.sched_runtime = SLICE_NS;
    #[allow(unsafe_code, reason = "this system call has no safe wrapper")]
    // SAFETY: the kernel only reads the structure, which contains its own size.
    let result = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
    if result != 0 {
        debug!(error = %std::io::Error::last_os_error(), "cannot set the time slice of a reader thread");
    }
}

/// Returns the current thread's scheduling attributes.
fn attributes() -> Option<libc::sched_attr> {
    let size = size_of::<libc::sched_attr>() as u32;
    let mut attributes = libc::sched_attr {
        size,
        sched_policy: 0,
        sched_flags: 0,
        sched_nice: 0,
        sched_priority: 0,
        sched_runtime: 0,
        sched_deadline: 0,
        sched_period: 0,
    };
    #[allow(unsafe_code, reason = "this system call has no safe wrapper")]
    // SAFETY: the kernel writes at most `size` bytes, the size of the structure.
    let result = unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size, 0) };
    (result == 0).then_some(attributes)
}

#[cfg(test)]
mod tests {
    use rustix::process::{getpriority_process, setpriority_process};

    use super::*;

    #[test]
    fn a_thread_gets_a_short_slice_and_keeps_its_priority() {
        let check = || {
            setpriority_process(None, 19).expect("lowering the priority needs no privilege");
            let before = attributes().expect("scheduling attributes").sched_runtime;
            shorten();
            let slice = attributes().expect("scheduling attributes").sched_runtime;
            (before, slice, getpriority_process(None).expect("a priority"))
        };
        let (before, slice, nice) = std::thread::spawn(check).join().expect("the thread does not panic");
        assert_eq!(nice, 19);
        // Kernels without custom slices report 0.
        assert!(if before == 0 { slice == 0 } else { slice == 100_000 }, "{before} {slice}");
    }
}
