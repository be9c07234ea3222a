//! The thread that runs the S3 client. Callers wait on a channel, so it does not matter whether they are inside a runtime.

use std::{io, rc::Rc, sync::mpsc::sync_channel, thread};

use star_s3::remote::Writer;
use tokio::{
    runtime,
    sync::mpsc::{UnboundedSender, unbounded_channel},
    task::{LocalSet, spawn_local},
};

type Job = Box<dyn FnOnce(Rc<Writer>) + Send>;

/// The thread ends when this is dropped.
#[derive(Debug)]
pub(super) struct Worker {
    jobs: UnboundedSender<Job>,
}

impl Worker {
    pub(super) fn start(new_writer: impl FnOnce() -> Writer + Send + 'static) -> io::Result<Self> {
        let (jobs, mut queue) = unbounded_channel::<Job>();
        let (report, started) = sync_channel(1);
        thread::Builder::new().name("repository-s3".to_owned()).spawn(move || {
            // The runtime is built here, because dropping it inside another one panics.
            match runtime::Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    report.send(Ok(())).ok();
                    LocalSet::new().block_on(&runtime, async {
                        let writer = Rc::new(new_writer());
                        while let Some(job) = queue.recv().await {
                            job(Rc::clone(&writer));
                        }
                    });
                }
                Err(error) => drop(report.send(Err(error))),
            }
        })?;
        started.recv().map_err(io::Error::other)??;
        Ok(Self { jobs })
    }

    /// Runs `job` concurrently with those of other callers, and waits for its result.
    pub(super) fn run<T: Send + 'static>(&self, job: impl AsyncFnOnce(&Writer) -> T + Send + 'static) -> T {
        let (reply, result) = sync_channel(1);
        let job: Job = Box::new(move |writer| {
            spawn_local(async move {
                reply.send(job(&writer).await).ok();
            });
        });
        self.jobs.send(job).ok();
        result.recv().expect("the S3 client does not panic")
    }
}
