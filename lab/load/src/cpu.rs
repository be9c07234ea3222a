//! How much of the processor other processes use.

use std::{fs, path::Path, time::Duration};

/// How the names of Star's threads begin that do the same whatever the load is: views, leases and the log of events.
const BESIDE_THE_LOAD: [&str; 3] = ["agent-", "control-", "log"];

/// The processor time that the threads of each of these processes have used so far, but for those beside the load; `None` if a process cannot
/// be looked at.
pub(crate) fn used(pids: &[u32]) -> Option<Vec<Duration>> {
    pids.iter().map(|pid| of_process(&Path::new("/proc").join(pid.to_string()))).collect()
}

fn of_process(process: &Path) -> Option<Duration> {
    let threads = fs::read_dir(process.join("task")).ok()?;
    // The first number is the time on a processor, in nanoseconds. A thread that has just ended has no file any more.
    let of_thread = |thread: fs::DirEntry| -> Option<u64> {
        let name = fs::read_to_string(thread.path().join("comm")).ok()?;
        if BESIDE_THE_LOAD.iter().any(|beside| name.starts_with(beside)) {
            return None;
        }
        fs::read_to_string(thread.path().join("schedstat")).ok()?.split(' ').next()?.parse().ok()
    };
    Some(Duration::from_nanos(threads.flatten().filter_map(of_thread).sum()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_is_counted_and_a_process_that_is_not_there_is_not() {
        let me = [std::process::id()];
        let before = used(&me).expect("this process")[0];
        let mut sum = 0_u64;
        while used(&me).expect("this process")[0] < before + Duration::from_millis(20) {
            sum = (0..100_000).fold(sum, |sum, number| std::hint::black_box(sum ^ number));
        }
        assert_eq!(used(&[u32::MAX]), None);
    }
}
