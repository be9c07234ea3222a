//! A member's life on its thread: it takes part until its store fails, and starts again when the store can be used.
//!
//! After a failed write nobody knows what is on disk, so the member ends as a whole: Raft, its machine and the file. What it told
//! others before that is on disk. Then the file is opened again, and the member goes on from what is there, as after a restart of
//! its server. The server is a client of the other members meanwhile.

use std::{
    sync::{Arc, mpsc::Sender},
    thread::JoinHandle,
    time::Duration,
};

use openraft::{Config, SnapshotPolicy};
use star_control::embedded::Reply;
use star_core::{Clock, message::to_postcard};
use tokio::sync::watch;
use tracing::{error, info};

use crate::{
    door::Answers,
    founding,
    host::MemberState,
    links::Links,
    network::Network,
    options::{RaftOptions, StartError},
    rpc::Told,
    seat::Seat,
    serve::Service,
    store::{self, Held, Opened, SharedReplica, StateStore},
    types::{Group as _, Raft, Types},
};

/// A snapshot is taken after so many entries …
const SNAPSHOT_EVERY: u64 = 1000;
/// … and so many are kept before it, for members that are only a little behind.
const ENTRIES_KEPT: u64 = 200;
/// How long a member may take to end.
pub(crate) const STOP_LIMIT: Duration = Duration::from_secs(2);
/// Before a store that failed is opened again. Doubles while it fails, up to the second one.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// The member as it runs now, if it does.
#[derive(Default)]
pub(crate) struct Current(watch::Sender<Option<Arc<Service>>>);

impl Current {
    pub(crate) fn service(&self) -> Option<Arc<Service>> {
        self.0.borrow().clone()
    }
}

impl Answers for Current {
    async fn handle(&self, call: &[u8]) -> Vec<u8> {
        let mut current = self.0.subscribe();
        let Some(service) = current.borrow_and_update().clone() else { return away(call) };
        // A member that ends must not wait for whoever waits for its answer.
        tokio::select! {
            answer = service.handle(call) => answer,
            _ = current.changed() => unfinished(call),
        }
    }
}

/// What a call is answered while the member takes no part.
fn away(call: &[u8]) -> Vec<u8> {
    answer(call, "this member's storage is unavailable", |_| Reply::NotLeader { leader: None })
}

/// What is answered to a call when the member stops before it is done.
pub(crate) fn unfinished(call: &[u8]) -> Vec<u8> {
    answer(call, "this member of the control plane has stopped", Reply::Unsure)
}

fn answer(call: &[u8], why: &str, reply: impl FnOnce(String) -> Reply) -> Vec<u8> {
    /// The first byte of an encoded `Envelope::Member`.
    const MEMBER: u8 = 1;
    let mut answer = Vec::new();
    if call.first() == Some(&MEMBER) {
        to_postcard(&Told::Refused(why.into()), &mut answer);
    } else {
        to_postcard(&reply(why.into()), &mut answer);
    }
    answer
}

/// What a member needs from its start to its end.
pub(crate) struct Life {
    pub(crate) options: RaftOptions,
    pub(crate) mine: usize,
    pub(crate) current: Arc<Current>,
    pub(crate) report: watch::Sender<MemberState>,
    pub(crate) stops: watch::Receiver<bool>,
}

/// How one stretch of it ended.
enum End {
    Stopped,
    Failed(String, Held),
}

impl Life {
    /// Goes on until the member is stopped. Returns the thread that still writes then.
    pub(crate) async fn run(
        mut self,
        opened: Result<Opened, StartError>,
        started: Sender<Result<(), StartError>>,
    ) -> Option<JoinHandle<()>> {
        let (mut opened, mut started, mut held, mut pause) = (opened, Some(started), None, PAUSES.0);
        loop {
            let began = Clock.now();
            let why = match opened {
                Ok(Opened { store, log, disk, snapshot, thread }) => {
                    let parts = Parts { store, log, disk, snapshot };
                    match self.take_part(parts, &mut started).await {
                        Ok(End::Stopped) => return Some(thread),
                        Ok(End::Failed(why, had)) => {
                            held = Some(had);
                            why
                        }
                        Err(error) if self.is_over(&error, &mut started) => return Some(thread),
                        Err(error) => error.to_string(),
                    }
                }
                Err(error) if self.is_over(&error, &mut started) => return None,
                Err(error) => error.to_string(),
            };
            self.tell_failure(why);
            pause = if Clock.now().since(began) > PAUSES.1 * 2 { PAUSES.0 } else { (pause * 2).min(PAUSES.1) };
            tokio::select! {
                _ = self.stops.wait_for(|stop| *stop) => return None,
                () = tokio::time::sleep(pause) => {}
            }
            opened = self.open_again(held).await;
        }
    }

