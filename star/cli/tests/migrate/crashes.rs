//! Kills the first start on old data before each of its file operations. The next start must find everything.
//!
//! A kill keeps what the process has written without a sync. The crates' own tests simulate power cuts.

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
};

use star_test_support::{Signal, wait_until};

use super::{
    site::{DataSet, Site},
    tracer::{Operation, trace},
};

/// Even a start without a journal makes more operations than this.
const CUTS_MIN: usize = 15;

/// The number of cuts that run at once. A start mostly waits.
const WORKERS: usize = 4;

#[test]
fn a_store_without_a_journal_survives_a_kill_at_every_third_file_operation_under_ptrace() {
    cut_at_operations(DataSet::new("0.3.0", "store", "killed"), 3);
}

/// Records the operations of one whole start. Then cuts a start at one in `step` of them, each time on a new copy of the data.
pub(super) fn cut_at_operations(data: DataSet, step: usize) {
    let operations = first_start(&mut Site::unpack(data), None).operations;
    let operations: Vec<_> = operations.into_iter().step_by(step).collect();
    let (next, cuts) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let work = || {
        let mut site = Site::unpack(data);
        while let Some(cut) = operations.get(next.fetch_add(1, Ordering::Relaxed)) {
            let start = first_start(&mut site, Some(cut));
            // Some operations depend on time, so a start may end without them.
            let is_cut = start.operations.last() == Some(cut);
            cuts.fetch_add(is_cut.into(), Ordering::Relaxed);
            eprintln!("{}: {} {cut:?}", site.cluster.path().display(), if is_cut { "cut at" } else { "missed" });
            site.start();
            site.verify_once();
            if start.has_written {
                site.verify_write();
            }
            site.stop(Signal::KILL);
            site.reset();
        }
    };
    thread::scope(|scope| (0..WORKERS).for_each(|_| _ = scope.spawn(work)));
    let (cuts, all) = (cuts.into_inner(), operations.len());
    eprintln!("{data}: cut at {cuts} of {all} operations");
    assert!(cuts * step >= CUTS_MIN && cuts * 3 >= all * 2, "too few cuts");
}

struct Start {
    operations: Vec<Operation>,
    /// Whether the first write was acknowledged.
    has_written: bool,
}

/// Starts the servers, and traces the first. Kills all at `cut`, or else once they serve and have acknowledged a write.
fn first_start(site: &mut Site, cut: Option<&Operation>) -> Start {
    let owners = site.owners();
    owners[1..].iter().for_each(|name| site.spawn(name));
    let mut command = site.command(&owners[0]);
    command.stderr(site.cluster.open_log(&owners[0]));
    let directory = site.cluster.path().canonicalize().unwrap();
    let stop = AtomicBool::new(false);
    let start = thread::scope(|scope| {
        let tracer = scope.spawn(|| trace(command, &directory, cut, &stop));
        let _stops_also_at_a_panic = SetOnDrop(&stop);
        let mut has_written = false;
        wait_until("the start is cut or complete", || {
            has_written = site.is_serving() && site.try_write();
            has_written || tracer.is_finished()
        });
        stop.store(true, Ordering::Relaxed);
        Start { operations: tracer.join().expect("the tracer does not panic"), has_written }
    });
    site.stop(Signal::KILL);
    start
}

struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
