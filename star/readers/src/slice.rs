//! Short time slices, which get a reader thread a processor sooner while other threads run there.

use tracing::debug;

/// The shortest slice that Linux takes.
const SLICE_NS: u64 = 100_000;

const NORMAL: [u32; 2] = [libc::SCHED_OTHER as u32, libc::SCHED_BATCH as u32];

/// Shortens the current thread's time slice. When it wakes up, it then preempts threads with longer slices. Its share of the
/// processor stays the same. Linux before 6.12 ignores this.
pub(crate) fn shorten() {
    // Whoever gave the server a schedule of another kind knows why.
    let Some(mut schedule) = schedule().filter(|schedule| NORMAL.contains(&schedule.sched_policy)) else { return };
    schedule.sched_runtime = SLICE_NS;
    #[allow(unsafe_code, reason = "this call has no safe name")]
    // SAFETY: the system only reads the structure, which says how long it is.
    let done = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const schedule, 0) };
    if done != 0 {
        debug!(error = %std::io::Error::last_os_error(), "the system does not let a thread choose its slices");
    }
}

/// How the system runs the current thread.
fn schedule() -> Option<libc::sched_attr> {
    let size = size_of::<libc::sched_attr>() as u32;
    let mut schedule = libc::sched_attr {
        size,
        sched_policy: 0,
        sched_flags: 0,
        sched_nice: 0,
        sched_priority: 0,
        sched_runtime: 0,
        sched_deadline: 0,
        sched_period: 0,
    };
    #[allow(unsafe_code, reason = "this call has no safe name")]
    // SAFETY: the system writes no more than the structure, whose size it is told.
    let done = unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut schedule, size, 0) };
    (done == 0).then_some(schedule)
}

#[cfg(test)]
mod tests {
    use rustix::process::{getpriority_process, setpriority_process};

    use super::*;

    #[test]
    fn a_thread_gets_slices_and_keeps_all_else_of_its_schedule() {
        let check = || {
            setpriority_process(None, 19).expect("anybody may be nicer");
            let before = schedule().expect("it has one").sched_runtime;
            shorten();
            let slice = schedule().expect("it has one").sched_runtime;
            (before, slice, getpriority_process(None).expect("it has a priority"))
        };
        let (before, slice, nice) = std::thread::spawn(check).join().expect("it ends");
        assert_eq!(nice, 19);
        // Systems that have no slices say 0.
        assert!(if before == 0 { slice == 0 } else { slice == 100_000 }, "{before} {slice}");
    }
}