    /// Whether the member cannot start at all; whoever waits for the start is told how it went.
    fn is_over(&self, error: &StartError, started: &mut Option<Sender<Result<(), StartError>>>) -> bool {
        let Some(started) = started.take() else { return false };
        let is_over = self.options.members.len() == 1 || !error.is_of_store();
        // Nobody waits only if whoever started the member has gone.
        let _ = started.send(if is_over { Err(error.clone()) } else { Ok(()) });
        is_over
    }

    fn tell_failure(&self, why: String) {
        let news = MemberState::Failed { why };
        if *self.report.borrow() != news {
            let MemberState::Failed { why } = &news else { return };
            error!(%why, "this server's control-plane member stopped and will retry; objects are served while a majority of the members \
             is running");
            self.report.send_replace(news);
        }
    }

    /// Opening a file may take as long as its disk likes.
    async fn open_again(&self, held: Option<Held>) -> Result<Opened, StartError> {
        let (options, mine) = (self.options.clone(), self.mine);
        let open = move || match held {
            Some(held) => store::open_again(&options.directory, options.plane(), held, options.slow_disk.clone()),
            None => store::open(&options.directory, options.plane(), mine, options.slow_disk.clone()),
        };
        let opened = tokio::task::spawn_blocking(open).await;
        opened.unwrap_or_else(|error| Err(StartError::System(error.to_string())))
    }

    /// Takes part until the store fails or the member is stopped.
    async fn take_part(
        &mut self,
        parts: Parts,
        started: &mut Option<Sender<Result<(), StartError>>>,
    ) -> Result<End, StartError> {
        let mut durable = parts.disk.durable().clone();
        let carrier = Arc::clone(&self.options.carrier);
        let network = Network { carrier, plane: self.options.plane(), durable: durable.clone() };
        let service = Arc::new(start_raft(&self.options, self.mine, parts, network.clone()).await?);
        self.current.0.send_replace(Some(Arc::clone(&service)));
        match started.take() {
            // Nobody waits for it only if whoever started the member has gone.
            Some(started) => drop(started.send(Ok(()))),
            None => info!("this server's control-plane member has restarted: its file is usable again"),
        }
        let mut metrics = service.seat.raft.metrics();
        let ended = async {
            match metrics.wait_for(|metrics| metrics.running_state.is_err()).await {
                Ok(metrics) => metrics.running_state.as_ref().err().map(ToString::to_string),
                Err(_) => None,
            }
        };
        let founding = founding::found(&service.seat, &network, &self.options.members, self.mine, &self.report);
        let why = tokio::select! {
            biased;
            _ = self.stops.wait_for(|stop| *stop) => None,
            why = durable.failure() => Some(why.to_string()),
            why = ended => Some(why.unwrap_or_else(|| "Raft stopped".into())),
            () = async { founding.await; std::future::pending().await } => None,
        };
        let _ = tokio::time::timeout(STOP_LIMIT, service.seat.raft.shutdown()).await;
        self.current.0.send_replace(None);
        let Some(why) = why else { return Ok(End::Stopped) };
        let path = self.options.directory.join(Types::FILE);
        let why = durable.failed().map_or(why, |why| StartError::Store { path, why: why.to_string() }.to_string());
        Ok(End::Failed(why, durable.held()))
    }
}

/// What was read from the store.
struct Parts {
    store: u64,
    log: store::LogStore,
    disk: store::Disk,
    snapshot: Option<store::Kept>,
}

async fn start_raft(options: &RaftOptions, mine: usize, parts: Parts, network: Network) -> Result<Service, StartError> {
    let system = |why: String| StartError::System(why);
    let Parts { store, log, disk, snapshot } = parts;
    let durable = disk.durable().clone();
    let replica = SharedReplica::new(store, options.ttl_max);
    let state = StateStore::new(replica.clone(), disk, snapshot)
        .map_err(|why| StartError::Damaged { path: options.directory.clone(), why })?;
    let config = config(options, mine).validate().map_err(|error| system(error.to_string()))?;
    let shared = log.shared();
    let raft = Raft::new(store, Arc::new(config), network.clone(), log, state)
        .await
        .map_err(|error| StartError::Store { path: options.directory.clone(), why: error.to_string() })?;
    let (plane, patience) = (options.plane(), options.times.patience());
    let seat = Seat { raft, log: shared, durable, patience, store, plane, links: Links::default() };
    Ok(Service::new(seat, network, replica, options.times.answer))
}

fn config(options: &RaftOptions, mine: usize) -> Config {
    let milliseconds = |time: Duration| time.as_millis() as u64;
    let (election_min, election_max) = options.times.election_of(mine, options.members.len());
    Config {
        cluster_name: options.cluster.clone(),
        heartbeat_interval: milliseconds(options.times.heartbeat),
        election_timeout_min: milliseconds(election_min),
        election_timeout_max: milliseconds(election_max),
        install_snapshot_timeout: milliseconds(options.times.answer.max(Duration::from_secs(2))),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_EVERY),
        snapshot_max_chunk_size: 1 << 20,
        max_in_snapshot_log_to_keep: ENTRIES_KEPT,
        max_payload_entries: 64,
        ..Config::default()
    }
}
