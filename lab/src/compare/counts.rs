//! Counts what the servers do during a slice of load. Counts repeat from run to run, where times do not.

mod links;
mod system_calls;

use std::{cell::RefCell, rc::Rc};

use serde::Serialize;
use star_bench::{Options, Progress, Report};
use star_cli::error::CliError;

pub(super) use self::system_calls::check as check_system_calls;
use self::{links::Links, system_calls::SystemCalls};
use crate::network::{DelayMeter, DelayUsage};

/// The counts of one round. A field is `None` where it does not apply, or cannot be counted.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Counts {
    /// TCP segments with data between the system's processes, including those of its control plane.
    pub(super) server_messages_per_op: Option<f64>,
    /// The payload of those segments.
    pub(super) server_bytes_per_op: Option<f64>,
    /// System calls of all threads of all servers. Only the first round has them.
    pub(super) system_calls_per_op: Option<f64>,
    /// The share of one core that delaying the packets took.
    pub(super) delay_cpu_share: Option<f64>,
    /// By how much the mean packet exceeded its delay, in microseconds.
    pub(super) delay_late_us: Option<f64>,
}

/// The counters at one moment.
struct Counters {
    links: Option<Links>,
    delay: Option<DelayUsage>,
}

/// Runs a load, and counts everything but system calls.
pub(super) async fn run(options: Options, delay: Option<DelayMeter>) -> Result<(Report, Counts), CliError> {
    let pids = options.pids.clone();
    let sample = move || Counters { links: Links::of(&pids), delay: delay.as_ref().and_then(DelayMeter::read) };
    let (report, samples) = run_sampled(options, sample).await?;
    let Some(Samples { ops, seconds, before, after }) = samples else { return Ok((report, Counts::default())) };
    let sent = before.links.zip(after.links).map(|(before, after)| after.since(&before));
    let delay = before.delay.zip(after.delay).map(|(before, after)| after.since(before));
    let counts = Counts {
        server_messages_per_op: sent.map(|sent| sent.messages as f64 / ops),
        server_bytes_per_op: sent.map(|sent| sent.bytes as f64 / ops),
        system_calls_per_op: None,
        delay_cpu_share: delay.map(|delay| delay.cpu.as_secs_f64() / seconds),
        delay_late_us: delay.and_then(DelayUsage::mean_late_us),
    };
    Ok((report, counts))
}

/// Runs a load only to count its system calls, because counting slows each of them. Runs nothing if they cannot be counted.
pub(super) async fn system_calls_per_op(options: Options) -> Result<Option<f64>, CliError> {
    let Ok(counters) = SystemCalls::open(&options.pids) else { return Ok(None) };
    let (_, samples) = run_sampled(options, move || counters.total()).await?;
    Ok(samples.and_then(|samples| Some(samples.after?.saturating_sub(samples.before?) as f64 / samples.ops)))
}

/// The samples at both ends of a load's counted interval, and the operations and time between them.
struct Samples<T> {
    ops: f64,
    seconds: f64,
    before: T,
    after: T,
}

/// Runs a load. Returns no samples if no operation completed between them.
async fn run_sampled<T: 'static>(
    options: Options,
    sample: impl Fn() -> T + 'static,
) -> Result<(Report, Option<Samples<T>>), CliError> {
    let taken = Rc::new(RefCell::new(Vec::new()));
    let shared = Rc::clone(&taken);
    let report = star_bench::run_sampled(options, |_| {}, move |at| shared.borrow_mut().push((at, sample()))).await?;
    let samples = match <[(Progress, T); 2]>::try_from(taken.take()) {
        Ok([(start, before), (end, after)]) if end.ops > start.ops => {
            Some(Samples { ops: (end.ops - start.ops) as f64, seconds: end.seconds - start.seconds, before, after })
        }
        _ => None,
    };
    Ok((report, samples))
}
