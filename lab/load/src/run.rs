//! Runs a load: all connections on one thread, each with its window of requests under way.

use std::{cell::RefCell, rc::Rc, time::Duration};

use star_core::{Clock, Key, Time};
use tokio::task::{LocalSet, spawn_local};

use crate::{
    BenchError,
    client::Client,
    connection::{Connection, Connections},
    fill::fill,
    interval::Interval,
    report::Report,
    tally::Tally,
    uring_driver,
    usage::{PerOperation, Usage},
    workload::{Keys, Options, key_text},
};

/// How far a load is, for whoever watches.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    /// Operations done so far.
    pub ops: u64,
    /// Seconds since the load began, the warm-up included.
    pub seconds: f64,
}

/// What the clients of a load share.
pub(crate) struct Shared {
    pub(crate) options: Options,
    pub(crate) keys: Keys,
    pub(crate) clock: Clock,
    /// Whether all connections use TLS.
    has_tls: bool,
    /// The keys, made once: a load generator must not spend its time on that.
    names: Vec<Key>,
    pub(crate) begin: Time,
    pub(crate) counted: Interval,
    pub(crate) tally: RefCell<Tally>,
}

/// Keys are kept as text up to this number; more are made when they are needed.
const NAMES_MAX: u64 = 1 << 20;

/// How long before the counted interval of a closed loop the first sample is taken, because it stalls the load.
const SAMPLE_LEAD: Duration = Duration::from_millis(30);

/// Runs the load to its end and says what came of it. `watch` is called about five times a second.
pub async fn run(options: Options, watch: impl FnMut(Progress) + 'static) -> Result<Report, BenchError> {
    run_sampled(options, watch, |_| {}).await
}

/// Runs a load like [`run`], and calls `sample` shortly before counting starts and when it ends. The load waits for each call.
pub async fn run_sampled(
    options: Options,
    watch: impl FnMut(Progress) + 'static,
    sample: impl FnMut(Progress) + 'static,
) -> Result<Report, BenchError> {
    options.validate()?;
    LocalSet::new().run_until(run_local(options, watch, sample)).await
}

async fn run_local(
    options: Options,
    watch: impl FnMut(Progress) + 'static,
    sample: impl FnMut(Progress) + 'static,
) -> Result<Report, BenchError> {
    if options.fill {
        fill(&options).await?;
    }
    let mut connections = Vec::new();
    for client in 0..options.clients {
        let leads = !options.leaders.is_empty();
        connections.push(Connections::dial(&options, client, leads).await?);
    }
    let keys = Keys::new(options.distribution, options.keys);
    let warm_up = Duration::from_secs_f64(options.warm_up_seconds);
    let length = Duration::from_secs_f64(options.seconds);
    let interval = if options.rate.is_some() { Interval::fixed } else { Interval::from_first_operation };
    let shared = Rc::new(Shared {
        has_tls: connections.iter().flat_map(|client| &client.all).all(Connection::has_tls),
        ..Shared::new(options, keys, || Clock.now(), |begin| interval(begin + warm_up, length))
    });
    let counting = spawn_local(count_usage(Rc::clone(&shared), sample));
    let watcher = spawn_local(report_progress(Rc::clone(&shared), watch));
    let outcome = run_clients(&shared, connections).await;
    watcher.abort();
    outcome.inspect_err(|_| counting.abort())?;
    if shared.counted.is_fixed() {
        counting.await.expect("counting does not panic");
    } else {
        // Every request of the warm-up timed out.
        counting.abort();
    }
    Ok(shared.report(shared.options.seconds))
}

