//! Clients that read and write over TCP until they are stopped, and record a history.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::JoinHandle,
};

use star::{BlockingClient, ClientError, Options, Transport};
use star_core::Clock;
use star_history::{
    Done, History, Op,
    linearizable::{Verdict, versions, wgl},
};
use star_test_support::{pause, wait_until};

const CLIENTS: usize = 4;
/// Enough keys for every star to have some.
const KEYS: usize = 32;
const REQUESTS_PER_ROUND: usize = 6;

#[derive(Default)]
struct State {
    history: History,
    key: Option<PathBuf>,
    rounds: [usize; CLIENTS],
    failures: Vec<String>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    is_stopped: AtomicBool,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    fn run(&self, number: usize, addrs: &[String]) -> Result<(), ClientError> {
        let connect = |key: &Option<PathBuf>| {
            let options = Options { transport: Transport::Tcp, ..Options::default() };
            BlockingClient::connect(addrs, key.iter().fold(options, Options::with_key_file))
        };
        let mut key = self.state().key.clone();
        let mut client = connect(&key)?;
        for round in (0..usize::MAX).take_while(|_| !self.is_stopped.load(Relaxed)) {
            // Open connections outlast a change of certificates, so one client keeps making new ones.
            let wanted = self.state().key.clone();
            if number == 0 || wanted != key {
                client = connect(&wanted)?;
                key = wanted;
            }
            for step in round * REQUESTS_PER_ROUND..(round + 1) * REQUESTS_PER_ROUND {
                self.request(&client, number, step)?;
            }
            self.state().rounds[number] += 1;
            pause();
        }
        Ok(())
    }

    fn request(&self, client: &BlockingClient, number: usize, step: usize) -> Result<(), ClientError> {
        let key = &format!("key-{}", (step * 7 + number) % KEYS);
        let call = Clock.now();
        let (op, value, version) = if step.is_multiple_of(3) {
            let value = format!("{number}-{step}").into_bytes();
            (Op::Write, Some(value.clone()), Some(client.set(key, value)?))
        } else {
            let (value, version) = client.get(key)?.map(|object| (object.value.to_vec(), object.version)).unzip();
            (Op::Read, value, version)
        };
        let client = number as _;
        let value = value.as_deref();
        let ret = Some(Clock.now());
        self.state().history.add(&Done { client, op, key, value, version, if_version: None, call, ret, ok: true });
        Ok(())
    }
}

/// The clients use the default timeouts. Dropping this stops them.
pub(super) struct Load {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Load {
    pub(super) fn start(addrs: &[String], key: Option<&Path>) -> Self {
        let shared = Arc::<Shared>::default();
        shared.state().key = key.map(Path::to_owned);
        let start = |number| {
            let shared = Arc::clone(&shared);
            let addrs = addrs.to_vec();
            std::thread::spawn(move || {
                if let Err(error) = shared.run(number, &addrs) {
                    shared.state().failures.push(format!("client {number}: {error}"));
                }
            })
        };
        Self { threads: (0..CLIENTS).map(start).collect(), shared }
    }

    /// Replaces every client by one with this key file.
    pub(super) fn use_key(&self, key: &Path) {
        self.shared.state().key = Some(key.to_owned());
        self.wait_for_progress();
    }

    /// Waits until every client has done whole rounds from now on. Fails if a request has failed.
    #[track_caller]
    pub(super) fn wait_for_progress(&self) {
        let before = self.shared.state().rounds;
        wait_until("every client makes progress", || {
            let state = self.shared.state();
            !state.failures.is_empty() || state.rounds.iter().zip(before).all(|(now, before)| *now >= before + 4)
        });
        assert_eq!(self.shared.state().failures, [""; 0]);
    }

    /// Stops the clients, and checks that no request failed and that the history is linearizable.
    #[track_caller]
    pub(super) fn check(mut self) {
        self.shared.is_stopped.store(true, Relaxed);
        self.threads.drain(..).for_each(|thread| thread.join().expect("no client panics"));
        let state = self.shared.state();
        assert_eq!(state.failures, [""; 0]);
        assert_eq!(versions::check(&state.history), Verdict::Linearizable);
        assert_eq!(wgl::check(&state.history, wgl::STATES_MAX), Verdict::Linearizable);
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Relaxed);
    }
}