/// Runs all clients to their end: through one ring where the load suits that, else each as a task.
async fn run_clients(shared: &Rc<Shared>, connections: Vec<Connections>) -> Result<(), BenchError> {
    let clients = connections.into_iter().enumerate().map(|(number, all)| Client::new(Rc::clone(shared), number, all));
    let clients: Vec<Client> = clients.collect::<Result<_, _>>()?;
    if let Some(sockets) = uring_driver::open(&shared.options, &clients) {
        shared.tally.borrow_mut().by_io_uring = true;
        return uring_driver::run(shared, sockets, clients).await;
    }
    let tasks: Vec<_> = clients.into_iter().map(|client| spawn_local(client.run())).collect();
    let mut outcome = Ok(());
    for task in tasks {
        outcome = outcome.and(task.await.expect("a client of the load does not panic"));
    }
    outcome
}

async fn report_progress(shared: Rc<Shared>, mut watch: impl FnMut(Progress)) {
    loop {
        tokio::time::sleep(Duration::from_millis(200)).await;
        watch(shared.progress());
    }
}

/// Notes what servers and network have done at the beginning and at the end of what is counted. In an open loop the warm-up counts
/// too: reading the figures stalls the load, the longer the more threads a system has, and that would be in the latencies.
async fn count_usage(shared: Rc<Shared>, mut sample: impl FnMut(Progress)) {
    if shared.options.rate.is_none() {
        tokio::time::sleep(shared.counted.start().since(shared.clock.now()).saturating_sub(SAMPLE_LEAD)).await;
    }
    sample(shared.progress());
    shared.counted.wait_until_fixed().await;
    let from = if shared.options.rate.is_some() { shared.begin } else { shared.counted.start() };
    for end in [from, shared.counted.end()] {
        tokio::time::sleep(end.since(shared.clock.now())).await;
        let usage = Usage::now(&shared.options.pids);
        shared.tally.borrow_mut().usage.push(usage);
    }
    sample(shared.progress());
}

impl Shared {
    /// Prepares a load without TLS, which begins at `now`. `counted` returns its interval for that time.
    pub(crate) fn new(
        options: Options,
        keys: Keys,
        now: impl FnOnce() -> Time,
        counted: impl FnOnce(Time) -> Interval,
    ) -> Self {
        // Before the clock starts: with many keys this takes as long as many operations.
        let names = (0..options.keys.min(NAMES_MAX)).map(|key| Key::new(key_text(key))).collect();
        let begin = now();
        let tally = RefCell::new(Tally::new());
        Self { options, keys, clock: Clock, has_tls: false, names, begin, counted: counted(begin), tally }
    }

    pub(crate) fn name(&self, key: u64) -> Key {
        self.names.get(key as usize).cloned().unwrap_or_else(|| Key::new(key_text(key)))
    }

    fn progress(&self) -> Progress {
        Progress { ops: self.tally.borrow().ops, seconds: self.clock.now().since(self.begin).as_secs_f64() }
    }

    /// Returns what was counted, over so many seconds.
    pub(crate) fn report(&self, seconds: f64) -> Report {
        let mut tally = self.tally.borrow_mut();
        let (read, write) = (tally.read.part(seconds), tally.write.part(seconds));
        let ops = if self.options.rate.is_some() { tally.ops } else { read.ops + write.ops };
        let usage = match tally.usage.as_slice() {
            [before, after] if !self.options.pids.is_empty() => after.per_operation(before, ops),
            _ => PerOperation::default(),
        };
        Report {
            system: self.options.system.name().to_owned(),
            tls: self.has_tls,
            servers: self.options.servers,
            seconds,
            errors: tally.error_codes.values().sum(),
            open_loop: self.options.rate.map(|rate| tally.open_loop(rate)),
            read,
            write,
            mapped_reads: tally.mapped_reads,
            load_by_io_uring: tally.by_io_uring,
            cpu_us_per_op: usage.cpu_us,
            busiest_cpu_us_per_op: usage.busiest_cpu_us,
            messages_per_op: usage.messages,
            bytes_per_op: usage.bytes,
            error_codes: std::mem::take(&mut tally.error_codes),
            history: std::mem::take(&mut tally.history),
        }
    }
}
